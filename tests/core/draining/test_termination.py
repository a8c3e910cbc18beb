"""The termination of a deleted NodeClaim (taint, drain, terminate, remove finalizer), and what is never touched."""

from datetime import timedelta
from typing import Any

import msgspec
import pytest

from agent.core.decide import decide
from agent.core.draining.termination.cleanup import OUT_OF_SERVICE
from agent.model import actions as a
from agent.model import names
from agent.model.inputs.in_process_state import InProcessState
from agent.model.inputs.observations import LastLaunchError
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import (
    Condition,
    NodeClaim,
    Pod,
    PodDisruptionBudget,
    Taint,
    Toleration,
    VolumeAttachment,
)
from agent.model.names import NodeName
from agent.model.scheduling_constraints import PodCount
from agent.model.volumes import PersistentVolume
from tests.build import NOW, TYPES, amounts, claim, conditions, machine, meta, node, pod, snapshot
from tests.core.draining.termination_helpers import ID, after, leaving, marked, steps, world


def said(found: Snapshot) -> dict[str, tuple[str, str]]:
    """The conditions that the claim gets."""
    about = [x.condition for x in decide(found).actions if isinstance(x, a.SetCondition)]
    return {c.type: (c.status, c.reason) for c in about}


def told(found: Snapshot) -> str:
    """What people read on the node; one notice at most, so that it is no news each time."""
    sentences = [n.reason.message for n in decide(found).notices if n.kind == "Node"]
    assert len(sentences) <= 1
    return "".join(sentences)


def until(seconds: float, **annotations: str) -> NodeClaim:
    """A claim whose drain must be over by then."""
    dated = leaving(termination_grace_seconds=int(seconds))
    text = (NOW + timedelta(seconds=seconds)).isoformat()
    about = {names.TERMINATION_TIMESTAMP: text} | annotations
    return msgspec.structs.replace(dated, meta=msgspec.structs.replace(dated.meta, annotations=about))


def guarded(name: str, value: str, **fields: Any) -> Pod:
    """A pod that must not be disrupted."""
    about = meta(name, namespace="default", annotations={names.DO_NOT_DISRUPT: value})
    return pod(name, node=ID, meta=about, **fields)


def test_termination_first_cordons_and_taints_the_node() -> None:
    (found,) = steps(world(nodes=(node(machine(), taints=()),)))
    assert isinstance(found, a.CordonNode)
    assert (found.is_cordoned, [taint.key for taint in found.taints]) == (True, [names.DISRUPTED_TAINT])


def test_ordinary_pods_are_evicted_before_daemonset_pods_and_critical_pods_last() -> None:
    plain = pod("plain", node=ID)
    daemon = pod("daemon", node=ID, owner_kind="DaemonSet")
    critical = pod("critical", node=ID, priority_class="system-cluster-critical")
    evicted = [x.pod.name for x in steps(world(critical, daemon, plain)) if isinstance(x, a.EvictPod)]
    assert evicted == ["plain"]
    evicted = [x.pod.name for x in steps(world(critical, daemon)) if isinstance(x, a.EvictPod)]
    assert evicted == ["daemon"]


def test_pod_that_tolerates_every_taint_is_evicted_one_second_into_the_drain() -> None:
    typha = pod("typha", node=ID, tolerations=(Toleration(operator="Exists"),))
    assert steps(after(0.9, typha)) == []
    assert decide(after(0.9, typha)).next_at == NOW + timedelta(seconds=1)
    (found,) = steps(after(1, typha))
    assert isinstance(found, a.EvictPod)


def test_critical_pods_of_one_owner_are_evicted_one_at_a_time() -> None:
    def dns(name: str, **fields: Any) -> Pod:
        about = {"node": ID, "owner_uid": "dns", "priority_class": "system-cluster-critical", "ready": True}
        return pod(name, **(about | fields))

    def evicted(*pods: Pod) -> list[str]:
        room = node(machine(2), taints=(), allocatable=TYPES[2].allocatable)
        pods = tuple(msgspec.structs.replace(one, requests=amounts("10m", "10Mi")) for one in pods)
        old = leaving(conditions=conditions("Launched", "Registered", "Initialized", at=NOW - timedelta(days=1)))
        found = world(*pods, claims=(old,), nodes=(marked(), room))
        return [x.pod.name for x in steps(found) if isinstance(x, a.EvictPod)]

    def successor(seconds_old: int) -> Pod:
        about = meta("c", namespace="default", created_at=NOW - timedelta(seconds=seconds_old))
        return dns("c", node="elsewhere", meta=about, ready=False)

    assert evicted(dns("a"), dns("b"), dns("other", owner_uid="other")) == ["a", "other"]
    assert evicted(dns("a", meta=meta("a", namespace="default", deleted_at=NOW)), dns("b")) == []
    assert evicted(dns("b"), successor(10)) == []
    assert evicted(dns("b"), successor(600)) == []
    assert evicted(dns("a"), dns("b"), successor(600)) == ["a"]


