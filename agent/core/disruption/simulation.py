"""Simulates the removal of nodes: where their pods would run, what would be launched, and which nodes are stuck.

A node may only be disrupted if its pods can run elsewhere. To find out, ``simulate`` runs the real scheduler on those
pods, in a cluster without the nodes, on top of what the plan has already decided. A node is *stuck* if

* one of its pods would be unschedulable, or has no controller to recreate it,
* its pods would take the capacity that is planned for another pod,
* its static NodePool (one with ``spec.replicas``) cannot launch a replacement, or
* its drain could never finish, for example because it is a load balancer's last target.

The caller decides what a stuck node means: drift waits, but a spot interruption cannot.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from agent.core.consolidation.pods_without_requests import with_assumed_memory
from agent.core.consolidation.replica_spread import with_replicas_kept_apart
from agent.core.consolidation.savings import Replacement
from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.unmovable_pods import first_bare_pod, why_tied_to_node
from agent.core.draining.load_balancers.targets import why_last_target
from agent.core.draining.pod_destinations import CAP_CODES
from agent.core.draining.workloads.replica_roles import is_serving_replica
from agent.core.draining.workloads.service_endpoints import is_reached_via_own_node
from agent.core.provisioning.scheduler import schedule
from agent.core.provisioning.static_pools import plan_missing_replicas, with_final_nodeclaim
from agent.core.scheduling.displaced_pods import needs_replacement_capacity
from agent.core.scheduling.input_and_result import SchedulingInput, SchedulingResult
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import Urgency, policy_of
from agent.model.actions import Launch
from agent.model.kubernetes import Pod
from agent.model.names import ClaimName, PodKey
from agent.model.reasons import Reason, ReasonCode, SchedulingFailure

CAPACITY_SHORTAGE_CODES: Final[frozenset[ReasonCode]] = frozenset(
    {"InsufficientCapacity", "LimitExceeded", "ReservationsFull", "MaxNodes", "MaxPricePerHour", "LaunchRate"}
)
"""The scheduler's failure codes for a pool that suits the pod, but cannot launch another node now."""
_POOL_UNAVAILABLE_CODES: Final[frozenset[ReasonCode]] = frozenset(
    {"NodeClassNotReady", "NodePoolNotReady", "NodeOverlayNotReady", "ProtectedMode", "Closed"}
)
"""The scheduler's failure codes for a pool that launches nothing now. They do not say whether it suits the pod."""
_UNLIMITED: Final = 1 << 30
_MAX_NODES_IN_MESSAGE: Final = 3


class Obstacle(msgspec.Struct, frozen=True):
    """Why a node is stuck. The two flags give three cases.

    * ``may_be_temporary``: such as a lack of capacity. ``select_voluntary`` tries the node again in a smaller set.
    * ``is_permanent``: waiting is pointless, so ``select_forceful`` disrupts the node anyway.
    * Neither: for example, no NodePool suits a pod. The node waits.
    """

    blocker: DisruptionBlocker
    may_be_temporary: bool
    """Whether this may end once more nodes can be launched."""
    is_permanent: bool = False
    """Whether no new node would ever help: a pod can run only on this node, or nothing would recreate it."""


class RemovalSimulation(msgspec.Struct, frozen=True):
    """The simulated result of removing some nodes."""

    based_on: SchedulingResult
    """The plan's scheduling result before the removal."""
    replacement: Replacement
    """The new launches, and the plan's scheduling result with the moved pods."""
    stuck: dict[ClaimName, Obstacle] = {}
    """The nodes that cannot be removed, by NodeClaim name."""
    failures: tuple[SchedulingFailure, ...] = ()
    """Why pods would be unschedulable: those of the removed nodes, and other pods that they would displace."""
    unschedulable_pods: frozenset[PodKey] = frozenset()
    """All pods of the removed nodes that get no node, including those that wait because launches are suspended."""

    def first_blocker(self) -> DisruptionBlocker:
        """Return the blocker of the first stuck node. Call this only if a node is stuck."""
        return next(iter(self.stuck.values())).blocker


