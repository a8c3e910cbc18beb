"""Explanations of pods and pools come from the planner itself, run for the whole cluster and for each pool."""

import msgspec

from agent.core.decide import decide
from agent.core.disruption_blockers.nodepool_budgets import UNLIMITED
from agent.core.explanations.nodepools import NodePoolExplanation, explain_pool
from agent.core.explanations.pods import PodExplanation, explain_pod
from agent.model import names
from agent.model.inputs.memory_usage import MemoryPeak
from agent.model.inputs.snapshot import Snapshot
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.kubernetes import DaemonSet, DisruptionBudget, Node, Pod, Taint
from agent.model.names import PodKey
from tests.build import GIB, NOW, ZONE_A, claim, conditions, machine, meta, node, pod, pool, snapshot

INSTANCE = machine(1)
READY = claim(instance=INSTANCE, conditions=conditions("Launched", "Registered", "Initialized"))


def fixed(**fields: object) -> Node:
    about: dict[str, object] = {
        "meta": meta("fixed", labels={names.ZONE: str(ZONE_A)}),
        "provider_id": None,
        "taints": (),
    }
    return node(machine(900), **(about | fields))


def of_pod(world: Snapshot, name: str = "web") -> PodExplanation:
    found = explain_pod(world, decide(world), PodKey(f"default/{name}"))
    assert found is not None
    return found


def of_pool(world: Snapshot, name: str = "workers") -> NodePoolExplanation:
    found = explain_pool(world, decide(world), name)
    assert found is not None
    return found


def test_unschedulable_pod_is_explained_with_the_reasons_of_the_plan() -> None:
    world = snapshot(pods=(pod(memory="500Gi"),))
    found = of_pod(world)
    assert found.state == "Refused"
    assert found.failure == decide(world).scheduling_failures[0]
    assert [a.reason for a in found.pools] == [reason for _, reason in decide(world).scheduling_failures[0].reasons]
    assert "needs 500Gi of memory, but none of the NodePool's 3 instance types" in str(found.pools[0].reason)


def test_pod_that_needs_a_new_node_is_explained_with_its_launch() -> None:
    found = of_pod(snapshot(pods=(pod(),)))
    assert (found.state, found.failure) == ("Placed", None)
    assert found.launch is not None
    assert found.launch.pods == ("default/web",)


def test_pod_that_fits_on_a_node_is_explained_with_that_node_and_each_pools_launch() -> None:
    found = of_pod(snapshot(pods=(pod(),), nodes=(fixed(),)))
    assert found.placement is not None
    assert (found.placement.node, found.launch) == ("fixed", None)
    assert found.pools[0].launch is not None


def test_each_pool_is_evaluated_separately_in_order_of_weight() -> None:
    pools = (
        pool("light"),
        pool("heavy", weight=10, taints=(Taint("gpu", "NoSchedule"),)),
        pool("static", replicas=2),
        pool("broken", faults=("spec.weight: must be 1..100",)),
    )
    found = of_pod(snapshot(pods=(pod(),), pools=pools))
    assert [answer.pool for answer in found.pools] == ["heavy", "broken", "light", "static"]
    assert [answer.launch is not None for answer in found.pools] == [False, False, True, False]
    assert "gpu" in str(found.pools[0].reason)
    assert "must be 1..100" in str(found.pools[1].reason)
    assert "static" in str(found.pools[3].reason)


def states(*pods: Pod) -> list[tuple[str, str]]:
    world = snapshot(pods=pods, nodes=(fixed(),))
    return [(found.state, found.message) for found in (of_pod(world, p.meta.name) for p in pods)]


def test_pods_that_need_no_node_say_why() -> None:
    told = states(
        pod("there", node="fixed", cpu="100m", memory="1Mi"),
        pod("done", phase="Succeeded"),
        pod("new", unschedulable=False),
        pod("daemon", owner_kind="DaemonSet"),
        pod("going", meta=meta("going", namespace="default", deleted_at=snapshot().now)),
        pod("nominated", nominated_node="fixed"),
    )
    assert [state for state, _ in told] == ["Running", "Finished", *["NotPending"] * 4]
    for (_, sentence), word in zip(
        told, ("on node fixed", "Succeeded", "scheduling gate", "DaemonSet", "deleted", "preempting"), strict=True
    ):
        assert word in sentence


def test_a_pod_waits_while_nothing_may_be_launched() -> None:
    assert of_pod(snapshot(pods=(pod(),), provision=False)).state == "Waiting"


def test_unknown_pod_or_pool_has_no_explanation() -> None:
    world = snapshot()
    assert explain_pod(world, decide(world), PodKey("default/none")) is None
    assert explain_pool(world, decide(world), "none") is None


def test_pool_explanation_shows_its_next_launch_and_the_usage_of_its_limits() -> None:
    limited = pool(limits={"cpu": 4000, "nodes": 3, "memory": 64 * GIB})
    found = of_pool(
        snapshot(pools=(limited,), claims=(READY,), instances=(INSTANCE,), nodes=(node(INSTANCE, taints=()),))
    )
    assert found.launch_option.launch is not None
    assert found.limits == (("cpu", 2000, 4000), ("memory", 8 * GIB, 64 * GIB), ("nodes", 1, 3))
    assert found.node_count == 1


def test_explanation_of_a_pool_at_its_limit_names_the_limit() -> None:
    full = pool(limits={"nodes": 1})
    found = of_pool(snapshot(pools=(full,), claims=(READY,), instances=(INSTANCE,), nodes=(node(INSTANCE, taints=()),)))
    assert found.launch_option.launch is None
    assert "nodes" in str(found.launch_option.reason)


def test_pool_explanation_shows_budgets_with_their_windows_and_allowed_disruptions() -> None:
    budgets = (DisruptionBudget("100%"), DisruptionBudget("0", "0 9-17 * * mon-fri", 8 * 3600, ("Empty",)))
    seoul = meta("workers", annotations={names.TIME_ZONE: "Asia/Seoul"})
    world = snapshot(pools=(pool(meta=seoul, budgets=budgets),), claims=(READY,), instances=(INSTANCE,))
    found = of_pool(msgspec.structs.replace(world, nodes=(node(INSTANCE, taints=()),)))
    assert found.time_zone == "Asia/Seoul"
    assert [b.is_open for b in found.budgets] == [True, True]
    assert [b.overlaps for b in found.budgets] == [False, True]
    assert [(reason, count) for reason, count, _ in found.allowed_disruptions] == [
        ("Empty", 0),
        ("Drifted", 1),
        ("Underutilized", 1),
        ("Unhealthy", UNLIMITED),
    ]
    assert [b.node for b in found.blocked] == [INSTANCE.id]


def test_launch_of_a_pool_has_room_for_the_memory_that_daemonsets_use() -> None:
    logs = DaemonSet(meta("logs", namespace="default"), pod("logs", memory="64Mi"))
    peaks = StateConfigMap(peak_memory={"DaemonSet default/logs": (MemoryPeak(NOW.date(), 4000, 5000),)})
    running = pod("logs-1", memory="64Mi", node="fixed", owner_kind="DaemonSet", owner_uid=logs.meta.uid)
    world = snapshot(daemonsets=(logs,), configmap=peaks, pods=(running,), nodes=(fixed(unschedulable=True),))
    [planned] = decide(msgspec.structs.replace(world, pods=(running, pod(memory="1Mi")))).launches
    explained = of_pool(world).launch_option.launch
    assert explained is not None
    assert explained.instance_type == planned.instance_type == "t3.large"
