"""The members of a database are evicted one at a time, even without a PodDisruptionBudget."""

from msgspec.structs import replace

from agent.core.decide import decide
from agent.model import names
from agent.model.actions import EvictPod
from agent.model.kubernetes import DISRUPTED, Workload
from agent.model.scheduling_constraints import Requirement
from agent.model.volumes import PersistentVolume, PersistentVolumeClaim
from tests.build import NOW, meta
from tests.core.disruption.operators_helpers import after_move, instance
from tests.core.disruption.rules_disruption_helpers import OLD, guard, own, small, world

DATABASE = Workload(meta("db", namespace="default"), "StatefulSet", (), 3)
PRIMARY_BUDGET = guard(0, selector=(Requirement("role", "In", ("primary",)),))
NAMES = ("db-0", "db-1", "db-2")
OF_DATABASE = {"owner_kind": "StatefulSet", "owner_uid": DATABASE.meta.uid, "ready_since": OLD}
FIRST, SECOND, THIRD = (small(name, claims=(name,), **OF_DATABASE) for name in NAMES)


def evicted(draining, moved=()):
    """Return the members that are evicted from a draining node. Each has a volume, and another node has room."""
    old = own(
        1, *draining, labels={names.EXCLUDE_FROM_LOAD_BALANCERS: "karpenter"}, taints=(DISRUPTED,), unschedulable=True
    )
    old = old._replace(
        claim=replace(
            old.claim, meta=replace(old.claim.meta, deleted_at=NOW, finalizers=(names.TERMINATION_FINALIZER,))
        )
    )
    snapshot = world(
        old,
        own(2, *moved),
        workloads={DATABASE.meta.uid: DATABASE},
        volumes=tuple(PersistentVolume(meta(name), claim=f"default/{name}") for name in NAMES),
        volume_claims=tuple(
            PersistentVolumeClaim(meta(name, namespace="default"), name, phase="Bound") for name in NAMES
        ),
    )
    return [action.pod.name for action in decide(snapshot).actions if isinstance(action, EvictPod)]


def test_only_one_of_three_members_is_evicted():
    assert evicted([FIRST, SECOND, THIRD]) == ["db-0"]


def test_no_member_is_evicted_until_the_first_is_recreated():
    assert evicted([SECOND, THIRD]) == []


def test_second_member_is_evicted_only_once_the_first_is_ready_again():
    assert evicted([SECOND, THIRD], moved=[replace(FIRST, ready=False)]) == []
    assert evicted([SECOND, THIRD], moved=[FIRST]) == ["db-1"]


def evicted_for_switchover(*elsewhere, **fields):
    shared = own(1, instance("pg-1", "primary"), instance("pg-2"), unschedulable=True)
    cordoned = replace(shared.node.meta, annotations={names.CORDONED_AT: NOW.isoformat()})
    shared = shared._replace(node=replace(shared.node, meta=cordoned))
    plan = decide(world(shared, own(2, *elsewhere), pdbs=(PRIMARY_BUDGET,), **fields))
    return [action.pod.name for action in plan.actions if isinstance(action, EvictPod)]


def test_standby_is_evicted_from_its_primarys_node_only_while_all_others_are_ready():
    assert evicted_for_switchover(instance("pg-3")) == ["pg-2"]
    assert evicted_for_switchover(replace(instance("pg-3"), ready=False)) == []


def test_standby_is_not_evicted_until_the_previous_one_is_recreated():
    assert evicted_for_switchover(configmap=after_move(3)) == []
