"""A pool is deleted by mistake, renamed, or removed for good. The daemon runs in virtual time."""

import re
import shlex

import pytest

from agent.model import names
from agent.report.status_problems import problems_needing_attention
from tests.virtual.data_helpers import folder, install, spec
from tests.virtual.histories.pods import IN_BUDGETS
from tests.virtual.models.api_server import CLAIMS, CLASSES, NODES, PODS, POOLS, path_of
from tests.virtual.models.controllers import is_deleted
from tests.virtual.models.world import CLASS, POOL
from tests.virtual.ordinary.site import HOUR, MINUTE, App, site

APPS = (
    App("web", 3, 1200, 512, service={"type": "NodePort"}),
    App("blog", 1, 200, 256),
    App("db", 1, 200, 256, "StatefulSet", storage="ebs"),
)


def shop(s, *apps, **template):
    if template:
        s.world.template(**template)
    s.use_target_group()
    s.install(*(apps or APPS))
    s.run(10 * MINUTE)
    return s.now, set(s.nodes())


def prune(s, *, with_class=True):
    """Delete the pool, its class, and then its claims as the garbage collector does. Return what was deleted."""
    paths = [f"/{POOLS}/{POOL}", *[f"/{CLASSES}/{CLASS}"] * with_class]
    manifests = {path: s.cluster.get(path) for path in paths}
    for path in (*paths, *(path_of(CLAIMS, claim) for claim in s.world.claims())):
        s.cluster.answer("DELETE", path, b"{}")
    return manifests


def apply(s, manifests):
    for path, old in manifests.items():
        written = {key: value for key, value in old.items() if key != "status"}
        s.cluster.put(path, written | {"metadata": {"annotations": old["metadata"].get("annotations", {})}})


def rename(s):
    apply(s, {f"/{POOLS}/renamed": s.cluster.get(f"/{POOLS}/{POOL}")})
    prune(s, with_class=False)


def troubles(s):
    return list(problems_needing_attention(s.world.processes[-1].status()))


def closed_nodes(s):
    """Return the nodes that take no pods or no requests."""
    return {
        node["metadata"]["name"]
        for node in s.cluster.items(NODES)
        if node["metadata"]["name"] in s.nodes()
        and (
            node["spec"].get("unschedulable")
            or node["spec"].get("taints")
            or names.EXCLUDE_FROM_LOAD_BALANCERS in node["metadata"]["labels"]
        )
    }


def delete_nodes_as_told(s):
    [trouble] = troubles(s)
    [command] = re.findall(r"`(.*?)`", trouble.message)
    assert shlex.split(command)[:3] == ["kubectl", "delete", "node"]
    for name in shlex.split(command)[3:]:
        s.cluster.answer("DELETE", f"/{NODES}/{name}", b"{}")


@pytest.mark.parametrize("template", [{}, {"terminationGracePeriod": "1m"}], ids=["plain", "with a grace period"])
def test_pruned_pool_causes_no_outage_and_readopts_its_nodes_when_reapplied(template):
    with site(sizes=("large",), handOver=True) as s:
        since, nodes = shop(s, **template)
        manifests = prune(s)
        s.run(2 * MINUTE)
        [trouble] = troubles(s)
        assert trouble.message.startswith(
            f"NodePool {POOL} was deleted, but Joinery keeps 3 of its nodes running for $210 a month"
        )
        assert "reapply the NodePool and its EC2NodeClass" in trouble.message
        s.run(HOUR)
        assert (closed_nodes(s), troubles(s)) == (set(), [trouble])

        apply(s, manifests)
        s.run(20 * MINUTE)
        assert (set(s.nodes()), closed_nodes(s), troubles(s)) == (nodes, set(), [])
        assert (s.outages(since), s.evictions(since), s.failures()) == ({}, [], [])
        assert s.bill(since) == pytest.approx(3 * 0.096 * (s.now - since) / HOUR)
        assert not any("deletionTimestamp" in claim["metadata"] for claim in s.world.claims())


def test_pruned_pool_is_reported_even_if_data_blocks_removal_of_all_its_nodes():
    with site(sizes=("large",)) as s:
        since, nodes = shop(s, App("db", 1, 200, 256, "StatefulSet", storage="local-path"))
        manifests = prune(s)
        s.run(2 * MINUTE)
        [trouble] = troubles(s)
        assert trouble.message.startswith(f"NodePool {POOL} was deleted; if that was a mistake, apply the NodePool and")
        apply(s, manifests)
        s.run(2 * MINUTE)
        assert (set(s.nodes()), troubles(s), s.outages(since)) == (nodes, [], {})