def test_pdb_protected_pod_created_during_the_drain_is_terminated_with_the_node_at_the_deadline() -> None:
    later = meta("back", namespace="default", created_at=NOW + timedelta(seconds=1))
    back = pod("back", node=ID, meta=later, tolerations=(Toleration(operator="Exists"),), termination_grace_seconds=30)
    closed = PodDisruptionBudget(meta("all", namespace="default"), (), disruptions_allowed=0)
    early, late = (after(seconds, back, claims=(until(60),), pdbs=(closed,)) for seconds in (45, 60))
    assert (steps(early), decide(early).next_at) == ([], NOW + timedelta(seconds=60))
    assert "prevents the eviction of pod default/back" in told(after(120, back, claims=(until(600),), pdbs=(closed,)))
    assert [type(x) for x in steps(late)] == [a.TerminateMachine]


def test_finished_and_mirror_pods_and_those_that_came_during_the_drain_are_not_waited_for() -> None:
    later = meta("stays", namespace="default", created_at=NOW + timedelta(seconds=1))
    tolerating = pod("stays", node=ID, meta=later, tolerations=(Toleration(operator="Exists"),))
    finished = pod("done", node=ID, phase="Succeeded")
    mirror = pod("static", node=ID, owner_kind="Node")
    (found,) = steps(world(tolerating, finished, mirror))
    assert isinstance(found, a.TerminateMachine)


@pytest.mark.parametrize("phase", ["Succeeded", "Failed"])
def test_instance_is_not_terminated_until_its_kubelet_has_removed_an_evicted_pod(phase) -> None:
    def stopped(grace: int) -> Pod:
        end = NOW + timedelta(seconds=grace)
        about = meta("db-0", namespace="default", deleted_at=end, deletion_grace_seconds=grace)
        return pod("db-0", node=ID, meta=about, owner_kind="StatefulSet", phase=phase)

    assert steps(world(stopped(30))) == []
    assert decide(after(60, stopped(30))).next_at == NOW + timedelta(seconds=90)
    assert [type(x) for x in steps(after(90, stopped(30)))] == [a.TerminateMachine], "the kubelet is stuck"
    assert [type(x) for x in steps(world(stopped(0)))] == [a.TerminateMachine], "only a finalizer keeps the pod"


def test_a_pod_stuck_in_deletion_is_not_waited_for_longer_than_a_minute() -> None:
    stuck = pod("stuck", node=ID, meta=meta("stuck", namespace="default", deleted_at=NOW))
    assert steps(world(stuck)) == []
    later = world(stuck, now=NOW + timedelta(seconds=61))
    assert [type(x) for x in steps(later)] == [a.TerminateMachine]


def test_a_do_not_disrupt_pod_is_waited_for_but_never_evicted_before_the_deadline() -> None:
    pinned = guarded("pinned", "true", termination_grace_seconds=30)
    assert steps(world(pinned)) == []
    assert steps(after(500, pinned, claims=(until(600),))) == []
    (found,) = steps(after(575, pinned, claims=(until(600),)))
    assert isinstance(found, a.DeletePod)
    assert found.grace_seconds == 25


def test_a_pod_protected_for_two_hours_is_evicted_after_two_hours() -> None:
    job = guarded("job", "2h", started_at=NOW - timedelta(hours=1))
    plan = decide(world(job))
    assert steps(world(job)) == []
    assert plan.next_at == NOW + timedelta(minutes=1), "when people are told what else there is"
    assert decide(after(60, job)).next_at == NOW + timedelta(hours=1)
    assert "pod default/job is protected by karpenter.sh/do-not-disrupt until 2026-11-25 13:00:00 UTC" in told(
        world(job)
    )
    assert "kubectl annotate pod -n default job karpenter.sh/do-not-disrupt-" in told(world(job))
    assert [type(x) for x in steps(after(3600, job))] == [a.EvictPod]