def simulate(
    cluster: ClusterState,
    inputs: SchedulingInput,
    before: SchedulingResult,
    nodes: Sequence[Candidate],
    reason: ReasonCode,
    *,
    apply_limits: bool = True,
) -> RemovalSimulation:
    """Schedule the pods of the ``nodes`` elsewhere. Return the replacement, and the nodes that cannot be removed.

    Args:
        cluster: The current state.
        inputs: The scheduler's input, without these nodes and with all pods of this plan.
        before: The plan's scheduling result so far.
        nodes: The nodes to remove.
        reason: Why they are removed.
        apply_limits: Whether the settings maxNodes, maxPricePerHour and launchesPerMinute apply.
    """
    settings = inputs.settings
    if not apply_limits:
        settings = replace(settings, max_nodes=_UNLIMITED, max_price_nano_usd=None, launches_per_minute=_UNLIMITED)
    is_consolidation = policy_of(reason).is_consolidation
    if is_consolidation:  # its replacements lower the price, so maxPricePerHour must not stand in their way
        settings = replace(settings, max_price_nano_usd=None)
    inputs = replace(inputs, decided=before, settings=settings)

    if not any(candidate.pods for candidate in nodes):
        return _simulate(cluster, inputs, nodes, reason)
    if is_consolidation:
        # Pods without a memory request get an assumed one, so that they do not all seem to fit on one small node.
        return _simulate(cluster, with_assumed_memory(inputs), nodes, reason)
    if _can_be_postponed(reason):
        # First try with that assumed memory too, and with replicas on different nodes. These are only preferences
        # here, so both are dropped if a pod then gets no node.
        cautious_inputs = with_assumed_memory(
            replace(inputs, pods=with_replicas_kept_apart(cluster, nodes, inputs.pods))
        )
        simulation = _simulate(cluster, cautious_inputs, nodes, reason)
        if not simulation.failures and not simulation.unschedulable_pods:
            return simulation
    return _simulate(cluster, inputs, nodes, reason)


def _can_be_postponed(reason: ReasonCode) -> bool:
    """Return whether the node still works and no user has ordered its removal, as with drift and expiration."""
    policy = policy_of(reason)
    return policy.urgency < Urgency.REPAIR and not policy.may_leave_pods_pending


