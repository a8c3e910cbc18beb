"""The next lifecycle step of a NodeClaim follows from the observed state."""

from datetime import timedelta
from typing import Any

import msgspec
import pytest

from agent.core.decide import decide
from agent.core.scheduling.pod_classification import find_pending_pods
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import of_kind
from agent.model import actions as a
from agent.model import names
from agent.model.ec2 import FleetOverride, Instance, LaunchRequest
from agent.model.inputs.in_process_state import InProcessState
from agent.model.inputs.observations import LastLaunchError
from agent.model.inputs.snapshot import Snapshot
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.kubernetes import NodeClaim, PodDisruptionBudget, Taint
from agent.model.names import ClaimUid, InstanceTypeName, NodeName
from agent.model.plan import Plan
from tests.build import (
    NOW,
    TYPES,
    ZONE_A,
    ZONE_C,
    claim,
    conditions,
    machine,
    meta,
    node,
    node_class,
    pod,
    pool,
    snapshot,
)

REQUEST = LaunchRequest(
    1, "lt-1", "1", "on-demand", (FleetOverride(InstanceTypeName("t3.large"), ZONE_A, "subnet-a", "ami-1"),)
)


def written(request: LaunchRequest = REQUEST, **fields: Any) -> NodeClaim:
    """A claim whose request stands on it."""
    text = msgspec.json.encode(request).decode()
    about = meta("workers-1", annotations={names.LAUNCH_INTENT: text}, finalizers=(names.TERMINATION_FINALIZER,))
    return claim(meta=about, **fields)


def steps(plan: Plan) -> list[a.Action]:
    return [x for x in plan.actions if not isinstance(x, a.WritePoolStatus | a.WriteClassStatus)]


def step(world: Snapshot) -> a.Action:
    found = steps(decide(world))
    assert len(found) == 1
    return found[0]


def mode(world: Snapshot) -> a.SetProtectedMode:
    found = [x for x in decide(world).actions if isinstance(x, a.SetProtectedMode)]
    assert len(found) == 1
    return found[0]


def test_nodeclaim_is_launched_recorded_registered_and_initialized_in_order() -> None:
    own, there, at_work = machine(), node(machine()), node(machine(), taints=())
    done = conditions("Launched", "Registered", "Initialized")
    order = (
        snapshot(claims=(claim(),)),
        snapshot(claims=(written(),), instances=(own,)),
        snapshot(claims=(claim(instance=own),), instances=(own,), nodes=(there,)),
        snapshot(claims=(registered(),), instances=(own,), nodes=(at_work,)),
    )
    assert [type(step(world)) for world in order] == [
        a.ContinueLaunch,
        a.RecordLaunch,
        a.RegisterNode,
        a.InitializeNode,
    ]
    never = (pool(consolidate_after_seconds=None),)
    last = snapshot(claims=(registered(conditions=done),), instances=(own,), nodes=(at_work,), pools=never)
    assert steps(decide(last)) == []


def test_new_nodeclaim_is_launched_with_every_offering_cheapest_first() -> None:
    found = step(snapshot(claims=(claim(),)))
    assert isinstance(found, a.ContinueLaunch)
    assert (found.attempt, found.request) == (1, None)
    assert [o.instance_type for o in found.candidates] == ["t3.medium"] * 2 + ["t3.large"] * 2 + ["t3.xlarge"] * 2


def test_stored_launch_request_without_a_response_is_resent_unchanged() -> None:
    found = step(snapshot(claims=(written(),)))
    assert isinstance(found, a.ContinueLaunch)
    assert (found.attempt, found.request) == (1, REQUEST)


def test_instance_tagged_with_the_nodeclaim_uid_is_recorded_without_a_new_launch() -> None:
    found = step(snapshot(claims=(written(),), instances=(machine(),)))
    assert isinstance(found, a.RecordLaunch)
    assert found.instance == machine().id
    assert found.labels[names.INSTANCE_TYPE] == "t3.large"


def test_launched_instance_is_recorded_on_the_nodeclaim_and_sets_its_capacity() -> None:
    other = machine(instance_type=TYPES[2].name, zone=ZONE_C, capacity_type="spot", image_id="ami-7")
    found = step(snapshot(claims=(written(),), instances=(other,)))
    assert isinstance(found, a.RecordLaunch)
    assert (found.instance, found.zone, found.image_id) == (other.id, ZONE_C, "ami-7")
    assert (found.capacity, found.allocatable) == (TYPES[2].capacity, TYPES[2].allocatable)
    assert found.labels == {
        names.ARCH: "amd64",
        names.OS: "linux",
        names.INSTANCE_TYPE: TYPES[2].name,
        names.ZONE: ZONE_C,
        names.CAPACITY_TYPE: "spot",
        names.REGION: "ap-northeast-2",
    }
    # It was asked for one pod, and holds two.
    launched = claim(instance=machine())
    plan = decide(snapshot(pods=(pod("one"), pod("two", cpu="900m")), claims=(launched,), instances=(machine(),)))
    assert [p.claim for p in plan.placements] == [launched.name] * 2