def test_each_pod_gets_its_grace_period_before_the_deadline_and_pdbs_apply_until_then() -> None:
    slow, quick = (pod(n, node=ID, termination_grace_seconds=g) for n, g in (("slow", 300), ("quick", 10)))
    critical = pod("vital", node=ID, termination_grace_seconds=300, priority_class="system-node-critical")
    pods, claims = (slow, quick, critical), (until(600),)
    early = steps(after(294, *pods, claims=claims))
    assert [(type(x), x.pod.name) for x in early if isinstance(x, a.EvictPod | a.DeletePod)] == [
        (a.EvictPod, "quick"),
        (a.EvictPod, "slow"),
    ]
    assert "vital" in [x.pod.name for x in steps(after(295, *pods, claims=claims)) if isinstance(x, a.EvictPod)]
    due = steps(after(300, *pods, claims=claims))
    assert [(x.pod.name, x.grace_seconds) for x in due if isinstance(x, a.DeletePod)] == [("slow", 300), ("vital", 300)]
    assert [x.pod.name for x in due if isinstance(x, a.EvictPod)] == ["quick"]


def test_at_the_deadline_a_pod_is_deleted_once_and_not_again_while_terminating() -> None:
    now = NOW + timedelta(seconds=62)
    going = pod("going", node=ID, meta=meta("going", namespace="default", deleted_at=now + timedelta(seconds=1)))
    assert steps(world(going, claims=(until(60),), now=now)) == []
    slow = pod("slow", node=ID, meta=meta("slow", namespace="default", deleted_at=now + timedelta(seconds=30)))
    assert [type(x) for x in steps(world(slow, claims=(until(60),), now=now))] == [a.DeletePod]


def test_interrupted_instance_has_pods_evicted_at_once_and_deleted_just_before_the_deadline() -> None:
    patient = pod("patient", node=ID, termination_grace_seconds=600)
    claims = (msgspec.structs.replace(until(120), interruption=NOW),)
    assert [type(x) for x in steps(after(1, patient, claims=claims))] == [a.EvictPod]
    (last,) = steps(after(95, patient, claims=claims))
    assert isinstance(last, a.DeletePod)
    assert last.grace_seconds == 25


def test_malformed_deadline_or_one_without_a_time_zone_does_not_stop_the_drain() -> None:
    held = pod("held", node=ID)
    for text in ("2026-11-25T12:10:00", "soon"):
        about = msgspec.structs.replace(leaving().meta, annotations={names.TERMINATION_TIMESTAMP: text})
        assert [type(x) for x in steps(world(held, claims=(leaving(meta=about),)))] == [a.EvictPod]


def test_without_a_deadline_no_pod_is_ever_deleted_in_violation_of_its_pdb() -> None:
    held = pod("held", node=ID)
    later = world(held, now=NOW + timedelta(days=30))
    assert [type(x) for x in steps(later)] == [a.EvictPod]


def attachment(volume: str) -> VolumeAttachment:
    return VolumeAttachment(meta(f"csi-{volume}"), NodeName(ID), volume)


def test_volumes_are_detached_before_the_instance_is_terminated() -> None:
    assert steps(world(attachments=(attachment("pv-1"),))) == []
    assert [type(x) for x in steps(world())] == [a.TerminateMachine]


@pytest.mark.parametrize(
    "staying",
    [
        {"tolerations": (Toleration(operator="Exists"),), "owner_kind": "DaemonSet"},
        {"owner_kind": "Node"},
    ],
)
def test_volumes_of_pods_that_are_not_evicted_are_not_waited_for(staying: dict[str, Any]) -> None:
    stays = pod("stays", node=ID, claims=("data",), **staying)
    bound = PersistentVolume(meta("pv-1"), claim="default/data")
    (found,) = steps(world(stays, attachments=(attachment("pv-1"),), volumes=(bound,)))
    assert isinstance(found, a.TerminateMachine)
    assert steps(world(stays, attachments=(attachment("pv-1"), attachment("pv-2")), volumes=(bound,))) == []


def test_node_is_not_deleted_while_its_instance_is_shutting_down() -> None:
    assert steps(world(instances=(machine(state="shutting-down"),))) == []


def lost(*pods: Pod, state: str = "terminated", **fields: Any) -> Snapshot:
    """Instance gone, Node still there."""
    return world(*pods, instances=(machine(state=state),), **fields)


