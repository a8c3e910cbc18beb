"""Gives each pod without a node a state and an explanation, for the page, the JSON and `joinery pending`."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime
from typing import Final

import msgspec

from agent.core.disruption.effects_on_pods import workload_name
from agent.core.lifecycle.scheduler_disagreements import scheduler_objections
from agent.core.scheduling.pod_classification import find_preemptors, is_expendable, is_pending
from agent.core.state.cluster import ClusterState
from agent.core.state.node_disruptions import why_replacement_needs_slot
from agent.model.kubernetes import Pod
from agent.model.names import NodeName, PodKey
from agent.model.plan import Placement, Plan
from agent.model.reasons import SchedulingFailure, pluralize
from agent.report import status_document as f
from agent.report.plans.plan_text import describe_launch
from agent.report.problems.detection import BRAKES

CHANGEABLE: Final = BRAKES | {"LaunchRate", "ProtectedMode", "NodePoolNotReady", "NodeClassNotReady"}
"""Refusal codes meaning that a pool has a suitable node for the pod, but cannot launch it now."""
PASSING: Final = frozenset({"LaunchRate", "BackOff"})
"""Codes of refusals that end by themselves, at a time given in their message."""
_POOL: Final = "\0"
"""A placeholder for the pool's name, used to compare the messages of several pools."""
_MISMATCH_CLAUSES: Final = {
    "": ("cannot launch a node for it now", "cannot launch a node for it now"),
    "types": ("has no type that suits it", "have no type that suits it"),
    "static": ("is static", "are static"),
    "taints": ("has a taint that it does not tolerate", "have taints that it does not tolerate"),
    "labels": ("lacks the labels that it selects", "lack the labels that it selects"),
}
"""What is said of one other pool, and of several, by ``Reason.mismatch``."""
State = tuple[str, str]
"""A pod's state in one word, and a sentence that explains it."""


class _Decided(msgspec.Struct, frozen=True):
    """The plan's decisions indexed by pod, and whether a daemon carries them out."""

    cluster: ClusterState
    placed: Mapping[PodKey, Placement]
    refused: Mapping[PodKey, SchedulingFailure]
    launches: Mapping[int, str]
    phases: Mapping[str, str]
    """The phase of each node in lower case, by NodeClaim."""
    unled: str
    objections: Mapping[PodKey, str]
    """The scheduler's last message for each pod that fits on a node but is not bound."""
    preempting: frozenset[PodKey]


def pending_pods(
    cluster: ClusterState, plan: Plan, nodes: Iterable[f.FleetNode], unled: str = ""
) -> Iterator[f.PendingPod]:
    """Yield each pod that waits for a node, with its state and an explanation.

    DaemonSet pods and mirror pods are left out. ``unled`` is a warning that no daemon is the leader, or "" if one is.
    Without a leader, pods that need a new node get the state Waiting.
    """
    decided = _Decided(
        cluster=cluster,
        placed={p.pod: p for p in plan.placements},
        refused={r.pod: r for r in plan.scheduling_failures},
        launches={launch.id: describe_launch(launch) for launch in plan.launches},
        phases={n.node_claim: n.phase.lower() for n in nodes if n.node_claim},
        unled=unled,
        objections=scheduler_objections(cluster, plan.placements),
        preempting=find_preemptors(cluster.snapshot, cluster.unbound_pods),
    )
    urgent = (notice for notice in plan.notices if notice.reason.quoted is None)
    kept = (NodeName(notice.name) for notice in urgent if notice.reason.code == "NodeKept")
    stranded = {pod.owner_uid for node in kept for pod in cluster.pods_by_node.get(node, ()) if not pod.ready} - {""}
    for pod in cluster.unbound_pods:
        if pod.is_finished or pod.is_tied_to_node or pod.meta.deleted_at is not None:
            continue
        (state, sentence), refusal = _state(decided, pod), decided.refused.get(pod.key)
        code = _main_code(refusal) if refusal is not None else ""
        reasons = refusal.reasons if refusal is not None else ()
        workload = workload_name(cluster, pod)
        yield f.PendingPod(
            name=pod.key,
            state=state,
            message=sentence,
            created_at=pod.meta.created_at,
            cpu=pod.requests.cpu_milli / 1000,
            memory=pod.requests.memory_bytes,
            code="NodeKept" if code and pod.owner_uid in stranded else code,
            workload=workload.key,
            workload_kind=workload.kind,
            reasons=tuple(f.PoolReason(pool, why.code, why.message) for pool, why in reasons),
            expendable=is_expendable(cluster.snapshot, pod),
        )


def pods_of_closed_pools(plan: Plan) -> set[PodKey]:
    """Return the pods that get no node only because their pool is closed."""
    return {refusal.pod for refusal in plan.scheduling_failures if _main_code(refusal) == f.CLOSED}