def test_nothing_is_launched_while_ec2_cannot_be_read() -> None:
    assert steps(decide(snapshot(claims=(claim(), written()), instances=None))) == []


def test_nodeclaim_with_an_action_in_progress_gets_no_other_action() -> None:
    assert steps(decide(snapshot(claims=(claim(),), busy=("workers-1",)))) == []


def answer(attempt: int = 1, *, capacity: bool = True, **fields: Any) -> InProcessState:
    found = LastLaunchError(attempt, "InsufficientInstanceCapacity", "no capacity", capacity, NOW, **fields)
    return InProcessState(launch_errors={ClaimUid("uid-workers-1"): found})


def test_after_a_definite_launch_error_the_next_attempt_builds_a_new_request() -> None:
    found = step(snapshot(claims=(written(),), in_process_state=answer()))
    assert isinstance(found, a.ContinueLaunch)
    assert (found.attempt, found.request) == (2, None)


def test_response_to_an_earlier_attempt_does_not_end_the_current_attempt() -> None:
    second = msgspec.structs.replace(REQUEST, attempt=2)
    found = step(snapshot(claims=(written(second),), in_process_state=answer(1)))
    assert isinstance(found, a.ContinueLaunch)
    assert found.request == second


def test_launch_error_unrelated_to_capacity_is_retried_after_a_back_off() -> None:
    memory = answer(capacity=False, retry_at=NOW + timedelta(minutes=2))
    plan = decide(snapshot(claims=(written(),), in_process_state=memory))
    assert steps(plan) == []
    assert plan.next_at == NOW + timedelta(minutes=2)


@pytest.mark.parametrize("ready", [True, False])
def test_nodeclaim_is_deleted_when_no_offering_or_no_nodeclass_is_left(ready: bool) -> None:
    classes = (node_class(),) if ready else ()
    types = {node_class().name: ()} if ready else snapshot().instance_types
    found = step(snapshot(claims=(claim(),), classes=classes, instance_types=types))
    assert isinstance(found, a.DeleteClaim)
    assert found.reason.code == ("InsufficientCapacity" if ready else "NodeClassNotReady")


def test_nodeclaim_not_launched_in_time_is_deleted() -> None:
    late = snapshot(claims=(written(),), now=NOW + timedelta(seconds=300))
    found = step(late)
    assert isinstance(found, a.DeleteClaim)
    assert found.reason.code == "LaunchTimeout"


def test_the_node_of_the_instance_is_registered_with_the_pools_taints_and_without_the_unregistered_one() -> None:
    taint = Taint("workload", "NoSchedule", "ai")
    marked = {names.PRICE_OVERLAY: "true", "example.com/note": "of the pool's template"}
    noted = {names.LAUNCH_INTENT: msgspec.json.encode(REQUEST).decode()}
    about = meta("workers-1", labels={names.NODEPOOL: "workers", "team": "blue"}, annotations=noted | marked)
    launched = claim(instance=machine(), taints=(taint,), meta=about)
    found = step(snapshot(claims=(launched,), instances=(machine(),), nodes=(node(machine()),)))
    assert isinstance(found, a.RegisterNode)
    assert found.taints == (taint,)
    assert found.labels == launched.meta.labels | {names.REGISTERED: "true"}
    assert found.annotations == marked
    assert not found.is_already_synced


def test_registered_node_gets_the_deprecated_beta_labels_that_pods_may_select() -> None:
    placed = {names.INSTANCE_TYPE: "t3.medium", names.ZONE: "us-east-1a", names.REGION: "us-east-1"}
    launched = claim(instance=machine(), meta=meta("workers-1", labels={names.NODEPOOL: "workers"} | placed))
    found = step(snapshot(claims=(launched,), instances=(machine(),), nodes=(node(machine()),)))
    assert isinstance(found, a.RegisterNode)
    assert found.labels["beta.kubernetes.io/instance-type"] == "t3.medium"
    assert found.labels["failure-domain.beta.kubernetes.io/zone"] == "us-east-1a"
    assert found.labels["failure-domain.beta.kubernetes.io/region"] == "us-east-1"