def test_pods_and_volumes_of_an_instance_that_is_gone_are_cleared_by_the_out_of_service_taint() -> None:
    stranded, volume = pod("db", node=ID, claims=("data",)), attachment("pv-1")
    for found in (lost(stranded, attachments=(volume,)), lost(stranded), lost(attachments=(volume,))):
        (mark,) = steps(found)
        assert isinstance(mark, a.BeginTermination)
        assert mark.reason.code == "InstanceGone"
    tainted = marked(taints=(Taint(names.DISRUPTED_TAINT, "NoSchedule"), OUT_OF_SERVICE))
    assert steps(lost(stranded, attachments=(volume,), nodes=(tainted,))) == []
    assert [type(x) for x in steps(lost(stranded, nodes=(tainted,)))] == [a.DeleteNode]


def test_volumes_of_tolerating_pods_do_not_block_deleting_a_terminated_instances_node() -> None:
    stays = pod("stays", node=ID, claims=("data",), tolerations=(Toleration(operator="Exists"),))
    bound = PersistentVolume(meta("pv-1"), claim="default/data")
    assert [type(x) for x in steps(lost(stays, attachments=(attachment("pv-1"),), volumes=(bound,)))] == [a.DeleteNode]


def test_shutting_down_instance_gets_the_out_of_service_taint_only_once_unreachable() -> None:
    """The taint lets volumes be detached that are still mounted."""
    found = {"attachments": (attachment("pv-1"),), "state": "shutting-down"}
    for ready in ("True", "False"):
        assert steps(lost(pod("db", node=ID), nodes=(marked(ready=ready),), **found)) == []
    assert [type(x) for x in steps(lost(nodes=(marked(ready="Unknown"),), **found))] == [a.BeginTermination]


def test_on_a_stopped_instance_there_is_nothing_to_drain() -> None:
    assert [type(x) for x in steps(lost(pod("held", node=ID), state="stopped"))] == [a.TerminateMachine]


def test_nodeclaim_conditions_show_termination_progress_and_are_written_once() -> None:
    volume = attachment("pv-1")
    ending = {"instances": (machine(state="shutting-down"),)}
    draining, waiting = {"Drained": ("Unknown", "Draining")}, ("Unknown", "AwaitingVolumeDetachment")
    ended = {"Drained": ("True", "Drained"), "InstanceTerminating": ("True", "InstanceTerminating")}
    assert said(world(pod("x", node=ID))) == draining
    assert said(world(attachments=(volume,))) == {"Drained": ("True", "Drained"), "VolumesDetached": waiting}
    assert said(world(**ending)) == ended | {"VolumesDetached": ("True", "VolumesDetached")}
    late = after(60, claims=(until(60),), attachments=(volume,), **ending)
    assert said(late) == ended | {"VolumesDetached": ("False", "TerminationGracePeriodElapsed")}
    again = leaving(conditions=(Condition("Drained", "Unknown", "Draining"),))
    assert said(world(pod("x", node=ID), claims=(again,))) == {}
    again = leaving(conditions=conditions(*ended, "VolumesDetached"))
    assert said(world(claims=(again,), **ending)) == {}


def test_no_status_write_delays_the_termination_of_a_drained_instance() -> None:
    """One that cannot be written would keep it, and it is paid for."""
    assert said(world()) == {}


def budget(**fields: Any) -> PodDisruptionBudget:
    return PodDisruptionBudget(meta("web", namespace="default"), (), **fields)


def test_pdb_with_a_controller_error_reports_the_error_instead_of_missing_replicas() -> None:
    failed = budget(max_unavailable=PodCount(1), failure="jobs.batch does not implement the scale subresource")
    sentence = told(after(60, pod("web-1", node=ID, ready=True), pdbs=(failed,)))
    assert failed.failure in sentence
    assert "more replicas" not in sentence


def test_notice_names_the_pdb_that_blocks_a_drain_and_until_when() -> None:
    held = pod("web-1", node=ID, ready=True, termination_grace_seconds=30)
    full = budget(min_available=PodCount(1))
    assert told(world(held, pdbs=(full,))) == "", "an evicted pod that starts elsewhere makes room"
    assert told(after(60, held, pdbs=(full,))) == (
        f"node {ID} cannot be removed yet: "
        "PodDisruptionBudget default/web (minAvailable 1, 1 Ready) prevents the eviction of pod "
        "default/web-1; the eviction can proceed when more replicas are Ready; to delete the pod now: "
        "`kubectl delete pod -n default web-1` (this destroys the data in the pod's memory and emptyDirs)"
    )
    assert [[n.warning for n in decide(after(s, held, pdbs=(full,))).notices] for s in (599, 600)] == [[False], [True]]
    never = budget(max_unavailable=PodCount(0), blocks=True)
    found = told(world(held, pdbs=(never,), claims=(until(600),)))
    assert "maxUnavailable 0, 1 Ready" in found
    assert "this budget never allows an eviction" in found
    assert found.endswith(
        "at 2026-11-25 12:09:30 UTC, Joinery starts deleting the pods that are still there, "
        "regardless of PodDisruptionBudgets"
    )


