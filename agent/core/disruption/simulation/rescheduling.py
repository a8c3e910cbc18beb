"""Runs the scheduler on the pods of some nodes, as if those nodes were gone, and sorts out its result.

The run also includes the pods that the plan has already placed, because they compete for the same capacity. It leaves
out the pending pods that got no node.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from agent.core.consolidation.savings import Replacement
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.unmovable_pods import why_tied_to_node
from agent.core.provisioning.scheduler import schedule
from agent.core.provisioning.static_pools.replica_launches import with_final_nodeclaim
from agent.core.provisioning.static_pools.scale_up import plan_missing_replicas
from agent.core.scheduling.displaced_pods import needs_replacement_capacity
from agent.core.scheduling.input_and_result import SchedulingInput, SchedulingResult
from agent.core.state.cluster import ClusterState
from agent.model.actions import Launch
from agent.model.kubernetes import Pod
from agent.model.names import PodKey
from agent.model.reasons import Reason, ReasonCode, SchedulingFailure

_MAX_NODES_IN_MESSAGE: Final = 3
_NO_POOL: Final = ""
"""The NodePool name in a ``SchedulingFailure`` whose reason does not depend on any pool."""


class UnplacedPod(NamedTuple):
    """A pod of a removed node that gets no other node."""

    key: PodKey
    old_node: Candidate
    failure: SchedulingFailure | None
    """Why it is unschedulable. None if it only waits for a new node, because launches are suspended."""
    is_pinned: bool = False
    """Whether it can run only on its old node."""


class Rescheduling(msgspec.Struct, frozen=True):
    """The outcome of one run of the scheduler for the pods of the removed nodes."""

    replacement: Replacement
    unplaced_pods: Sequence[UnplacedPod]
    displaced: Sequence[SchedulingFailure]
    """The failures of pods from elsewhere, which the plan had already placed and which now get no node."""
    static_launches: Sequence[Launch]
    """The launches that bring static NodePools (those with ``spec.replicas``) back to their number of nodes."""
    error_by_static_pool: Mapping[str, str]
    """Why a static NodePool cannot launch a node, by its name."""


def reschedule(
    cluster: ClusterState, inputs: SchedulingInput, nodes: Sequence[Candidate], reason: ReasonCode
) -> Rescheduling:
    """Schedule the pods of the ``nodes`` elsewhere, on top of ``inputs.decided``. New launches get this ``reason``."""
    before = inputs.decided
    old_node_of = _old_node_by_pod(cluster, nodes)
    keys_to_schedule = {placement.pod for placement in before.placements} | old_node_of.keys()
    pods = tuple(pod for pod in inputs.pods if pod.key in keys_to_schedule)

    # Static pools replace their nodes whatever runs there, so those launches come first, and pods can use them.
    static_launches, static_notices = plan_missing_replicas(inputs)
    decided = replace(before, launches=(*before.launches, *static_launches))
    after = schedule(replace(inputs, pods=pods, decided=decided))

    launch_reason = Reason(reason, _launch_message([c.node.name for c in nodes]))
    return Rescheduling(
        replacement=_extract_replacement(cluster, before, after, launch_reason),
        unplaced_pods=list(_unplaced_pods(pods, old_node_of, after)),
        displaced=[failure for failure in after.failures if failure.pod not in old_node_of],
        static_launches=static_launches,
        error_by_static_pool={notice.name: notice.reason.message for notice in static_notices},
    )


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


def _unplaced_pods(
    pods: Iterable[Pod], old_node_of: Mapping[PodKey, Candidate], after: SchedulingResult
) -> Iterator[UnplacedPod]:
    """Yield the pods of the removed nodes that have got no node."""
    failure_by_pod = {failure.pod: failure for failure in after.failures}
    waiting_keys = set(after.waiting)
    for pod in pods:
        old_node = old_node_of.get(pod.key)
        is_unplaced = pod.key in failure_by_pod or pod.key in waiting_keys
        if old_node is None or not is_unplaced:
            continue
        if why_pinned := why_tied_to_node(pod, old_node.node.name):
            failure = SchedulingFailure(pod.key, ((_NO_POOL, Reason("FailedScheduling", why_pinned)),))
            yield UnplacedPod(pod.key, old_node, failure, is_pinned=True)
        elif pod.key in waiting_keys:
            yield UnplacedPod(pod.key, old_node, failure=None)
        else:
            yield UnplacedPod(pod.key, old_node, failure_by_pod[pod.key])


def _extract_replacement(
    cluster: ClusterState, before: SchedulingResult, after: SchedulingResult, launch_reason: Reason
) -> Replacement:
    """Return the launches that ``after`` adds to ``before``, and the plan's scheduling result with them."""
    # The scheduler returns the launches that were already decided first, in their order. The static pools' launches
    # are not in ``before``, so they count as new.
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