def test_pods_that_a_node_was_launched_for_are_nominated_and_pending_until_bound() -> None:
    about = meta(
        "workers-1", labels={names.NODEPOOL: "workers"}, annotations={names.LAUNCHED_FOR_PODS: '["default/web"]'}
    )
    launched = claim(instance=machine(), meta=about)
    world: dict[str, Any] = {"instances": (machine(),), "nodes": (node(machine(), taints=()),)}
    found = step(snapshot(claims=(launched,), pods=(pod(), pod("other", cpu="100m")), **world))
    assert isinstance(found, a.RegisterNode)
    assert [one.name for one in found.pods] == ["web"]
    there = msgspec.structs.replace(
        launched, node_name=machine().id, conditions=conditions("Launched", "Registered", "Initialized")
    )
    ours = pod(nominated_node=NodeName(machine().id))
    assert find_pending_pods(snapshot(claims=(there,), pods=(ours,), **world)) == (ours,)
    preempting = pod("other", nominated_node=NodeName(machine().id))
    assert find_pending_pods(snapshot(claims=(there,), pods=(preempting,), **world)) == ()


def test_node_with_do_not_sync_taints_gets_no_taints() -> None:
    taints = (Taint("workload", "NoSchedule", "ai"), Taint("cilium", "NoSchedule"))
    launched = claim(instance=machine(), taints=taints[:1], startup_taints=taints[1:])
    own = node(machine(), meta=meta(machine().id, labels={names.DO_NOT_SYNC_TAINTS: "true"}))
    found = step(snapshot(claims=(launched,), instances=(machine(),), nodes=(own,)))
    assert isinstance(found, a.RegisterNode)
    assert found.taints == ()


def test_a_node_that_states_the_provider_id_under_another_name_is_never_registered() -> None:
    liar = node(machine(), meta=meta("somebody"))
    plan = decide(snapshot(claims=(claim(instance=machine()),), instances=(machine(),), nodes=(liar,)))
    assert steps(plan) == []
    assert [n.reason.code for n in plan.notices] == ["NodeImpersonation"]


def test_control_plane_node_is_never_registered_for_a_nodeclaim() -> None:
    stolen = node(machine(), meta=meta(machine().id, labels={names.CONTROL_PLANE: ""}))
    plan = decide(snapshot(claims=(claim(instance=machine()),), instances=(machine(),), nodes=(stolen,)))
    assert steps(plan) == []


def test_a_node_without_the_unregistered_taint_is_registered_and_reported() -> None:
    bare = node(machine(), taints=())
    plan = decide(snapshot(claims=(claim(instance=machine()),), instances=(machine(),), nodes=(bare,)))
    assert [type(x) for x in steps(plan)] == [a.RegisterNode]
    assert [n.reason.code for n in plan.notices] == ["UnregisteredTaintMissing"]


def test_nodeclaim_whose_node_never_registers_is_deleted_and_counts_as_a_failed_join() -> None:
    late = snapshot(claims=(claim(instance=machine()),), instances=(machine(),), now=NOW + timedelta(seconds=900))
    plan = decide(late)
    assert [(type(x), x.reason.code) for x in steps(plan)] == [(a.DeleteClaim, "RegistrationTimeout")]
    assert plan.in_process_state.join_failures == {"workers": 1}


def registered(**fields: Any) -> NodeClaim:
    return claim(instance=machine(), **({"conditions": conditions("Launched", "Registered")} | fields))


def test_a_ready_node_without_startup_taints_is_initialised() -> None:
    found = step(snapshot(claims=(registered(),), instances=(machine(),), nodes=(node(machine(), taints=()),)))
    assert isinstance(found, a.InitializeNode)


def test_joined_node_that_is_not_ready_for_30_minutes_is_deleted() -> None:
    for minutes, given_up in ((29, False), (30, True)):
        since = NOW - timedelta(minutes=minutes)
        ill = node(machine(), taints=(), ready="False", ready_since=since)
        plan = decide(snapshot(claims=(registered(),), instances=(machine(),), nodes=(ill,)))
        assert bool(steps(plan)) == given_up


def test_startup_taints_are_applied_only_at_registration() -> None:
    startup = (Taint("cilium", "NoSchedule"),)
    about: dict[str, Any] = {"instances": (machine(),)}
    coming = claim(instance=machine(), startup_taints=startup)
    found = step(snapshot(claims=(coming,), nodes=(node(machine()),), **about))
    assert isinstance(found, a.RegisterNode)
    assert found.taints == startup
    there = registered(startup_taints=startup)
    found = step(snapshot(claims=(there,), nodes=(node(machine(), taints=()),), **about))
    assert isinstance(found, a.InitializeNode)