@pytest.mark.parametrize("seconds", [0, 0.3, 0.6, 1, 2])
def test_pool_deleted_again_while_readopting_its_nodes_loses_no_data(seconds):
    """Only the claim knows of the folder, because its server is stopped."""
    with site(sizes=("large",)) as s:
        s.world.cycle_seconds = 0.5
        install(s, App("db"), spec("postgres:17"))
        install(s, App("wiki"), folder("/srv/wiki"))
        s.run(4 * MINUTE)
        s.scale("wiki", 0)
        s.run(10)
        nodes, manifests = set(s.nodes()), prune(s, with_class=False)
        for _ in range(3):
            apply(s, manifests)
            s.world.until(lambda: any(not is_deleted(claim) for claim in s.world.claims()), 60, step=0.01)
            s.run(seconds)
            prune(s, with_class=False)
            s.run(seconds)
        s.run(MINUTE)
        assert (set(s.nodes()), len(s.world.claims())) == (nodes, 2)
        apply(s, manifests)
        s.run(15 * MINUTE)
        assert (set(s.nodes()), closed_nodes(s), s.failures()) == (nodes, set(), [])
        assert [is_deleted(claim) for claim in s.world.claims()] == [False, False]


@pytest.mark.parametrize("provider_id", [None, "aws:///eu-west-1a/i-0123456789abcdef0"], ids=["lost", "overwritten"])
def test_instance_gets_a_new_nodeclaim_if_deleted_one_lost_its_provider_id(provider_id):
    with site(sizes=("large",)) as s:
        install(s, App("db"), spec("postgres:17"))
        install(s, App("web"), spec())
        s.run(4 * MINUTE)
        [node] = s.nodes_of("db")
        [claim] = (path_of(CLAIMS, one) for one in s.world.claims() if one["status"]["nodeName"] == node)
        s.cluster.change(claim, {"status": {"providerID": provider_id}})
        s.cluster.answer("DELETE", claim, b"{}")
        s.run(10 * MINUTE)
        assert s.nodes_of("db") == [node]
        assert [is_deleted(one) for one in s.world.claims()] == [False, False]


def test_pods_that_fit_elsewhere_are_evicted_and_new_pod_can_use_the_remaining_capacity():
    with site(sizes=("large",)) as s:
        since, [node] = shop(s, App("db", 1, 1200, 256, "StatefulSet"), App("web", 2, 100, 256))
        s.add_fixed_worker("m5.large")
        s.run(5 * MINUTE)
        s.cluster.change(f"/{NODES}/{node}", {"spec": {"unschedulable": True}})
        s.install(App("other", 1, 1200, 256))
        s.run(MINUTE)
        s.cluster.change(f"/{NODES}/{node}", {"spec": {"unschedulable": None}})
        manifests = prune(s)
        s.run(20 * MINUTE)
        assert (s.nodes_of("db"), node in s.nodes_of("web"), s.outages(since)) == ([node], False, {})

        s.install(App("new", 1, 650, 256))
        s.run(2 * MINUTE)
        assert (s.nodes_of("new"), closed_nodes(s)) == ([node], set())
        evictions = s.evictions(since)
        s.run(20 * MINUTE)
        apply(s, manifests)
        s.run(5 * MINUTE)
        assert (set(s.nodes()), closed_nodes(s), troubles(s), s.evictions(since)) == ({node}, set(), [], evictions)


def test_draining_node_is_uncordoned_when_its_pool_is_reapplied():
    with site(sizes=("large",)) as s:
        since, [node] = shop(s, App("web", 2, 100, 256, budget={"maxUnavailable": 0}))
        s.add_fixed_worker("m5.large")
        manifests = prune(s)
        s.run(5 * MINUTE)
        assert closed_nodes(s) == {node}
        apply(s, manifests)
        s.run(2 * MINUTE)
        assert (set(s.nodes()), closed_nodes(s), s.outages(since)) == ({node}, set(), {})


def test_pool_reapplied_with_edits_replaces_its_nodes_without_an_outage():
    with site(sizes=("large",)) as s:
        since, nodes = shop(s, APPS[0])
        manifests = prune(s)
        s.run(5 * MINUTE)
        manifests[f"/{POOLS}/{POOL}"]["spec"]["template"]["metadata"]["labels"]["edited"] = "true"
        apply(s, manifests)
        s.run(HOUR)
        assert (nodes & set(s.nodes()), s.outages(since), troubles(s)) == (set(), {}, [])


@pytest.mark.parametrize("template", [{}, {"terminationGracePeriod": "80s"}], ids=["plain", "with a grace period"])
def test_renaming_a_pool_ends_without_an_outage_or_a_message(template):
    with site(sizes=("large",), handOver=True) as s:
        since, nodes = shop(s, *APPS[:2], **template)
        rename(s)
        s.run(30)
        assert closed_nodes(s) >= nodes  # so that no pod moves twice
        s.run(30 * MINUTE)
        assert (nodes & set(s.nodes()), s.outages(since), s.chat.lines) == (set(), {}, [])


def test_grace_period_evicts_a_protected_pod_only_if_another_pool_can_run_it():
    with site(sizes=("large",)) as s:
        _, nodes = shop(s, App("web", 1, 100, 256), App("api", 2, 100, 256), terminationGracePeriod="5m")
        [pod] = s.controllers.pods_of("web")
        s.cluster.change(path_of(PODS, pod), {"metadata": {"annotations": {names.DO_NOT_DISRUPT: "true"}}})
        manifests = prune(s, with_class=False)
        s.run(20 * MINUTE)
        assert set(s.nodes_of("web")) == nodes
        apply(s, {f"/{POOLS}/renamed": manifests[f"/{POOLS}/{POOL}"]})
        s.run(20 * MINUTE)
        assert (nodes & set(s.nodes()), len(s.nodes_of("web"))) == (set(), 1)


