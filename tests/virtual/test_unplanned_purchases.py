"""Objects that must not make Joinery launch instances that no pod can use."""

import copy
import json
from dataclasses import replace

import pytest

from agent.model import names
from tests.virtual.checks.history import Launched
from tests.virtual.models.api_server import CLAIMS
from tests.virtual.ordinary.site import HOUR, MINUTE, App, site

WEB = App("web", 3, 1200, 1024)


def launches(cluster):
    return sum(isinstance(one, Launched) and one.ours for one in cluster.world.record.history)


def backed_up_claims(cluster):
    """Return the claims as Velero restores them: with their annotations, and without UID, owner and status."""
    claims = copy.deepcopy(cluster.world.claims())
    for claim in claims:
        del claim["status"]
        for key in ("uid", "resourceVersion", "generation", "creationTimestamp", "ownerReferences"):
            claim["metadata"].pop(key, None)
    return claims


def restore(cluster, claims):
    for claim in claims:
        cluster.cluster.put(f"/{CLAIMS}/{claim['metadata']['name']}", claim)


def test_nodeclaims_restored_into_their_own_cluster_launch_nothing():
    with site(sizes=("large",)) as cluster:
        cluster.install(WEB)
        cluster.run(10 * MINUTE)
        backup = backed_up_claims(cluster)
        cluster.upgrade(HOUR)
        cluster.run(10 * MINUTE)
        before = launches(cluster)

        restore(cluster, backup)
        cluster.run(10 * MINUTE)

        assert (launches(cluster), len(cluster.world.claims()), cluster.chat.lines) == (before, 3, [])


def test_claims_that_are_restored_into_a_new_cluster_delay_no_pod():
    with site(sizes=("large",)) as cluster:
        cluster.install(WEB)
        cluster.run(10 * MINUTE)
        backup = backed_up_claims(cluster)
    for claim in backup:  # all modelled clusters have the same UIDs
        annotations = claim["metadata"]["annotations"]
        request = json.loads(annotations[names.LAUNCH_INTENT])
        request["tags"] |= {names.TAG_CLUSTER_UID: "old", names.TAG_CLAIM_UID: f"old-{claim['metadata']['name']}"}
        annotations[names.LAUNCH_INTENT] = json.dumps(request)

    with site(sizes=("large",)) as cluster:
        restore(cluster, backup)
        cluster.install(WEB)
        cluster.run(3 * MINUTE)

        assert len(cluster.nodes_of("web")) == 3
        assert "old" not in {one.tags.get(names.TAG_CLUSTER_UID) for one in cluster.world.cloud.alive()}


def test_a_pool_may_list_the_unregistered_taint_among_its_startup_taints():
    with site(sizes=("large",)) as cluster:
        cluster.world.template(startupTaints=[{"key": names.UNREGISTERED_TAINT, "effect": "NoExecute"}])
        cluster.install(WEB)
        cluster.run(HOUR)

        assert (len(cluster.nodes_of("web")), launches(cluster), cluster.chat.lines) == (3, 3, [])


@pytest.mark.parametrize("added", [{"cpu": "2"}, {"memory": "14Gi"}], ids=["LimitRange", "sidecar"])
def test_node_too_small_for_requests_added_by_admission_is_not_launched_again(added):
    with site() as cluster:
        cluster.install(App("agent", kind="DaemonSet"))
        create = cluster.controllers.per_node["agent"]

        def admitted(node):
            if pod := create(node):
                pod["spec"]["containers"][0]["resources"]["requests"] |= added
            return pod

        cluster.controllers.per_node["agent"] = admitted
        cluster.install(replace(WEB, replicas=1, cpu_milli=2500))
        cluster.run(HOUR)

        [node] = cluster.nodes_of("web")
        assert (cluster.nodes(), launches(cluster)) == ({node: "m5.2xlarge"}, 2)