@pytest.mark.parametrize(
    "waiting",
    [
        {"ready": "False"},
        {"taints": (Taint("cilium", "NoSchedule"),)},
        {"taints": (Taint("node.kubernetes.io/not-ready", "NoSchedule"),)},
        {"allocatable": msgspec.structs.replace(node(machine()).allocatable, memory_bytes=0)},
    ],
)
def test_initialization_waits_for_readiness_taint_removal_and_allocatable(waiting: dict[str, Any]) -> None:
    started = registered(startup_taints=(Taint("cilium", "NoSchedule"),))
    world = snapshot(claims=(started,), instances=(machine(),), nodes=(node(machine(), **({"taints": ()} | waiting)),))
    assert steps(decide(world)) == []


def test_node_with_a_startup_taint_for_30_minutes_is_deleted_unless_pods_run_on_it() -> None:
    tainted = node(machine(), taints=(Taint("cilium", "NoSchedule"),))
    started = registered(startup_taints=(Taint("cilium", "NoSchedule"),))
    about: dict[str, Any] = {"claims": (started,), "instances": (machine(),), "nodes": (tainted,)}
    assert decide(snapshot(**about)).next_at == NOW + timedelta(minutes=30)
    late = snapshot(**about, now=NOW + timedelta(minutes=30))
    found = step(late)
    assert isinstance(found, a.DeleteClaim)
    assert "after 30 minutes it still has the taint cilium; check the DaemonSets" in found.reason.message
    used = msgspec.structs.replace(late, pods=(pod("early", node=tainted.name),))
    assert not any(isinstance(x, a.DeleteClaim) for x in steps(decide(used)))


def test_nodeclaim_is_deleted_if_its_node_was_deleted_by_hand() -> None:
    found = step(snapshot(claims=(registered(),), instances=(machine(),)))
    assert isinstance(found, a.DeleteClaim)
    assert found.reason.code == "NodeDeleted"


def test_nodeclaim_is_deleted_if_its_instance_is_terminated() -> None:
    gone = machine(state="terminated", state_reason="Server.SpotInstanceTermination")
    found = step(snapshot(claims=(registered(),), instances=(gone,), nodes=(node(machine()),)))
    assert isinstance(found, a.DeleteClaim)
    assert "Server.SpotInstanceTermination" in found.reason.message


def test_instance_missing_from_one_ec2_response_is_not_considered_terminated() -> None:
    old = registered(conditions=conditions("Launched", "Registered", "Initialized", at=NOW - timedelta(hours=1)))
    never = (pool(consolidate_after_seconds=None),)
    world = snapshot(claims=(old,), instances=(), nodes=(node(machine(), taints=()),), pools=never)
    assert steps(decide(world)) == []
    seen_often = InProcessState(missed_listings={ClaimUid("uid-workers-1"): 3})
    found = step(msgspec.structs.replace(world, in_process_state=seen_often))
    assert isinstance(found, a.DeleteClaim)


def test_ten_failed_joins_put_a_pool_into_protected_mode_and_a_join_ends_it() -> None:
    late = snapshot(
        claims=(claim(instance=machine()),),
        instances=(machine(),),
        now=NOW + timedelta(seconds=900),
        in_process_state=InProcessState(join_failures={pool().name: 9}),
    )
    held = mode(late)
    assert held.until == late.now + timedelta(minutes=10)
    protected = pool(meta=meta("workers", generation=1, annotations={names.PROTECTED_MODE: held.annotation}))
    joins = snapshot(
        pools=(protected,), claims=(claim(instance=machine()),), instances=(machine(),), nodes=(node(machine()),)
    )
    assert mode(joins).until is None


def test_an_edited_pool_leaves_protected_mode() -> None:
    text = '{"until":"2026-11-25T13:00:00Z","trial":1,"pool_generation":1,"class_generation":1}'
    edited = pool(meta=meta("workers", generation=2, annotations={names.PROTECTED_MODE: text}))
    assert mode(snapshot(pools=(edited,))).until is None


def going(of: Instance, *, after: int) -> NodeClaim:
    """A claim for the pod ``web`` that goes so many seconds after NOW, five after it was made."""
    ends = NOW + timedelta(seconds=after)
    pods = {names.LAUNCHED_FOR_PODS: '["default/web"]'}
    name = f"workers-{after}"
    about = meta(name, annotations=pods, created_at=ends - timedelta(seconds=5), deleted_at=ends)
    return claim(name, instance=of, meta=about)


