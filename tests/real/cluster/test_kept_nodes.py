"""On a real control plane, local data blocks node removal, and an operator's PodDisruptionBudget does not."""

import pytest

from tests.real.cluster.disruption_helpers import _budget, _manifests, _running, _settled, _work
from tests.real.cluster.slow_watch import settle
from tests.real.cluster.stack import Stack

pytestmark = pytest.mark.release

EXPIRE_AFTER = "270s"
"""The second test takes the first one's new node. By then, the old one has waited two minutes for its pod."""


def manifests(expire_after="Never", **labels):
    pool, node_class = _manifests(**labels)
    pool["spec"]["template"]["spec"]["expireAfter"] = expire_after
    del pool["spec"]["template"]["spec"]["terminationGracePeriod"]
    return pool, node_class


@pytest.fixture(scope="module")
def stack(control_plane, tmp_path_factory):
    with Stack(tmp_path_factory.mktemp("kept"), control_plane) as running:
        running.apply(*manifests())
        running.start_daemon()
        yield running


def local_volume(node):
    shared = {"accessModes": ["ReadWriteOnce"], "storageClassName": "local"}
    here = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]}
    disk = {"capacity": {"storage": "1Gi"}, "local": {"path": "/mnt/data"}, **shared}
    disk["nodeAffinity"] = {"required": {"nodeSelectorTerms": [here]}}
    claim = {"resources": {"requests": {"storage": "1Gi"}}, "volumeName": "disk", **shared}
    return (
        {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "disk"}, "spec": disk},
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"}, "spec": claim},
    )


def test_an_operator_that_switches_over_at_a_cordon_gets_its_node_replaced(stack):
    stack.apply(_work("db", 1, "300m"), _budget("db", 0))
    stack.wait("the database", lambda: _settled(stack, "db", 1, 1))
    (old,) = _running(stack, "db").values()
    stack.apply(*manifests(expire_after=EXPIRE_AFTER, generation="2"))
    stack.wait("the cordon", lambda: stack.our_nodes()[0]["spec"].get("unschedulable"))
    assert (len(stack.ec2.alive()), list(_running(stack, "db").values())) == (1, [old])
    stack.apply(_budget("db", 1))  # the operator has made another pod the primary
    stack.wait("a new node", lambda: _settled(stack, "db", 1, 1) and old not in _running(stack, "db").values())


def test_local_volume_survives_consolidation_drift_and_expiry(stack):
    stack.apply(*manifests(expire_after=EXPIRE_AFTER, generation="2"), _work("db", 1, "300m"))
    stack.wait("the database", lambda: _settled(stack, "db", 1, 1))
    (node,) = _running(stack, "db").values()
    stack.apply(*local_volume(node))
    stack.wait("the binding", lambda: stack.listed("persistentvolumeclaims")[0]["status"]["phase"] == "Bound")
    stack.control_plane.kubectl("delete", "deployment", "db")

    def is_kept_as(reason, blocker="the data of PersistentVolumeClaim default/data"):
        settle(2.0)  # without a pause, starting `joinery explain` again and again takes a whole processor
        said = stack.joinery("explain", f"node/{node}", kubeconfig=stack.control_plane.kubeconfig)
        return f"{reason}, but {blocker}" in " ".join(said.split())

    stack.wait("the saving", lambda: is_kept_as("Empty"))
    stack.apply(*manifests(generation="3"))
    stack.wait("the drift", lambda: is_kept_as("Drifted"))
    stack.wait("the expiry", lambda: is_kept_as("Expired"))
    settle(5.0)
    assert [instance["id"] for instance in stack.ec2.alive()] == [node]
    stack.control_plane.kubectl("delete", "pvc", "data")
    # A volume that is made by hand has the reclaim policy Retain.
    stack.wait(
        "the retained volume", lambda: is_kept_as("Expired", "PersistentVolume disk, which has outlived its PVC")
    )
    stack.control_plane.kubectl("delete", "pv", "disk")
    stack.wait("the end of the node", lambda: not stack.ec2.alive())