def _simulate(
    cluster: ClusterState, inputs: SchedulingInput, nodes: Sequence[Candidate], reason: ReasonCode
) -> RemovalSimulation:
    """Run the scheduler on the pods of the ``nodes``, on top of ``inputs.decided``, and find the stuck nodes.

    A *pinned* pod can run only on its old node. A *displaced* pod is not from these nodes: the plan had already placed
    it, and now it gets no node.
    """
    before = inputs.decided
    old_node_of = _old_node_by_pod(cluster, nodes)

    # Static pools replace their nodes whatever runs there, so those launches come first, and pods can use them.
    static_launches, static_notices = plan_missing_replicas(inputs)
    decided = replace(before, launches=(*before.launches, *static_launches))
    keys_to_schedule = {placement.pod for placement in before.placements} | old_node_of.keys()
    pods = tuple(pod for pod in inputs.pods if pod.key in keys_to_schedule)
    after = schedule(replace(inputs, pods=pods, decided=decided))
    launch_reason = Reason(reason, _launch_message([c.node.name for c in nodes]))
    replacement = _extract_replacement(cluster, before, after, launch_reason)

    failures, pinned_pods = _failures_of_moved_pods(pods, old_node_of, after)
    displaced = [failure for failure in after.failures if failure.pod not in old_node_of]

    obstacles: list[tuple[Candidate, Obstacle]] = []
    for key, failure in failures.items():
        old_node = old_node_of[key]
        if key in old_node.headroom and _can_restore_headroom_later(cluster, failure, reason):
            continue
        obstacle = _stuck_by_pod(old_node, key, failure)
        obstacles.append((old_node, replace(obstacle, is_permanent=key in pinned_pods)))
    obstacles += _stuck_by_displaced_or_bare_pods(nodes, displaced)
    if _can_be_postponed(reason):
        for candidate, blocker in _endless_drains(cluster, nodes, before, replacement.launches):
            obstacles.append((candidate, Obstacle(blocker, may_be_temporary=True)))

    # Each node keeps only its first obstacle, and a forceful disruption goes ahead if that one is permanent. So the
    # permanent ones come last, where they hide no reason to wait.
    static_errors = {notice.name: notice.reason.message for notice in static_notices}
    stuck = _stuck_static_nodes(nodes, static_launches, static_errors)
    for candidate, obstacle in sorted(obstacles, key=lambda entry: entry[1].is_permanent):
        stuck.setdefault(candidate.claim.name, obstacle)

    launch_count = len(replacement.launches)
    uses_whole_launch_rate = launch_count > 0 and launch_count == inputs.settings.launches_per_minute
    if stuck and uses_whole_launch_rate and _may_be_replaced_in_steps(nodes, reason):
        # Waiting would not help, because no later minute allows more launches. So the rate does not count as an
        # obstacle: provisioning launches the remaining nodes, and the drain evicts each pod once it has a node.
        # Only ``stuck`` is taken from the second run, so the launches that are returned stay within the rate.
        settings = replace(inputs.settings, launches_per_minute=_UNLIMITED)
        stuck = _simulate(cluster, replace(inputs, settings=settings), nodes, reason).stuck

    explained_failures = [failure for failure in failures.values() if failure is not None]
    return RemovalSimulation(before, replacement, stuck, (*displaced, *explained_failures), frozenset(failures))


def _old_node_by_pod(cluster: ClusterState, nodes: Sequence[Candidate]) -> dict[PodKey, Candidate]:
    """Return the present node of each pod that needs a new one, including placeholders for spare capacity."""
    old_node_of: dict[PodKey, Candidate] = {}
    for candidate in nodes:
        for pod in candidate.pods:
            if needs_replacement_capacity(cluster, pod):
                old_node_of[pod.key] = candidate
    for candidate in nodes:
        for key in candidate.headroom:
            old_node_of[key] = candidate
    return old_node_of


def _failures_of_moved_pods(
    pods: Iterable[Pod], old_node_of: Mapping[PodKey, Candidate], after: SchedulingResult
) -> tuple[dict[PodKey, SchedulingFailure | None], set[PodKey]]:
    """Return why each pod of the removed nodes got no node, and which of these pods are pinned to their old node.

    A failure of None means that the pod was not decided, because launches are suspended for now.
    """
    scheduler_failures = {failure.pod: failure for failure in after.failures} | dict.fromkeys(after.waiting)
    failures: dict[PodKey, SchedulingFailure | None] = {}
    pinned_pods: set[PodKey] = set()
    for pod in pods:
        if pod.key not in old_node_of or pod.key not in scheduler_failures:
            continue
        if why_pinned := why_tied_to_node(pod, old_node_of[pod.key].node.name):
            pinned_pods.add(pod.key)
            no_pool = ""
            failures[pod.key] = SchedulingFailure(pod.key, ((no_pool, Reason("FailedScheduling", why_pinned)),))
        else:
            failures[pod.key] = scheduler_failures[pod.key]
    return failures, pinned_pods


def _extract_replacement(
    cluster: ClusterState, before: SchedulingResult, after: SchedulingResult, launch_reason: Reason
) -> Replacement:
    """Return the launches that ``after`` adds to ``before``, and the plan's scheduling result with them."""
    # The scheduler returns the launches that were already decided first, in their order.
    earlier_launches = after.launches[: len(before.launches)]
    new_launches: list[Launch] = []
    for launch in after.launches[len(earlier_launches) :]:
        final_launch = with_final_nodeclaim(launch, cluster.pools_by_name[launch.draft.pool])
        new_launches.append(replace(final_launch, reason=launch_reason))
    # The simulation left out the pending pods that got no node, so their failures are carried over.
    result = replace(
        after, launches=(*earlier_launches, *new_launches), failures=before.failures, waiting=before.waiting
    )
    return Replacement(result, tuple(new_launches))


