"""Explains each pod that has no node, for the status page, the status JSON and `joinery pending`.

Kubernetes only says that such a pod is Pending. The plan knows more, so the pod gets a message and a state:

* Launching: the plan launches a new node for it.
* Placed: it fits on a node that exists or is on its way.
* Refused: no NodePool can launch a node for it.
* Waiting: nothing is decided yet, or the obstacle is temporary.

A pod for which the plan has a ``SchedulingFailure`` also gets a code, even if its state is Waiting. Such a failure has
one reason for each NodePool, and the pool that comes closest to fitting is first.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime
from typing import Final, Literal, NamedTuple

import msgspec

from agent.core.draining.workloads.workload_names import workload_name
from agent.core.lifecycle.failed_launches import launch_error_message
from agent.core.lifecycle.scheduler_disagreements.unbound_pods import scheduler_objections
from agent.core.scheduling.pod_classification import find_preemptors, is_expendable, is_pending
from agent.core.state.cluster import ClusterState
from agent.core.state.node_disruptions import why_replacement_needs_slot
from agent.core.state.removals import all_disruptions
from agent.model.kubernetes import Pod
from agent.model.names import NodeName, PodKey
from agent.model.plan import Placement, Plan
from agent.model.reasons import SchedulingFailure, pluralize
from agent.report import status_document as doc
from agent.report.plans.plan_text import describe_launch
from agent.report.problems.pods_without_node import LIMIT_CODES

POOL_UNAVAILABLE_CODES: Final = LIMIT_CODES | {"LaunchRate", "ProtectedMode", "NodePoolNotReady", "NodeClassNotReady"}
"""The codes which mean that a NodePool has a suitable node for the pod, but cannot launch it now."""
TEMPORARY_CODES: Final = frozenset({"LaunchRate", "BackOff"})
"""The codes of scheduling failures that end by themselves, at a time given in their message."""
_POOL_PLACEHOLDER: Final = "\0"
"""Replaces "NodePool <name>" in a message, so that the messages of several pools can be compared."""
_OTHER_MISMATCH: Final = ""
"""Stands for a reason that is no mismatch, or whose mismatch has no phrase of its own."""
_MISMATCH_PHRASES: Final = {
    _OTHER_MISMATCH: ("cannot launch a node for it now", "cannot launch a node for it now"),
    "types": ("has no suitable instance type", "have no suitable instance type"),
    "static": ("is static", "are static"),
    "taints": ("has a taint that it does not tolerate", "have taints that it does not tolerate"),
    "labels": ("lacks the labels that it selects", "lack the labels that it selects"),
}
"""The singular and plural of what is said about the other pools, by ``Reason.mismatch``."""


class _PodState(NamedTuple):
    name: Literal["Launching", "Placed", "Refused", "Waiting"]
    message: str


class _Decisions(msgspec.Struct, frozen=True):
    """The plan's decisions indexed by pod, and whether a daemon carries them out."""

    cluster: ClusterState
    placements: Mapping[PodKey, Placement]
    failures: Mapping[PodKey, SchedulingFailure]
    launch_descriptions: Mapping[int, str]
    """By the ID of the planned launch."""
    phase_by_claim: Mapping[str, str]
    """The phase of each NodeClaim's node, in lower case."""
    no_leader_message: str
    """Empty if a daemon is the leader."""
    scheduler_objections: Mapping[PodKey, str]
    """kube-scheduler's last message for each pod that fits on a node but is not bound."""
    preempting_pods: frozenset[PodKey]


class _DrainBeforeLaunch(NamedTuple):
    """The drain of a node whose replacement can only be launched afterward, as in a full capacity reservation."""

    pool_name: str
    started_at: datetime
    message: str


