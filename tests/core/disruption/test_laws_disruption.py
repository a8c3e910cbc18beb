"""Property tests on generated clusters: protected pods are never disrupted, and consolidation converges."""

from collections import Counter

import msgspec
from hypothesis import given, settings
from hypothesis import strategies as st

from agent.core.decide import decide
from agent.core.forecast.cluster_after_plan import simulate_plan
from agent.core.scheduling.offerings import price_of
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import DisruptNode, Launch
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import DisruptionBudget, Pod, PodDisruptionBudget
from agent.model.plan import Plan
from agent.model.scheduling_constraints import Requirement
from tests.build import TYPES, ZONE_A, ZONE_C, meta, pool
from tests.core.disruption.rules_disruption_helpers import guard, own, running, world

LAWS = settings(max_examples=60, deadline=None)
SIZES = ((100, 256), (300, 600), (700, 1500), (1500, 3000))
ROUNDS = 25


@st.composite
def fleets(draw: st.DrawFn) -> Snapshot:
    """Up to nine nodes, each with pods that fit on it; some are protected, some have a budget."""
    nodes = []
    for number in range(1, draw(st.integers(1, 9)) + 1):
        kind = draw(st.sampled_from(TYPES))
        cpu, mib, pods = kind.allocatable.cpu_milli, kind.allocatable.memory_bytes >> 20, list[Pod]()
        for milli, memory in draw(st.lists(st.sampled_from(SIZES), max_size=6)):
            if milli <= cpu and memory <= mib:
                cpu, mib = cpu - milli, mib - memory
                pods.append(_pod(draw, f"p{number}-{len(pods)}", milli, memory))
        zone = draw(st.sampled_from((ZONE_A, ZONE_C)))
        nodes.append(own(number, *pods, kind=kind.name, labels={names.ZONE: zone}))
    policy = draw(st.sampled_from(("WhenEmpty", "WhenEmptyOrUnderutilized", "Balanced")))
    budgets = (DisruptionBudget(nodes=draw(st.sampled_from(("0", "1", "10%", "50%", "100%")))),)
    return world(
        *nodes,
        instances=(),
        pools=(pool(consolidation_policy=policy, budgets=budgets, consolidate_after_seconds=0),),
        pdbs=(_budget(draw(st.integers(0, 2))),),
    )


def _pod(draw: st.DrawFn, name: str, milli: int, memory: int) -> Pod:
    rare = draw(st.integers(0, 9))
    protected = {names.DO_NOT_DISRUPT: "true"} if rare == 0 else {}
    labels = {"app": "guarded"} if rare == 1 else {}
    about = meta(name, namespace="default", annotations=protected, labels=labels)
    return running(name, cpu=f"{milli}m", memory=f"{memory}Mi", meta=about)


def _budget(allowed: int) -> PodDisruptionBudget:
    return guard(allowed, selector=(Requirement("app", "In", ("guarded",)),))


def gone(plan: Plan) -> set[str]:
    return {a.node.name for a in plan.actions if isinstance(a, DisruptNode) and a.node is not None}


def price(snapshot: Snapshot) -> int:
    cluster = ClusterState.of(snapshot)
    return sum(price_of(cluster, claim) for claim in snapshot.claims)


@LAWS
@given(fleets())
def test_no_plan_exceeds_a_budget_or_disrupts_protected_pods(fleet: Snapshot) -> None:
    left = gone(decide(fleet))
    nodes = fleet.pools[0].budgets[0].nodes
    share = -(-len(fleet.nodes) * int(nodes[:-1]) // 100) if nodes.endswith("%") else int(nodes)
    assert len(left) <= share
    moved = [pod for pod in fleet.pods if pod.node_name in left]
    assert not [pod for pod in moved if names.DO_NOT_DISRUPT in pod.meta.annotations]
    assert fleet.pdbs[0].disruptions_allowed or not [pod for pod in moved if pod.meta.labels]
    if fleet.pools[0].consolidation_policy == "WhenEmpty":
        assert not moved


@LAWS
@given(fleets())
def test_with_unchanged_pods_each_plan_lowers_price_until_no_actions_remain(fleet: Snapshot) -> None:
    for _ in range(ROUNDS):
        plan = decide(fleet)
        if not [a for a in plan.actions if isinstance(a, DisruptNode | Launch)]:
            break
        after = simulate_plan(fleet, plan, fleet.now)
        assert price(after) < price(fleet)
        assert {pod.key for pod in after.pods if pod.node_name} == {pod.key for pod in fleet.pods if pod.node_name}
        assert {pod.node_name for pod in after.pods} <= {node.name for node in after.nodes}
        fleet = after
    else:
        raise AssertionError(f"no rest after {ROUNDS} plans")
    settled = msgspec.structs.replace(simulate_plan(fleet, plan, fleet.now), in_process_state=plan.in_process_state)
    assert [type(a).__name__ for a in decide(settled).actions] == []


@LAWS
@given(fleets())
def test_every_rescheduled_pod_fits_on_its_target_node(fleet: Snapshot) -> None:
    after = simulate_plan(fleet, decide(fleet), fleet.now)
    used = Counter[str]()
    for pod in after.pods:
        used[pod.node_name or ""] += pod.requests.cpu_milli
    assert all(used[node.name] <= node.allocatable.cpu_milli for node in after.nodes)