def _launch_message(node_names: Sequence[str]) -> str:
    """Return the message that explains a launch which replaces these nodes."""
    if len(node_names) == 1:
        return f"replaces node {node_names[0]}"
    omitted = len(node_names) - _MAX_NODES_IN_MESSAGE
    more = f" and {omitted} more" if omitted > 0 else ""
    return f"replaces {len(node_names)} nodes: {', '.join(node_names[:_MAX_NODES_IN_MESSAGE])}{more}"


def _stuck_static_nodes(
    nodes: Iterable[Candidate], static_launches: Iterable[Launch], errors_by_pool: Mapping[str, str]
) -> dict[ClaimName, Obstacle]:
    """Return an obstacle, by NodeClaim name, for each node of a static pool that would get no replacement."""
    launches_left = Counter(launch.draft.pool for launch in static_launches)
    stuck: dict[ClaimName, Obstacle] = {}
    for candidate in nodes:
        pool = candidate.pool
        if pool.replicas is None:
            continue
        launches_left[pool.name] -= 1
        if launches_left[pool.name] < 0:
            subject = f"NodePool {pool.name}"
            error = errors_by_pool.get(pool.name, f"{subject} cannot have another node at the moment")
            blocker = DisruptionBlocker(subject, f"nothing can replace it: {error}", kind=BlockerKind.NO_REPLACEMENT)
            stuck[candidate.claim.name] = Obstacle(blocker, may_be_temporary=True)
    return stuck


def _stuck_by_pod(old_node: Candidate, pod: PodKey, failure: SchedulingFailure | None) -> Obstacle:
    """Return the obstacle for a node whose pod gets no other node. ``failure`` is None if launches are suspended."""
    if failure is None:
        message = f"its pod {pod} needs a new node first, and Joinery cannot launch nodes at the moment"
        return Obstacle(
            DisruptionBlocker(f"Pod {pod}", message, kind=BlockerKind.NO_TARGET_NODE), may_be_temporary=True
        )

    reason_by_pool = dict(failure.reasons)
    own_pool_reason = reason_by_pool.get(old_node.pool.name)
    _, first_reason = failure.reasons[0]
    shown_reason = own_pool_reason or first_reason
    message = f"its pod {pod} would have no node to run on: {shown_reason.message}"

    lacks_capacity = any(reason.code in CAPACITY_SHORTAGE_CODES for reason in reason_by_pool.values())
    # Of the unavailable pools, only the pod's own is known to suit it.
    is_own_pool_unavailable = own_pool_reason is not None and own_pool_reason.code in _POOL_UNAVAILABLE_CODES
    blocker = DisruptionBlocker(f"Pod {pod}", message, kind=BlockerKind.NO_TARGET_NODE)
    return Obstacle(blocker, may_be_temporary=lacks_capacity or is_own_pool_unavailable)


def _stuck_by_displaced_or_bare_pods(
    nodes: Sequence[Candidate], displaced: Sequence[SchedulingFailure]
) -> Iterator[tuple[Candidate, Obstacle]]:
    """Yield all nodes if their pods displace another planned pod, and otherwise those with a pod without controller."""
    for candidate in nodes:
        if displaced:
            message = f"the node's pods, if moved, would use the capacity that is reserved for pod {displaced[0].pod}"
            blocker = DisruptionBlocker(f"Pod {displaced[0].pod}", message, kind=BlockerKind.NO_TARGET_NODE)
            yield candidate, Obstacle(blocker, may_be_temporary=True)
        elif pod := first_bare_pod(candidate.pods):
            message = f"its pod {pod.key} would be lost: it has no controller to recreate it"
            blocker = DisruptionBlocker(f"Pod {pod.key}", message, kind=BlockerKind.NO_CONTROLLER)
            yield candidate, Obstacle(blocker, may_be_temporary=False, is_permanent=True)


