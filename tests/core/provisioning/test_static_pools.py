"""Static pools: scaling up and down to spec.replicas, and placing pending pods on their nodes."""

from datetime import timedelta
from typing import Any

import msgspec
import pytest

from agent.core.decide import decide
from agent.model import names
from agent.model.actions import DisruptNode
from agent.model.ec2 import Instance
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.snapshot import Snapshot
from agent.model.inputs.stored_state import Backoff, StateConfigMap, StoredState
from agent.model.kubernetes import Condition, DaemonSet, DisruptionBudget, Meta, Node, NodeClaim, NodePool, Pod, Taint
from agent.model.names import PoolName
from agent.model.plan import Plan
from agent.model.reasons import Reason
from agent.model.resources import ZERO, Resources
from agent.model.scheduling_constraints import Requirement
from tests.build import NOW, ZONE_C, claim, conditions, machine, meta, node, pod, pool, snapshot

FREE = (DisruptionBudget("100%"),)
READY = ("Launched", "Registered", "Initialized")


def static(replicas: int, **fields: Any) -> NodePool:
    return pool("fixed", replicas=replicas, **({"budgets": FREE} | fields))


def owned(number: int, *, true: tuple[str, ...] = READY, **fields: Any) -> tuple[Instance, NodeClaim, Node]:
    """One node of the static pool: its instance, claim and node."""
    name = f"fixed-{number}"
    instance = machine(number, claim=name)
    labels = {names.NODEPOOL: "fixed", names.INSTANCE_TYPE: "t3.large", names.ZONE: instance.zone}
    labels |= {names.CAPACITY_TYPE: "on-demand"}
    about: dict[str, Any] = {
        "meta": meta(name, labels=labels, finalizers=(names.TERMINATION_FINALIZER,)),
        "pool": PoolName("fixed"),
        "conditions": conditions(*true),
    }
    return instance, claim(name, instance=instance, **(about | fields)), node(instance, taints=())


def ending(number: int) -> tuple[Instance, NodeClaim, Node]:
    """One whose ``expireAfter`` is nearly over."""
    instance, old, there = owned(number, expire_after_seconds=100)
    about = msgspec.structs.replace(old.meta, created_at=NOW - timedelta(seconds=90))
    return instance, msgspec.structs.replace(old, meta=about), there


def world(pools: NodePool, *owned_nodes: tuple[Instance, NodeClaim, Node], **fields: Any) -> Snapshot:
    machines, claims, nodes = zip(*owned_nodes, strict=True) if owned_nodes else ((), (), ())
    about: dict[str, Any] = {"pools": (pools,), "instances": machines, "claims": claims, "nodes": nodes}
    return snapshot(**(about | fields))


def gone(plan: Plan) -> list[str]:
    return [a.claim.name for a in plan.actions if isinstance(a, DisruptNode)]


def on(name: str, number: int, **fields: Any) -> Pod:
    return pod(name, node=machine(number).id, **fields)


# 14.1, 14.2: scaling up.


def test_a_static_pool_is_filled_up_to_its_replicas() -> None:
    plan = decide(world(static(3), owned(1)))
    assert [(x.draft.pool, x.reason.code, x.instance_type, x.pods) for x in plan.launches] == [
        ("fixed", "Static", "t3.medium", ())
    ] * 2
    assert [x.id for x in plan.launches] == [0, 1]
    assert len({x.draft.name for x in plan.launches}) == 2
    assert decide(world(static(1), owned(1))).launches == ()


def test_in_flight_nodeclaims_count_as_replicas_and_deleted_ones_do_not() -> None:
    flying = claim("fixed-9", pool=PoolName("fixed"))
    assert decide(world(static(2), owned(1), claims=(owned(1)[1], flying))).launches == ()
    leaving = msgspec.structs.replace(flying, meta=msgspec.structs.replace(flying.meta, deleted_at=NOW))
    assert len(decide(world(static(2), owned(1), claims=(owned(1)[1], leaving))).launches) == 1