def test_notice_names_a_pod_that_is_slow_to_terminate() -> None:
    about = meta("slow", namespace="default", deleted_at=NOW + timedelta(hours=1), deletion_grace_seconds=3600)
    slow = pod("slow", node=ID, meta=about)
    assert told(world(slow)) == ""
    assert "pod default/slow is shutting down, and its grace period ends at 2026-11-25 13:00:00" in told(
        after(60, slow)
    )
    assert not any(notice.warning for notice in decide(after(3000, slow)).notices)


def test_notice_names_volumes_that_remain_attached() -> None:
    waits = leaving(conditions=(Condition("VolumesDetached", "Unknown", "AwaitingVolumeDetachment", "", NOW),))
    about = {"claims": (waits,), "attachments": (attachment("pv-1"), attachment("pv-2"))}
    assert told(world(**about)) == ""
    assert decide(world(**about)).next_at == NOW + timedelta(minutes=1)
    assert told(after(60, **about)).startswith(f"2 volumes are still attached to node {ID}, such as pv-1")
    gone = after(60, instances=(machine(state="terminated"),), nodes=(marked(taints=(OUT_OF_SERVICE,)),), **about)
    assert told(gone).startswith(f"its instance is gone, but 2 volumes are still attached to node {ID}, such as pv-1")


def test_after_instance_termination_the_node_is_deleted_and_then_the_finalizer_removed() -> None:
    gone = machine(state="terminated")
    assert [type(x) for x in steps(world(instances=(gone,)))] == [a.DeleteNode]
    assert [type(x) for x in steps(world(instances=(gone,), nodes=()))] == [a.RemoveFinalizer]


def test_finalizer_of_a_never_launched_nodeclaim_is_removed_at_once() -> None:
    never = claim(meta=msgspec.structs.replace(claim().meta, deleted_at=NOW))
    (found,) = steps(snapshot(claims=(never,)))
    assert isinstance(found, a.RemoveFinalizer)


def test_nodeclaim_without_a_launch_response_waits_for_two_polls_without_an_instance() -> None:
    about = msgspec.structs.replace(claim().meta, deleted_at=NOW)
    intent = '{"attempt":1,"template_id":"lt","template_version":"1","capacity_type":"on-demand","overrides":[]}'
    sent = claim(meta=msgspec.structs.replace(about, annotations={names.LAUNCH_INTENT: intent}))
    found = snapshot(claims=(sent,))
    looks = 0
    while not steps(found):
        looks += 1
        assert looks < 5
        memory = decide(found).in_process_state
        at = found.instances_listed_at + timedelta(seconds=5) if found.instances_listed_at else NOW
        found = msgspec.structs.replace(found, in_process_state=memory, instances_listed_at=at)
    assert looks == 2
    (last,) = steps(found)
    assert isinstance(last, a.RemoveFinalizer)


def test_finalizer_is_removed_at_once_if_ec2_rejected_the_launch() -> None:
    about = msgspec.structs.replace(claim().meta, deleted_at=NOW)
    intent = '{"attempt":1,"template_id":"lt","template_version":"1","capacity_type":"on-demand","overrides":[]}'
    sent = claim(meta=msgspec.structs.replace(about, annotations={names.LAUNCH_INTENT: intent}))
    answer = LastLaunchError(1, "InsufficientInstanceCapacity", "none", True, NOW)
    (found,) = steps(snapshot(claims=(sent,), in_process_state=InProcessState(launch_errors={sent.uid: answer})))
    assert isinstance(found, a.RemoveFinalizer)


def test_control_plane_node_is_never_drained_even_if_it_matches_a_nodeclaim() -> None:
    stolen = marked(meta=meta(ID, labels={names.CONTROL_PLANE: ""}))
    found = steps(world(pod("x", node=ID), nodes=(stolen,)))
    assert not any(isinstance(x, a.EvictPod | a.DeleteNode | a.BeginTermination) for x in found)


def test_an_instance_without_our_tags_is_never_terminated() -> None:
    foreign = machine(tags={names.TAG_CLUSTER: "team", names.TAG_ROLE: "base"})
    found = steps(world(instances=(foreign,)))
    assert not any(isinstance(x, a.TerminateMachine) for x in found)