def explain_pending_pods(
    cluster: ClusterState, plan: Plan, nodes: Iterable[doc.FleetNode], no_leader_message: str = ""
) -> Iterator[doc.PendingPod]:
    """Yield each pod that waits for a node, with its state and an explanation. Leaves out DaemonSet and mirror pods.

    ``no_leader_message`` says that no daemon is the leader, or is "" if one is. Without a leader nobody carries out the
    plan, so pods that need a new node get the state Waiting.
    """
    decisions = _Decisions(
        cluster=cluster,
        placements={placement.pod: placement for placement in plan.placements},
        failures={failure.pod: failure for failure in plan.scheduling_failures},
        launch_descriptions={launch.id: describe_launch(launch) for launch in plan.launches},
        phase_by_claim={node.node_claim: node.phase.lower() for node in nodes if node.node_claim},
        no_leader_message=no_leader_message,
        scheduler_objections=scheduler_objections(cluster, plan.placements),
        preempting_pods=find_preemptors(cluster.snapshot, cluster.unbound_pods),
    )
    stranded_owner_uids = _owners_stranded_on_blocked_nodes(cluster, plan)

    for pod in cluster.unbound_pods:
        if pod.is_finished or pod.is_tied_to_node or pod.meta.deleted_at is not None:
            continue
        state = _pod_state(decisions, pod)
        failure = decisions.failures.get(pod.key)
        reasons = failure.reasons if failure is not None else ()
        code = _main_code(failure) if failure is not None else ""
        if code and pod.owner_uid in stranded_owner_uids:
            # A pod that has the code of a reported problem counts as its symptom, and is not reported again.
            code = "NodeKept"
        workload = workload_name(cluster, pod)
        yield doc.PendingPod(
            name=pod.key,
            state=state.name,
            message=state.message,
            created_at=pod.meta.created_at,
            cpu=pod.requests.cpu_milli / 1000,
            memory=pod.requests.memory_bytes,
            code=code,
            workload=workload.key,
            workload_kind=workload.kind,
            reasons=tuple(doc.PoolReason(pool_name, reason.code, reason.message) for pool_name, reason in reasons),
            expendable=is_expendable(cluster.snapshot, pod),
        )


def pods_of_closed_pools(plan: Plan) -> set[PodKey]:
    """Return the pods that get no node only because their NodePool is closed, that is, outside its opening hours."""
    return {failure.pod for failure in plan.scheduling_failures if _main_code(failure) == doc.CLOSED}


def _owners_stranded_on_blocked_nodes(cluster: ClusterState, plan: Plan) -> set[str]:
    """Return the UIDs of the controllers that have an unready pod on a node which cannot be removed."""
    owner_uids = set()
    for notice in plan.notices:
        # NodeKept says that a node cannot be removed. If the notice quotes another reason, it is only about a blocked
        # consolidation or drift, which is not urgent.
        if notice.reason.code != "NodeKept" or notice.reason.quoted is not None:
            continue
        for pod in cluster.pods_by_node.get(NodeName(notice.name), ()):
            if pod.owner_uid and not pod.ready:
                owner_uids.add(pod.owner_uid)
    return owner_uids


def _pod_state(decisions: _Decisions, pod: Pod) -> _PodState:
    placement = decisions.placements.get(pod.key)
    if placement is not None:
        if placement.node is not None:  # kube-scheduler binds the pod, so this needs no leader
            return _state_on_existing_node(decisions, pod, placement.node)
        if decisions.no_leader_message:
            return _state_without_leader(decisions, placement)
        return _state_on_new_node(decisions, placement)

    failure = decisions.failures.get(pod.key)
    if failure is not None:
        if message := _awaited_drain_message(decisions.cluster, pod, failure):
            return _PodState("Waiting", message)
        is_temporary = _main_code(failure) in TEMPORARY_CODES
        return _PodState("Waiting" if is_temporary else "Refused", describe_scheduling_failure(failure))

    if not is_pending(pod):
        return _PodState("Waiting", "it is being scheduled, or has a scheduling gate")
    if pod.key in decisions.preempting_pods:
        return _PodState(
            "Placed", (f"the scheduler is preempting other pods on node {pod.nominated_node} to make room for this pod")
        )
    return _PodState("Waiting", _why_undecided(decisions))


def _state_on_existing_node(decisions: _Decisions, pod: Pod, node_name: str) -> _PodState:
    if objection := decisions.scheduler_objections.get(pod.key):
        message = f'fits on node {node_name}, but is not bound yet; the scheduler last said "{objection}"'
    else:
        message = f"fits on node {node_name}; the scheduler will bind it"
    return _PodState("Placed", message)


def _state_on_new_node(decisions: _Decisions, placement: Placement) -> _PodState:
    """Return the state of a pod whose node is only planned, or is a NodeClaim that takes no pods yet."""
    if placement.launch is not None:
        return _PodState("Launching", f"gets a new node: {decisions.launch_descriptions[placement.launch]}")
    if error := launch_error_message(decisions.cluster, placement.claim):
        return _PodState("Waiting", f"fits on {placement.claim}, whose launch EC2 has rejected: {error}")
    phase = decisions.phase_by_claim.get(placement.claim or "", "launching")
    return _PodState("Placed", f"fits on {placement.claim}, which is {phase}")


def _state_without_leader(decisions: _Decisions, placement: Placement) -> _PodState:
    """Return the state of a pod that would get a new node if a daemon were carrying out the plan."""
    if placement.launch is not None:
        outlook = f"a leader would launch a node for it: {decisions.launch_descriptions[placement.launch]}"
    else:
        outlook = f"it fits on {placement.claim}, which cannot join the cluster until a daemon is the leader"
    return _PodState("Waiting", f"{decisions.no_leader_message}; {outlook}")