def test_node_limit_is_enforced_and_reported() -> None:
    plan = decide(world(static(5, limits={"nodes": 2}), owned(1)))
    assert len(plan.launches) == 1
    told = [(n.name, n.reason.code) for n in plan.notices if n.kind == "NodePool"]
    assert told == [("fixed", "LimitExceeded")]


def test_cluster_wide_limits_also_apply_to_static_pools() -> None:
    plan = decide(world(static(5), settings=DecisionSettings(max_nodes=2)))
    assert len(plan.launches) == 2
    assert [n.reason.code for n in plan.notices] == ["MaxNodes"]


def test_unready_pool_launches_nothing_and_says_why() -> None:
    plan = decide(world(static(2, faults=("spec: x",))))
    assert plan.launches == ()
    assert {n.reason.code for n in plan.notices} == {"NodePoolNotReady"}


def test_a_static_pool_without_a_type_says_so() -> None:
    narrow = static(2, requirements=(Requirement(names.ARCH, "In", ("arm64",)),))
    plan = decide(world(narrow))
    assert (plan.launches, [n.reason.code for n in plan.notices]) == ((), ["NoCompatibleInstanceTypes"])


@pytest.mark.parametrize("fields", [{"provision": False}, {"instances": None}])
def test_static_pool_launches_nothing_while_provisioning_is_off_or_ec2_is_unreadable(fields: dict[str, Any]) -> None:
    assert decide(world(static(2), **fields)).launches == ()


def test_static_nodeclaim_has_the_requirements_of_its_pool_and_no_requests() -> None:
    wide = static(1, requirements=(Requirement(names.CAPACITY_TYPE, "In", ("on-demand",)),))
    (launch,) = decide(world(wide)).launches
    assert launch.draft.requests == ZERO
    written = {r.key: r.values for r in launch.draft.requirements}
    assert names.INSTANCE_TYPE not in written
    assert written[names.CAPACITY_TYPE] == ("on-demand",)


def test_static_pool_launches_no_node_for_pending_pods_beyond_its_replicas() -> None:
    pods = tuple(pod(f"w{n}", cpu="1500m") for n in range(3))
    plan = decide(world(static(1), pods=pods))
    assert [x.draft.pool for x in plan.launches] == ["fixed"]
    assert len(plan.scheduling_failures) == 2
    assert "is static (spec.replicas)" in plan.scheduling_failures[0].reasons[0][1].message


def test_pending_pods_use_new_static_nodes_before_other_nodes_are_launched() -> None:
    """Else each burst would be bought twice while a static pool is being filled."""
    pods = tuple(pod(f"w{n}", cpu="1500m") for n in range(2))
    plan = decide(snapshot(pods=pods, pools=(static(1), pool("dynamic"))))
    assert [(x.draft.pool, len(x.pods)) for x in plan.launches] == [("fixed", 1), ("dynamic", 1)]
    assert sorted(p.launch for p in plan.placements if p.launch is not None) == [0, 1]
    first = plan.launches[0]
    assert first.draft.requests == pods[0].requests
    flying = claim(
        first.draft.name,
        pool=PoolName("fixed"),
        requests=first.draft.requests,
        requirements=first.draft.requirements,
        meta=meta(first.draft.name, annotations=first.draft.annotations, labels=first.draft.labels),
    )
    (kept,) = first.pods
    again = decide(
        snapshot(
            pods=tuple(p for p in pods if p.key == kept),
            pools=(static(1), pool("dynamic")),
            claims=(flying,),
            busy=(flying.name,),
        )
    )
    assert (again.launches, [p.claim for p in again.placements]) == ((), [flying.name])


# 14.3: scaling down.