ENDS = {
    "EC2 says that it is terminated": {"machine": {"state": "terminated", "state_reason": "Client.InternalError"}},
    "a message said so first": {"interruption": NOW + timedelta(seconds=4)},
    "it did not join in time": {},
    "somebody deleted it": {"machine": {"state": "shutting-down"}},
    "it joined and was never ready": {"conditions": conditions("Launched", "Registered")},
    "it was lost at once": {},
}


@pytest.mark.parametrize("end", ENDS)
def test_launch_back_off_doubles_after_each_early_termination_whatever_the_cause(end: str) -> None:
    about = dict(ENDS[end])
    last = machine(**about.pop("machine", {}))
    web, configmap, pauses = pod("web"), StateConfigMap(), []
    for second in (10, 100, 1000, 2000):
        ended = NOW + timedelta(seconds=second)
        gone = msgspec.structs.replace(going(last, after=second), **about)
        if end == "it was lost at once":
            at = ended - timedelta(seconds=1)
            gone = msgspec.structs.replace(gone, conditions=conditions("Launched", "Registered", "Initialized", at=at))
        world = snapshot(now=ended, claims=(gone,), instances=(last,), pods=(web,), configmap=configmap)
        plan = decide(world)
        assert plan.launches == ()
        assert {r.code for refusal in plan.scheduling_failures for _, r in refusal.reasons} == {"BackOff"}
        (held,) = of_kind(plan.stored.backoffs, BackoffKind.LAUNCH).values()
        pauses.append((held.until - ended).total_seconds())
        configmap = StateConfigMap(stored=plan.stored)
        over = snapshot(now=held.until, pods=(web,), configmap=configmap)
        assert len(decide(over).launches) == 1
    assert pauses == [5, 10, 20, 40]


def test_backoff_is_kept_if_a_node_of_a_deleted_nodepool_was_initialized_after_the_failure() -> None:
    web, failed = pod("web"), machine()
    failed_at = NOW + timedelta(seconds=10)
    plan = decide(snapshot(now=failed_at, claims=(going(failed, after=10),), instances=(failed,), pods=(web,)))
    later = failed_at + timedelta(seconds=1)
    survivor = registered(
        meta=meta("old-1", labels={names.NODEPOOL: "deleted"}),
        pool="deleted",
        conditions=conditions("Launched", "Registered", "Initialized", at=later),
    )
    configmap = StateConfigMap(stored=plan.stored)
    world = snapshot(now=later, claims=(survivor,), instances=(machine(),), pods=(web,), configmap=configmap)
    assert of_kind(decide(world).stored.backoffs, BackoffKind.LAUNCH)


def test_pdb_that_blocks_the_drain_of_an_interrupted_node_is_reported_at_once() -> None:
    own, web = machine(), pod("web", node=machine().id)
    budget = PodDisruptionBudget(meta("web", namespace="default"), selector=())
    ends = {names.TERMINATION_TIMESTAMP: (NOW + timedelta(minutes=2)).isoformat()}
    taken = registered(
        meta=meta("workers-1", deleted_at=NOW, finalizers=(names.TERMINATION_FINALIZER,), annotations=ends),
        interruption=NOW,
    )
    leaving = node(own, meta=meta(own.id, labels={names.EXCLUDE_FROM_LOAD_BALANCERS: "karpenter"}))
    leaving = msgspec.structs.replace(leaving, taints=(Taint(names.DISRUPTED_TAINT, "NoSchedule"),))
    world = snapshot(claims=(taken,), instances=(own,), nodes=(leaving,), pods=(web,), pdbs=(budget,))
    assert any("PodDisruptionBudget default/web" in n.reason.message for n in decide(world).notices)


@pytest.mark.parametrize(("uid", "action"), [("uid-workers-1", a.ContinueLaunch), ("another", a.DeleteClaim)])
def test_stored_launch_request_is_resent_only_for_the_nodeclaim_it_was_made_for(uid: str, action: type) -> None:
    request = msgspec.structs.replace(REQUEST, tags={names.TAG_CLAIM_UID: uid})
    assert isinstance(step(snapshot(claims=(written(request),))), action)


def test_message_for_an_instance_that_ec2_is_terminating_does_not_mention_a_notice() -> None:
    instance = machine()
    ending = claim(instance=instance, conditions=conditions("Launched"), interruption=NOW)
    action = step(snapshot(claims=(ending,), instances=(instance,)))
    assert action.reason.message == (
        f"EC2 reported at 12:00:00 UTC that instance {instance.id} is interrupted (such as by a Spot interruption, "
        "a stop or a failed status check), so Joinery deletes its NodeClaim"
    )