def _awaited_drain_message(cluster: ClusterState, pod: Pod, failure: SchedulingFailure) -> str:
    """Return a message if the pod was created during a drain that has to finish before its pool can launch, or ""."""
    created_at = pod.meta.created_at
    for drain in cluster.once(_drains_before_launch):
        is_created_during_drain = created_at is not None and created_at >= drain.started_at
        if is_created_during_drain and drain.pool_name in dict(failure.reasons):
            return drain.message
    return ""


def _drains_before_launch(cluster: ClusterState) -> list[_DrainBeforeLaunch]:
    drains = []
    for disruption, node in all_disruptions(cluster):
        claim = disruption.claim
        if claim is None or claim.pool is None or disruption.drain_started_at is None:
            continue
        if obstacle := why_replacement_needs_slot(claim, cluster.pool_of(claim)):
            message = f"{obstacle}, so node {node.name} must be terminated before its replacement is launched"
            drains.append(_DrainBeforeLaunch(claim.pool, disruption.drain_started_at, message))
    return drains


def _main_code(failure: SchedulingFailure) -> str:
    """Return the code that best explains why a pod is unschedulable, or "" if the failure has no reasons.

    In order of preference: a suitable pool cannot launch now, a suitable pool is closed, the closest pool's reason.
    """
    # A mismatch means that the pool is not meant for this pod, so the reasons of the other pools say more.
    codes_of_suitable_pools = [reason.code for _, reason in failure.reasons if not reason.mismatch]
    for code in codes_of_suitable_pools:
        if code in POOL_UNAVAILABLE_CODES:
            return code
    if doc.CLOSED in codes_of_suitable_pools:
        return doc.CLOSED
    if not failure.reasons:
        return ""
    _, closest_reason = failure.reasons[0]
    return closest_reason.code


def _why_undecided(decisions: _Decisions) -> str:
    """Return a message on why the plan has no decision for a pending pod."""
    snapshot = decisions.cluster.snapshot
    if decisions.no_leader_message:
        return f"{decisions.no_leader_message}, so no node is launched for it"
    if snapshot.configmap.paused:
        return "Joinery is paused; to continue: `joinery resume`"
    if snapshot.instances is None:
        has_queried_ec2 = snapshot.instances_listed_at is not None
        if has_queried_ec2:
            return "no node is launched while EC2 cannot be queried"
        return "Joinery is waiting for EC2's first response"
    return "Joinery is waiting a few seconds for more pods, to launch nodes for all of them together"


def describe_scheduling_failure(failure: SchedulingFailure) -> str:
    """Return one message on why no NodePool can launch a node for the pod, or "" if the failure has no reasons.

    The message begins with the reason of the pool that comes closest, and names all pools that share this reason. The
    other pools are only counted, as in "2 other pools lack the labels that it selects".
    """
    if not failure.reasons:
        return ""
    messages = [_without_pool_name(reason.message, pool_name) for pool_name, reason in failure.reasons]
    closest_message = messages[0]

    closest_pools = []
    pool_count_by_mismatch: Counter[str] = Counter()
    for (pool_name, reason), message in zip(failure.reasons, messages, strict=True):
        if message == closest_message:
            closest_pools.append(pool_name)
        else:
            mismatch = reason.mismatch if reason.mismatch in _MISMATCH_PHRASES else _OTHER_MISMATCH
            pool_count_by_mismatch[mismatch] += 1

    other_pools = []
    for mismatch, pool_count in pool_count_by_mismatch.items():
        singular, plural = _MISMATCH_PHRASES[mismatch]
        other_pools.append(f"{pluralize(pool_count, 'other NodePool')} {plural if pool_count > 1 else singular}")
    parts = (_with_pool_names(closest_message, closest_pools), ", ".join(other_pools))
    return "; ".join(part for part in parts if part)


def _without_pool_name(message: str, pool_name: str) -> str:
    return message.replace(f"NodePool {pool_name}", _POOL_PLACEHOLDER) if pool_name else message


def _with_pool_names(message: str, pool_names: list[str]) -> str:
    """Return the message with the pools' names in place of ``_POOL_PLACEHOLDER``, or in front if it has none."""
    parts = (", ".join(pool_names[:-1]), pool_names[-1])
    name_list = " and ".join(part for part in parts if part)  # "a, b and c"
    if _POOL_PLACEHOLDER in message:
        return message.replace(_POOL_PLACEHOLDER, f"NodePool {name_list}")
    return f"{name_list}: {message}" if name_list else message