def test_pod_without_a_controller_blocks_removal_of_a_renamed_pools_node():
    with site(sizes=("large",)) as s:
        _, nodes = shop(s, App("tool", 1, 100, 256, "Pod", service=None), App("web", 2, 100, 256))
        rename(s)
        s.run(20 * MINUTE)
        assert (set(s.nodes_of("tool")), nodes & set(s.nodes_of("web"))) == (nodes, set())
        assert "pod default/tool has no controller" in troubles(s)[0].message
        delete_nodes_as_told(s)
        s.run(15 * MINUTE)
        assert not nodes & set(s.nodes())


def test_the_printed_command_removes_the_nodes_for_good():
    with site(sizes=("large",), handOver=True) as s:
        shop(s)
        prune(s)
        s.run(2 * MINUTE)
        delete_nodes_as_told(s)
        s.run(15 * MINUTE)
        assert (s.nodes(), list(s.world.claims())) == ({}, [])


@pytest.mark.parametrize("mark", ["true", "false"], ids=["marked", "no longer marked"])
def test_disposable_annotation_of_a_pool_still_applies_after_the_pool_is_deleted(mark):
    with site(sizes=("large",)) as s:
        s.annotate_pool({names.DISPOSABLE: "true"})
        install(s, App("redis"), spec("redis:7"))
        install(s, App("wiki"), folder("/srv/wiki"))
        s.run(4 * MINUTE)
        s.annotate_pool({names.DISPOSABLE: mark})
        s.run(10)
        prune(s)
        for node in s.nodes():
            s.cluster.answer("DELETE", f"/{NODES}/{node}", b"{}")
        s.run(15 * MINUTE)
        assert (len(s.nodes()), s.world.cloud.left_disks) == (0 if mark == "true" else 2, {})


def test_pdb_that_blocks_node_removal_is_reported():
    with site(sizes=("large",)) as s:
        shop(s, App("blog", 1, 100, 256), App("mesh", 1, 100, 256, budget={"minAvailable": 1}))
        prune(s)
        s.run(2 * MINUTE)
        delete_nodes_as_told(s)
        s.run(12 * MINUTE)
        assert "PodDisruptionBudget default/mesh" in troubles(s)[0].message
        s.cluster.remove(f"{IN_BUDGETS}/mesh")
        s.run(5 * MINUTE)
        assert not s.nodes()


def test_nodes_of_deleted_pool_are_removed_if_fixed_workers_have_capacity():
    with site(sizes=("large",), handOver=True) as s:
        since, _ = shop(s, *APPS[:2])
        s.world.record.target_groups.registered[s.add_fixed_worker("m5.2xlarge")] = s.now
        s.run(5 * MINUTE)
        prune(s)
        s.run(30 * MINUTE)
        assert (s.nodes(), s.outages(since), s.chat.lines) == ({}, {}, [])


def test_a_deleted_node_gets_its_whole_grace_period_however_long_it_has_waited():
    with site(sizes=("large",)) as s:
        _, nodes = shop(s, App("web", 2, 100, 256, budget={"minAvailable": 1}), terminationGracePeriod="20m")
        prune(s)
        s.run(HOUR)
        delete_nodes_as_told(s)
        s.run(15 * MINUTE)
        assert set(s.nodes_of("web")) == nodes
        s.run(15 * MINUTE)
        assert not s.nodes()


def test_pool_pruned_during_an_upgrade_and_reapplied_late_causes_no_outage():
    with site(sizes=("large",)) as s:
        since, nodes = shop(s, APPS[0], terminationGracePeriod="20m")
        s.upgrade(MINUTE)
        manifests = prune(s)
        s.run(HOUR)
        apply(s, manifests)
        s.run(HOUR)
        assert (nodes & set(s.nodes()), s.outages(since), troubles(s)) == (set(), {}, [])


@pytest.mark.parametrize("pause", [0, 5 * MINUTE], ids=["together", "the class later"])
def test_reapplied_static_pool_readopts_its_nodes(pause):
    with site(sizes=("large",)) as s:
        s.world.pool(replicas=3, limits={})
        since, nodes = shop(s, APPS[0])
        pool, node_class = prune(s).items()
        s.run(10 * MINUTE)
        apply(s, dict([pool]))
        s.run(pause)
        apply(s, dict([node_class]))
        s.run(20 * MINUTE)
        assert (set(s.nodes()), s.evictions(since), troubles(s)) == (nodes, [], [])


def test_pool_rename_completes_although_cluster_is_at_max_nodes():
    with site(sizes=("large",), maxNodes=3) as s:
        since, nodes = shop(s, APPS[0])
        rename(s)
        s.run(HOUR)
        assert (nodes & set(s.nodes()), s.outages(since), len(s.nodes_of("web"))) == (set(), {}, 3)