def _endless_drains(
    cluster: ClusterState, nodes: Sequence[Candidate], before: SchedulingResult, launches: Sequence[Launch]
) -> Iterator[tuple[Candidate, DisruptionBlocker]]:
    """Yield the nodes whose drain would never finish, in spite of the new ``launches``.

    Such a drain would wait for another healthy load balancer target, or for capacity that a pending pod takes first.
    """
    node_names = {candidate.node.name for candidate in nodes}
    adds_target = any(cluster.target_groups_of(launch.draft.to_nodeclaim(cluster.snapshot.now)) for launch in launches)
    pending_pods = _pods_waiting_at_limits(cluster, before, {launch.draft.pool for launch in launches})
    for candidate in nodes:
        if not adds_target and (blocker := last_target_blocker(cluster, candidate, node_names)):
            yield candidate, blocker
            continue
        # The replacement does not exist yet, so the old node's size stands in for it.
        competitor = next((pod for pod in pending_pods if pod.requests.fits_in(candidate.node.allocatable)), None)
        if competitor is not None and any(is_serving_replica(cluster, pod) for pod in candidate.pods):
            message = (
                f"pod {competitor.key} is pending at the NodePool's limit, and would use the replacement node's "
                "capacity before this node's pods could move there"
            )
            yield candidate, DisruptionBlocker(f"Pod {competitor.key}", message, kind=BlockerKind.NO_REPLACEMENT)


def _pods_waiting_at_limits(cluster: ClusterState, scheduled: SchedulingResult, pools: Collection[str]) -> list[Pod]:
    """Return the pending pods that one of the pools would launch a node for, if it were not at its limits."""
    keys: set[PodKey] = set()
    for failure in scheduled.failures:
        if any(pool in pools and reason.code == "LimitExceeded" for pool, reason in failure.reasons):
            keys.add(failure.pod)
    # The pods of a gang (PodGroup) start only together, so they need more than a single replacement node.
    return [pod for pod in cluster.unbound_pods if pod.key in keys and not pod.gang]


def last_target_blocker(
    cluster: ClusterState, candidate: Candidate, also_removed: Collection[str]
) -> DisruptionBlocker | None:
    """Return a blocker if the node is a target group's last healthy target without the nodes ``also_removed``."""
    serves_own_pods = any(is_reached_via_own_node(cluster, pod) for pod in candidate.pods)
    message = why_last_target(cluster, candidate.node, also_removed, pods_move=serves_own_pods)
    return (
        DisruptionBlocker(f"Node {candidate.node.name}", message, kind=BlockerKind.NO_REPLACEMENT) if message else None
    )


def _may_be_replaced_in_steps(nodes: Sequence[Candidate], reason: ReasonCode) -> bool:
    """Return whether the disruption may begin before all of its replacements are launched."""
    return len(nodes) == 1 and not nodes[0].gangs and not policy_of(reason).is_consolidation


def _can_restore_headroom_later(cluster: ClusterState, failure: SchedulingFailure | None, reason: ReasonCode) -> bool:
    """Return whether the node's headroom is only blocked by a limit that the node itself counts against.

    The headroom can then be launched once the node is gone. Consolidation is optional, so it never accepts that gap.
    """
    if failure is None or policy_of(reason).is_consolidation:
        return False
    codes = {pool_reason.code for _, pool_reason in failure.reasons}
    # Another instance may take a freed slot of a capacity reservation. The setting terminateFirst accepts that risk.
    if "ReservationsFull" in codes and cluster.snapshot.settings.terminate_first:
        return True
    return not codes.isdisjoint({*CAP_CODES, "LimitExceeded"})