def test_nodes_beyond_the_replicas_are_removed() -> None:
    plan = decide(world(static(1), owned(1), owned(2), owned(3)))
    assert gone(plan) == ["fixed-1", "fixed-2"]
    assert [(b.node, b.reason) for b in plan.blocked] == []
    assert {a.reason.code for a in plan.actions if isinstance(a, DisruptNode)} == {"Static"}
    assert gone(decide(world(static(3), owned(1), owned(2), owned(3)))) == []


def test_scale_down_removes_unlaunched_nodeclaims_then_empty_nodes_then_unprotected_ones() -> None:
    protected = on("kept", 1, meta=meta("kept", namespace="default", annotations={names.DO_NOT_DISRUPT: "true"}))
    # Those with pods will not live long, so that by cost alone they would go before the empty one.
    nodes = (ending(1), ending(2), owned(3))
    flying = claim("fixed-9", pool=PoolName("fixed"))
    about = {"pods": (protected, on("plain", 2), on("log", 3, owner_kind="DaemonSet"))}
    order = []
    for replicas in (3, 2, 1, 0):
        plan = decide(world(static(replicas), *nodes, claims=(*(n[1] for n in nodes), flying), **about))
        order += [name for name in gone(plan) if name not in order]
    assert order == ["fixed-9", "fixed-3", "fixed-2"]
    assert [one.blocker for one in plan.blocked] == ["Pod default/kept"]


def test_scale_down_removes_nodes_with_ownerless_pods_last_and_spares_do_not_disrupt() -> None:
    marked = on("kept", 1, meta=meta("kept", namespace="default", annotations={names.DO_NOT_DISRUPT: "true"}))
    pods, nodes = (marked, on("bare", 2, owner_kind=""), on("plain", 3)), (owned(1), owned(2), owned(3))
    assert gone(decide(world(static(2), *nodes, pods=pods))) == ["fixed-3"]
    assert sorted(gone(decide(world(static(1), *nodes, pods=pods)))) == ["fixed-2", "fixed-3"]


def test_an_expired_surplus_node_is_disrupted_only_once() -> None:
    instance, old_claim, old_node = ending(1)
    expired = (instance, msgspec.structs.replace(old_claim, expire_after_seconds=60), old_node)
    plan = decide(world(static(1), expired, owned(2)))
    assert gone(plan) == ["fixed-1"]
    assert plan.blocked == ()


def test_an_interrupted_surplus_node_is_disrupted_only_once() -> None:
    plan = decide(world(static(1), owned(1, interruption=NOW), owned(2)))
    assert gone(plan) == ["fixed-1"]


def test_scale_down_removes_the_node_with_the_lowest_disruption_cost_first() -> None:
    dear = on("dear", 1, priority=2**25)
    plan = decide(world(static(1), owned(1), owned(2), pods=(dear, on("cheap", 2))))
    assert gone(plan) == ["fixed-2"]
    plan = decide(world(static(1), ending(1), owned(2), pods=(dear, on("cheap", 2))))
    assert gone(plan) == ["fixed-1"]


def test_unlike_karpenter_scale_down_respects_budgets_and_reports_the_blocker() -> None:
    plan = decide(world(static(0, budgets=(DisruptionBudget("1"),)), owned(1), owned(2)))
    assert gone(plan) == ["fixed-1"]
    assert [(b.node, b.reason, b.blocker) for b in plan.blocked] == [(machine(2).id, "Static", "NodePool fixed")]


def test_nodeclaims_without_a_node_are_removed_regardless_of_budgets() -> None:
    flying = claim("fixed-9", pool=PoolName("fixed"))
    assert gone(decide(world(static(0, budgets=(DisruptionBudget("0"),)), claims=(flying,)))) == ["fixed-9"]


def test_no_scale_down_while_an_action_or_disruption_in_the_pool_is_in_progress() -> None:
    """It may be the removal itself, which shows nowhere yet."""
    nodes = (owned(1), owned(2))
    assert gone(decide(world(static(1), *nodes, busy=("fixed-2",)))) == []
    going = msgspec.structs.replace(
        nodes[1][1], conditions=(*nodes[1][1].conditions, Condition("DisruptionReason", "True"))
    )
    assert gone(decide(world(static(1), nodes[0], (nodes[1][0], going, nodes[1][2])))) == []


