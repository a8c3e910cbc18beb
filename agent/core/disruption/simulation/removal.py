"""Simulates the removal of nodes: where their pods would run, what would be launched, and which nodes are stuck.

``simulate`` runs the real scheduler on the nodes' pods, in a cluster without the nodes, on top of what the plan has
already decided. A node is *stuck* if something prevents its removal, such as a pod that would be unschedulable. The
caller decides what that means: drift waits, but a spot interruption cannot.
"""

from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from agent.core.consolidation.pods_without_requests import with_assumed_memory
from agent.core.consolidation.replica_spread import with_replicas_kept_apart
from agent.core.consolidation.savings import Replacement
from agent.core.disruption.simulation.rescheduling import reschedule
from agent.core.disruption.simulation.stuck_nodes import Obstacle, can_be_postponed, find_stuck_nodes
from agent.core.disruption_blockers.blocker import DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.scheduling.input_and_result import SchedulingInput, SchedulingResult
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import policy_of
from agent.model.names import ClaimName, PodKey
from agent.model.reasons import ReasonCode, SchedulingFailure

_UNLIMITED: Final = 1 << 30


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
    """All pods of the removed nodes that get no node, including those that wait because launches are suspended.

    There can be some although no node is stuck: placeholders for spare capacity that can be launched after the removal,
    and pods that only the launch rate delays, if the nodes may be replaced in steps.
    """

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
    if can_be_postponed(reason):
        # First try with that assumed memory too, and with replicas on different nodes. These are only preferences
        # here, so both are dropped if a pod then gets no node.
        cautious_inputs = with_assumed_memory(
            replace(inputs, pods=with_replicas_kept_apart(cluster, nodes, inputs.pods))
        )
        simulation = _simulate(cluster, cautious_inputs, nodes, reason)
        if not simulation.failures and not simulation.unschedulable_pods:
            return simulation
    return _simulate(cluster, inputs, nodes, reason)


def _simulate(
    cluster: ClusterState, inputs: SchedulingInput, nodes: Sequence[Candidate], reason: ReasonCode
) -> RemovalSimulation:
    """Reschedule the pods with exactly these ``inputs``, and find the stuck nodes."""
    outcome = reschedule(cluster, inputs, nodes, reason)
    stuck = find_stuck_nodes(cluster, nodes, reason, outcome)

    launch_count = len(outcome.replacement.launches)
    uses_whole_launch_rate = launch_count > 0 and launch_count == inputs.settings.launches_per_minute
    if stuck and uses_whole_launch_rate and _may_be_replaced_in_steps(nodes, reason):
        # Waiting would not help, because no later minute allows more launches. So the rate does not count as an
        # obstacle: provisioning launches the remaining nodes, and the drain evicts each pod once it has a node.
        stuck = _stuck_without_launch_rate(cluster, inputs, nodes, reason)

    own_failures = (pod.failure for pod in outcome.unplaced_pods if pod.failure is not None)
    return RemovalSimulation(
        based_on=inputs.decided,
        replacement=outcome.replacement,
        stuck=stuck,
        failures=(*outcome.displaced, *own_failures),
        unschedulable_pods=frozenset(pod.key for pod in outcome.unplaced_pods),
    )


def _may_be_replaced_in_steps(nodes: Sequence[Candidate], reason: ReasonCode) -> bool:
    """Return whether the disruption may begin before all of its replacements are launched."""
    return len(nodes) == 1 and not nodes[0].gangs and not policy_of(reason).is_consolidation


def _stuck_without_launch_rate(
    cluster: ClusterState, inputs: SchedulingInput, nodes: Sequence[Candidate], reason: ReasonCode
) -> dict[ClaimName, Obstacle]:
    """Return the nodes that would be stuck even without the setting launchesPerMinute."""
    unlimited = replace(inputs, settings=replace(inputs.settings, launches_per_minute=_UNLIMITED))
    return find_stuck_nodes(cluster, nodes, reason, reschedule(cluster, unlimited, nodes, reason))
