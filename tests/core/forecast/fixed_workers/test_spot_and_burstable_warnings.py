"""Rescheduling pods onto a spot or T2 instance causes a warning, and a T2 counts only its baseline CPU."""

import pytest
from msgspec.structs import replace

from agent.core.forecast.fixed_workers.cpu_check import describe_cpu_shortage
from agent.core.forecast.fixed_workers.measured_usage import MeasuredUsage
from agent.core.forecast.fixed_workers.replacement_forecast import forecast_replacement
from agent.core.forecast.fixed_workers.shared_nodes import with_shared_nodes
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.ec2 import Offering
from agent.model.inputs.snapshot import FixedInstance
from agent.model.kubernetes import Node, Taint, Toleration
from agent.model.scheduling_constraints import Requirement
from tests.build import ZONE_A, amounts, instance_type, meta, pod, pool, snapshot
from tests.report.costs.advice_helpers import LIKE_WORKERS, Team

SIZE = amounts("2", "8Gi", pods="110")


def cluster(workers, sold="t3.large", cpu="200m", *, spot=(), sells_spot=False):
    """Return workers of these types by name, each with two pods, and a pool that buys one type."""
    kind = instance_type(sold, 2, 8, 0.08)
    if sells_spot:
        kind = replace(kind, offerings=(Offering(ZONE_A, "spot", 1000),))
    return snapshot(
        nodes=tuple(Node(meta(name), capacity=SIZE, allocatable=SIZE, ready="True") for name in workers),
        pods=tuple(
            pod(f"{name}-{role}", cpu=cpu, memory="256Mi", node=name, owner_kind=owner)
            for name in workers
            for role, owner in (("api", "ReplicaSet"), ("db", "StatefulSet"))
        ),
        fixed_instances={
            name: FixedInstance(f"i-{name}", its, ZONE_A, "spot" if name in spot else "on-demand")
            for name, its in workers.items()
        },
        pools=(pool("workers"),),
        instance_types={"default": (kind,)},
    )


def lack(seen, going, milli=None):
    measured = MeasuredUsage(pod_millicores={one.key: milli for one in seen.pods} if milli else {})
    return describe_cpu_shortage(ClusterState.of(seen), going, forecast_replacement(seen, going), measured)


def with_node(seen, name, **fields):
    return replace(seen, nodes=tuple(replace(one, **fields) if one.name == name else one for one in seen.nodes))


FOUR_T2 = dict.fromkeys("abcd", "t2.large")


def test_remaining_t2_counts_its_baseline_cpu_and_the_advice_is_to_replace_it_too():
    seen = cluster(FOUR_T2)
    clause = lack(seen, "bcd", 150)
    assert clause.startswith("pods that use 1.2 vCPUs now would share 0.6 vCPUs, because a T2 instance")
    assert clause.endswith("replace a too, through a NodePool that launches T3")
    assert not lack(seen, "abcd", 150)


def test_a_new_t2_counts_for_its_baseline_and_the_advice_names_its_pool():
    assert lack(cluster(FOUR_T2, "t2.large"), "abcd", 150).endswith(
        "let NodePool workers launch T3 instance types instead"
    )


def test_pods_that_stay_below_the_baseline_may_share_a_t2():
    assert not lack(cluster(FOUR_T2), "bcd", 50)


def test_requests_stand_in_for_the_use_on_a_t2_that_is_not_measured():
    assert lack(cluster(FOUR_T2), "bcd").startswith("pods that request 1.6 vCPUs would share 0.6")
    assert not lack(cluster(dict.fromkeys("abcd", "m5.large")), "bcd")


def test_pods_that_burst_on_t2_get_no_fewer_cpus_than_they_use():
    assert "give the pods CPU requests" in lack(cluster(dict.fromkeys("ab", "t2.large")), "ab", 800)


def test_spot_worker_that_may_get_pods_is_named_with_the_pod_most_at_risk():
    seen = cluster({"base": "m5.large", "extra": "m5.large"}, spot=["extra"])
    [clause] = forecast_replacement(seen, ["base"]).drawbacks
    assert clause.startswith("pod default/base-db and 1 more may run on a spot instance")
    assert clause.endswith("`kubectl cordon extra`")


@pytest.mark.parametrize("closed", [{"unschedulable": True}, {"taints": (Taint("spot", "NoSchedule"),)}])
def test_a_cordon_or_a_taint_keeps_pods_off_a_spot_worker(closed):
    seen = cluster({"base": "m5.large", "extra": "m5.large"}, spot=["extra"])
    ahead = forecast_replacement(with_node(seen, "extra", **closed), ["base"])
    assert (ahead.drawbacks, ahead.ready_targets, len(ahead.awaited_targets)) == ((), {}, 2)


def test_a_new_spot_node_is_announced_only_for_pods_that_are_not_on_spot_now():
    [clause] = forecast_replacement(cluster({"a": "m5.large"}, sells_spot=True), ["a"]).drawbacks
    assert clause.endswith("a spot instance, which EC2 can reclaim at any time, launched by NodePool workers")
    assert not forecast_replacement(cluster({"a": "m5.large"}, spot=["a"], sells_spot=True), ["a"]).drawbacks


@pytest.mark.parametrize(
    ("sold", "said"),
    [
        ("t2.large", ["slows down"]),
        ("t8i.large", ["a cost that Joinery cannot estimate"]),
        ("t3.large", []),
        ("trn1.2xlarge", []),
    ],
)
def test_a_new_burstable_node_is_announced_unless_its_credits_are_in_the_price(sold, said):
    clauses = forecast_replacement(cluster({"a": "m5.large"}, sold), ["a"]).drawbacks
    assert all(words in clause for words, clause in zip(said, clauses, strict=True))


def test_shared_pool_is_not_copied_from_a_spot_pool_if_an_on_demand_pool_exists():
    team = Team()
    for name in ("api", "batch"):
        team.worker(name, is_tainted=True)
        team.run(name, name)
    spot = (Requirement(names.CAPACITY_TYPE, "In", ("spot",)),)
    team.pools["batch"] = replace(team.pools["batch"], requirements=spot, limits={"cpu": 100_000})
    shared = with_shared_nodes(team.report().advice.first.edit).snapshot.pools[-1]
    assert (shared.name, shared.requirements) == ("shared", LIKE_WORKERS)


def test_a_t2_control_plane_that_only_coredns_tolerates_is_not_blamed():
    seen = cluster({"control": "t2.medium", "a": "m5.large", "b": "m5.large"}, "m5.large")
    about = meta("control", labels={names.CONTROL_PLANE: ""})
    seen = with_node(seen, "control", meta=about, taints=(Taint(names.CONTROL_PLANE, "NoSchedule"),))
    dns = pod("a-dns", node="b", owner_kind="ReplicaSet", tolerations=(Toleration(names.CONTROL_PLANE, "Exists"),))
    seen = replace(seen, pods=(dns, *seen.pods))
    assert not forecast_replacement(seen, ["b"]).drawbacks
    assert lack(seen, "b", 600).endswith("give the pods CPU requests, so that Joinery launches enough capacity")