def test_empty_nodes_of_a_static_pool_are_not_removed() -> None:
    idle = static(1, consolidation_policy="WhenEmpty", consolidate_after_seconds=0)
    assert gone(decide(world(idle, owned(1)))) == []


def test_static_scale_down_precedes_empty_node_removal_and_a_plan_does_only_one() -> None:
    machine_9 = machine(9)
    other = claim(instance=machine_9, conditions=conditions(*READY, at=NOW - timedelta(hours=1)))
    alone = snapshot(
        pools=(static(0), pool()), claims=(other,), instances=(machine_9,), nodes=(node(machine_9, taints=()),)
    )
    assert gone(decide(alone)) == ["workers-1"]
    first = owned(1)
    both = msgspec.structs.replace(
        alone,
        claims=(*alone.claims, first[1]),
        instances=(machine_9, first[0]),
        nodes=(*alone.nodes, first[2]),
    )
    assert gone(decide(both)) == ["fixed-1"]


def test_daemonset_overhead_of_a_launching_static_node_is_not_given_to_pods() -> None:
    daemon = pod("log", cpu="600m", owner_kind="DaemonSet")
    plan = decide(world(static(1), pods=(pod(cpu="1500m"),), daemonsets=(DaemonSet(Meta("log", uid="d"), daemon),)))
    assert plan.placements == ()
    assert [x.pods for x in plan.launches] == [()]


def test_pods_are_not_placed_on_launching_static_nodes_with_untolerated_taints() -> None:
    tainted = static(1, taints=(Taint("role", "NoSchedule", "db"),))
    plan = decide(snapshot(pods=(pod(),), pools=(tainted, pool("dynamic"))))
    assert sorted((x.draft.pool, len(x.pods)) for x in plan.launches) == [("dynamic", 1), ("fixed", 0)]


def test_static_launch_offers_pods_only_the_capacity_of_its_smallest_type() -> None:
    """Whichever type comes, the pods that were promised it fit: a pod larger than the least gets another node."""
    wide = static(1)
    big = pod(memory="6Gi")
    plan = decide(snapshot(pods=(big,), pools=(wide, pool("dynamic"))))
    assert [(x.draft.pool, len(x.pods)) for x in plan.launches] == [("fixed", 0), ("dynamic", 1)]
    assert Resources(memory_bytes=6 << 30).fits_in(plan.launches[1].allocatable)


@pytest.mark.parametrize("least_zones", [None, 2])
def test_static_node_is_launched_in_the_zone_of_a_volume_unless_min_values_forbid_it(least_zones: int | None) -> None:
    zones = Requirement(names.ZONE, "Exists", min_values=least_zones)
    tied = pod(extra_node_terms=((Requirement(names.ZONE, "In", (ZONE_C,)),),))
    (launch,) = decide(world(static(1, requirements=(zones,)), pods=(tied,))).launches
    assert bool(launch.pods) == (least_zones is None)


@pytest.mark.parametrize(("min_values", "kind"), [(None, "t3.large"), (2, "t3.medium")])
def test_type_in_back_off_is_launched_only_if_min_values_need_it(min_values, kind) -> None:
    two = Requirement(names.INSTANCE_TYPE, "In", ("t3.medium", "t3.large"), min_values)
    why, until = Reason("Avoided", "instance i-00000000000000001 did not join"), NOW + timedelta(hours=1)
    failed = Backoff(3, NOW, until, why, pool=PoolName("fixed"), pool_generation=1, class_generation=1)
    configmap = StateConfigMap(stored=StoredState(backoffs={f"join/fixed/{ZONE_C}/t3.medium": failed}))
    plan = decide(world(static(1, requirements=(two,)), configmap=configmap))
    assert [launch.instance_type for launch in plan.launches] == [kind]
