"""Finds the nodes that cannot be removed, given the simulated rescheduling of their pods. Such a node is *stuck*.

Several obstacles can apply to one node, and only the first is kept. ``_obstacles_by_precedence`` lists them in order.

*Headroom* is spare capacity that the plan reserves on a node. Placeholder pods stand for it, and are rescheduled like
the node's real pods.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from enum import Enum, auto
from typing import Final

import msgspec

from agent.core.disruption.simulation.endless_drains import find_endless_drains
from agent.core.disruption.simulation.rescheduling import Rescheduling, UnplacedPod
from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.unmovable_pods import first_bare_pod
from agent.core.draining.pod_destinations import CAP_CODES
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import Urgency, policy_of
from agent.model.names import ClaimName, PodKey
from agent.model.reasons import ReasonCode

CAPACITY_SHORTAGE_CODES: Final[frozenset[ReasonCode]] = frozenset(
    {"InsufficientCapacity", "LimitExceeded", "ReservationsFull", "MaxNodes", "MaxPricePerHour", "LaunchRate"}
)
"""The scheduler's failure codes for a pool that suits the pod, but cannot launch another node now."""
_POOL_UNAVAILABLE_CODES: Final[frozenset[ReasonCode]] = frozenset(
    {"NodeClassNotReady", "NodePoolNotReady", "NodeOverlayNotReady", "ProtectedMode", "Closed"}
)
"""The scheduler's failure codes for a pool that launches nothing now. They do not say whether it suits the pod."""


class Outlook(Enum):
    """Whether an obstacle can end."""

    TEMPORARY = auto()
    """It may end once more nodes can be launched. A voluntary disruption tries the node again with fewer others."""
    NEEDS_CHANGE = auto()
    """It lasts until something is changed, such as when no NodePool suits a pod. The node waits."""
    PERMANENT = auto()
    """No new node would ever help. Waiting is pointless, so a forceful disruption goes ahead."""


class Obstacle(msgspec.Struct, frozen=True):
    """Why a node is stuck."""

    blocker: DisruptionBlocker
    outlook: Outlook


type _Obstacles = Iterator[tuple[Candidate, Obstacle]]


def find_stuck_nodes(
    cluster: ClusterState, nodes: Sequence[Candidate], reason: ReasonCode, outcome: Rescheduling
) -> dict[ClaimName, Obstacle]:
    """Return the first obstacle of each stuck node, by NodeClaim name."""
    stuck: dict[ClaimName, Obstacle] = {}
    for candidate, obstacle in _obstacles_by_precedence(cluster, nodes, reason, outcome):
        stuck.setdefault(candidate.claim.name, obstacle)
    return stuck


def _obstacles_by_precedence(
    cluster: ClusterState, nodes: Sequence[Candidate], reason: ReasonCode, outcome: Rescheduling
) -> _Obstacles:
    yield from _static_nodes_without_replacement(nodes, outcome)
    for pod in outcome.unplaced_pods:
        if not pod.is_pinned and not _is_headroom_that_can_wait(cluster, pod, reason):
            yield pod.old_node, Obstacle(_no_target_blocker(pod), _outlook_of(pod))
    if outcome.displaced:
        yield from _nodes_displacing(nodes, outcome.displaced[0].pod)
    if can_be_postponed(reason):
        for candidate, blocker in find_endless_drains(cluster, nodes, outcome.replacement):
            yield candidate, Obstacle(blocker, Outlook.TEMPORARY)

    # The permanent obstacles come last, so that they hide no reason for a forceful disruption to wait.
    for pod in outcome.unplaced_pods:
        if pod.is_pinned:
            yield pod.old_node, Obstacle(_no_target_blocker(pod), Outlook.PERMANENT)
    yield from _nodes_with_bare_pods(nodes)


def can_be_postponed(reason: ReasonCode) -> bool:
    """Return whether the node still works and no user has ordered its removal, as with drift and expiration."""
    policy = policy_of(reason)
    return policy.urgency < Urgency.REPAIR and not policy.may_leave_pods_pending