def _state(decided: _Decided, pod: Pod) -> State:
    """Return a pending pod's state (Launching, Placed, Refused or Waiting) and a sentence that explains it."""
    placement, refusal = decided.placed.get(pod.key), decided.refused.get(pod.key)
    if placement is not None and placement.node is not None:
        if words := decided.objections.get(pod.key):
            return "Placed", f'fits on node {placement.node}, but is not bound yet; the scheduler last said "{words}"'
        return "Placed", f"fits on node {placement.node}; the scheduler will put it there"
    if placement is not None:
        return _state_without_leader(decided, placement) if decided.unled else _state_with_leader(decided, placement)
    if refusal is not None and (sentence := _awaited_end(decided.cluster, pod, refusal)):
        return "Waiting", sentence
    if refusal is not None:
        return "Waiting" if _main_code(refusal) in PASSING else "Refused", refused_because(refusal)
    if is_pending(pod) and pod.key in decided.preempting:
        return "Placed", f"the scheduler is making room for it on node {pod.nominated_node} by preemption"
    if not is_pending(pod):
        return "Waiting", "it is being scheduled, or has a scheduling gate"
    return "Waiting", _why_undecided(decided)


def _awaited_end(cluster: ClusterState, pod: Pod, refusal: SchedulingFailure) -> str:
    """Return a sentence if the pod came during the drain of a node that must end before it is replaced, else ""."""
    for pool, since, sentence in cluster.once(_drains_that_go_first):
        if pod.meta.created_at is not None and pod.meta.created_at >= since and pool in dict(refusal.reasons):
            return sentence
    return ""


def _drains_that_go_first(cluster: ClusterState) -> list[tuple[str, datetime, str]]:
    """Return pool, beginning and a sentence for each drain whose node must end before it is replaced."""
    found = list[tuple[str, datetime, str]]()
    for departure, node in cluster.disruptions():
        claim = departure.claim
        if claim is None or claim.pool is None or departure.drain_started_at is None:
            continue
        if limit := why_replacement_needs_slot(claim, cluster.pool_of(claim)):
            sentence = f"{limit}, so node {node.name} has to end before its replacement is launched"
            found.append((claim.pool, departure.drain_started_at, sentence))
    return found


def _main_code(refusal: SchedulingFailure) -> str:
    """Return the code that best explains why a pod is refused, or an empty string if the refusal has no reasons.

    Prefers a code in ``CHANGEABLE``, which means that a pool has a suitable node but cannot launch it now. Otherwise
    returns Closed if such a pool is closed, or else the first code.
    """
    suitable = [reason.code for _, reason in refusal.reasons if not reason.mismatch]
    first = f.CLOSED if f.CLOSED in suitable else next((reason.code for _, reason in refusal.reasons), "")
    return next((code for code in suitable if code in CHANGEABLE), first)


def _state_with_leader(decided: _Decided, placement: Placement) -> State:
    """Return the state and explanation for a pod whose node is planned or still launching.

    Assumes that a daemon is leading, and so will carry out the plan.
    """
    if placement.launch is not None:
        return "Launching", f"gets a new node: {decided.launches[placement.launch]}"
    if refusal := decided.cluster.launch_error(placement.claim):
        return "Waiting", f"fits on {placement.claim}, which EC2 has refused to launch: {refusal}"
    return "Placed", f"fits on {placement.claim}, which is {decided.phases.get(placement.claim or '', 'launching')}"


def _state_without_leader(decided: _Decided, placement: Placement) -> State:
    if placement.launch is not None:
        return "Waiting", f"{decided.unled}; one would launch a node for it: {decided.launches[placement.launch]}"
    return "Waiting", f"{decided.unled}; one would let {placement.claim} join, on which it fits"


def _why_undecided(decided: _Decided) -> str:
    """Return a sentence on why the plan has no decision for a pending pod.

    Either no daemon leads, Joinery is paused, EC2 cannot be queried, or the daemon is waiting for more pending pods.
    """
    if decided.unled:
        return f"{decided.unled}, so nothing is bought for it"
    if decided.cluster.snapshot.configmap.paused:
        return "Joinery is paused; to continue: `joinery resume`"
    if decided.cluster.snapshot.instances is None:
        is_asked = decided.cluster.snapshot.instances_listed_at is not None
        return "nothing is bought while EC2 cannot be queried" if is_asked else "it waits for EC2's first answer"
    return "it is waiting a few seconds for other pods, so that nodes are bought for all of them together"


def refused_because(refusal: SchedulingFailure) -> str:
    """Return one sentence on why no pool can launch a node for the pod: the closest pool's reason, then the others.

    Pools with the same reason as the closest one are named with it.
    """
    if not refusal.reasons:
        return ""
    sentences = [
        why.message.replace(f"NodePool {pool}", _POOL) if pool else why.message for pool, why in refusal.reasons
    ]
    closest = []
    others = Counter[str]()
    for (pool, reason), sentence in zip(refusal.reasons, sentences, strict=True):
        if sentence == sentences[0]:
            closest.append(pool)
        else:
            others[reason.mismatch if reason.mismatch in _MISMATCH_CLAUSES else ""] += 1
    clauses = [f"{pluralize(n, 'other pool')} {_MISMATCH_CLAUSES[kind][n > 1]}" for kind, n in others.items()]
    return "; ".join(filter(None, (_with_pool_names(sentences[0], closest), ", ".join(clauses))))


def _with_pool_names(sentence: str, pools: list[str]) -> str:
    """Return the sentence with the pools' names inserted.

    The names replace the placeholder ``_POOL``. If the sentence has no placeholder, they go in front.
    """
    listed = " and ".join(part for part in (", ".join(pools[:-1]), pools[-1]) if part)
    if _POOL in sentence:
        return sentence.replace(_POOL, f"NodePool {listed}")
    return f"{listed}: {sentence}" if listed else sentence
