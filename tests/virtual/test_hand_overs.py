"""A hand-over is safe however it ends."""

import pytest

from agent.model import names
from tests.virtual.models.api_server import CLAIMS, path_of
from tests.virtual.ordinary.site import HOUR, MINUTE, App, site


@pytest.fixture
def halted():
    """Yield a cluster whose single replica is released, and whose successor cannot pull its image on the new node."""
    with site(handOver=True) as cluster:
        cluster.install(App("api", 1, 250, 256))
        cluster.run(10 * MINUTE)
        [old] = cluster.nodes()
        usual, cluster.world.components.has_image = cluster.world.components.has_image, lambda _, node: node == old
        assert cluster.upgrade(15 * MINUTE) == {old}
        assert revisions(cluster) == [None, "5d8f7c"]
        cluster.mend_registry = lambda: setattr(cluster.world.components, "has_image", usual)
        yield cluster
        assert not cluster.failures()


def revisions(cluster):
    return [pod["metadata"]["labels"].get(names.POD_TEMPLATE_HASH) for pod in cluster.websites["api"].pods()]


def undo(cluster):
    [claim] = (one for one in cluster.world.claims() if "deletionTimestamp" in one["metadata"])
    cluster.cluster.change(path_of(CLAIMS, claim), {"metadata": {"annotations": {names.UNDO_DELETION: "true"}}})
    cluster.run(5 * MINUTE)


def test_undo_returns_pod_to_its_replica_set_and_a_later_hand_over_works(halted):
    undo(halted)
    assert revisions(halted) == ["5d8f7c"]
    halted.mend_registry()
    [old] = halted.nodes_of("api")
    for claim in halted.world.claims():
        halted.cluster.change(path_of(CLAIMS, claim), {"metadata": {"annotations": {names.DO_NOT_DISRUPT: None}}})
    assert old not in halted.upgrade(HOUR)
    assert not halted.outages(0)


@pytest.mark.parametrize("is_undone", [False, True])
def test_released_pod_serves_through_two_failed_deploys_until_one_succeeds(halted, is_undone):
    for _ in range(2):
        halted.deploy("api", is_broken=True)
        halted.run(15 * MINUTE)
    assert "5d8f7c" not in revisions(halted), "Kubernetes has scaled the pod's ReplicaSet to zero"
    if is_undone:
        undo(halted)
    halted.mend_registry()
    halted.deploy("api")
    halted.run(15 * MINUTE)
    assert revisions(halted) == ["rev3"]
    assert not halted.outages(0)


def test_missing_permission_to_patch_pods_blocks_consolidation_and_is_reported():
    with site(handOver=True) as cluster:
        cluster.cluster.may_patch_pods = False
        cluster.install(App("peak", 1, 3000, 1024, service=None), App("api", 1, 250, 256))
        cluster.run(10 * MINUTE)
        cluster.scale("peak", 0)
        cluster.run(HOUR)
        assert list(cluster.nodes().values()) == ["m5.xlarge"]
        [message] = cluster.chat.lines
        assert "lacks permission to patch pods" in message
        assert "`joinery install`" in message

        cluster.cluster.may_patch_pods = True
        cluster.run(30 * MINUTE)
        assert list(cluster.nodes().values()) == ["m5.large"]
        assert not cluster.outages(0)