def _static_nodes_without_replacement(nodes: Iterable[Candidate], outcome: Rescheduling) -> _Obstacles:
    """Yield the nodes of static pools (those with ``spec.replicas``) for which no launch is left."""
    launches_left = Counter(launch.draft.pool for launch in outcome.static_launches)
    for candidate in nodes:
        pool = candidate.pool
        if pool.replicas is None:
            continue
        launches_left[pool.name] -= 1
        if launches_left[pool.name] < 0:
            subject = f"NodePool {pool.name}"
            error = outcome.error_by_static_pool.get(pool.name) or (
                f"{subject} cannot launch one now, and Joinery keeps trying; if this lasts, check the NodePool's "
                "limits and Events"
            )
            message = f"it needs a replacement node first, but {error}"
            blocker = DisruptionBlocker(subject, message, kind=BlockerKind.NO_REPLACEMENT)
            yield candidate, Obstacle(blocker, Outlook.TEMPORARY)


def _is_headroom_that_can_wait(cluster: ClusterState, pod: UnplacedPod, reason: ReasonCode) -> bool:
    """Return whether the pod is headroom that some pool rejects for a limit, which the removal may free.

    The headroom can then be launched once the node is gone. Consolidation is optional, so it never accepts that gap.
    """
    if pod.key not in pod.old_node.headroom or pod.failure is None or policy_of(reason).is_consolidation:
        return False
    codes = {pool_reason.code for _, pool_reason in pod.failure.reasons}
    # Another instance may take a freed slot of a capacity reservation. The setting terminateFirst accepts that risk.
    if "ReservationsFull" in codes and cluster.snapshot.settings.terminate_first:
        return True
    return not codes.isdisjoint({*CAP_CODES, "LimitExceeded"})


def _no_target_blocker(pod: UnplacedPod) -> DisruptionBlocker:
    """Return a blocker that says why the pod gets no node, if possible with the reason of its old node's pool."""
    if pod.failure is None:
        message = (
            f"its pod {pod.key} needs a new node first, and Joinery cannot launch nodes at the moment; if this lasts, "
            "check whether Joinery is paused or cannot query EC2"
        )
    else:
        _, first_reason = pod.failure.reasons[0]
        shown_reason = dict(pod.failure.reasons).get(pod.old_node.pool.name, first_reason)
        message = f"its pod {pod.key} would have no node to run on: {shown_reason.message}"
    return DisruptionBlocker(f"Pod {pod.key}", message, kind=BlockerKind.NO_TARGET_NODE)


def _outlook_of(pod: UnplacedPod) -> Outlook:
    """Return the outlook for a pod that is not pinned to its node."""
    if pod.failure is None:
        return Outlook.TEMPORARY
    code_by_pool = {pool: reason.code for pool, reason in pod.failure.reasons}
    lacks_capacity = not CAPACITY_SHORTAGE_CODES.isdisjoint(code_by_pool.values())
    # Of the unavailable pools, only the pod's own is known to suit it.
    is_own_pool_unavailable = code_by_pool.get(pod.old_node.pool.name) in _POOL_UNAVAILABLE_CODES
    return Outlook.TEMPORARY if lacks_capacity or is_own_pool_unavailable else Outlook.NEEDS_CHANGE


def _nodes_displacing(nodes: Iterable[Candidate], displaced_pod: PodKey) -> _Obstacles:
    """Yield all the nodes, because together their pods take the capacity that was planned for another pod."""
    message = f"the node's pods, if moved, would use the capacity that is reserved for pod {displaced_pod}"
    blocker = DisruptionBlocker(f"Pod {displaced_pod}", message, kind=BlockerKind.NO_TARGET_NODE)
    for candidate in nodes:
        yield candidate, Obstacle(blocker, Outlook.TEMPORARY)


def _nodes_with_bare_pods(nodes: Iterable[Candidate]) -> _Obstacles:
    for candidate in nodes:
        if pod := first_bare_pod(candidate.pods):
            message = f"its pod {pod.key} would be lost: it has no controller to recreate it"
            blocker = DisruptionBlocker(f"Pod {pod.key}", message, kind=BlockerKind.NO_CONTROLLER)
            yield candidate, Obstacle(blocker, Outlook.PERMANENT)
