"""Turns a finished ``SchedulingRun`` into a ``SchedulingResult``: launches, placements and reasons for failures.

A plan may have several runs. ``inputs.decided`` is the result of the earlier ones, and the new result includes its
launches. A launch's id is its index in the result's ``launches``.

A pod is *stuck* if it was placed, but depends on another pod that got no node after all, for example through its
affinity. A stuck pod loses its placement, and is reported as a failure.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from agent.core.provisioning.fallbacks.adder import zone_requirements
from agent.core.provisioning.launch_drafts.edits import with_pods
from agent.core.provisioning.launch_drafts.factory import LaunchFactory
from agent.core.provisioning.limits import AllowedLaunch
from agent.core.provisioning.scheduler_steps.price_bound import run_lower_bound
from agent.core.provisioning.scheduling_run import AssignedPods, NodeToLaunch, SchedulingRun
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.scheduling.requirements import Requirements
from agent.core.verification.inter_pod_constraints import binding_order
from agent.model.actions import Launch
from agent.model.names import PodKey
from agent.model.plan import Placement
from agent.model.reasons import Reason, SchedulingFailure
from agent.model.resources import Resources


class _Layout(NamedTuple):
    """Which nodes are launched, and where the pods go."""

    launches: list[Launch]
    placements: Sequence[Placement]
    """In an order in which kube-scheduler can bind them."""
    cause_by_stuck_pod: Mapping[PodKey, str]


def build_result(
    run: SchedulingRun, excluded_pods: Mapping[PodKey, Reason], unplaced_pods: Iterable[SchedulingFailure]
) -> SchedulingResult:
    """Build the result. The ``excluded_pods`` never entered the run, and it found no node for the ``unplaced_pods``."""
    inputs = run.inputs
    launches, placements, cause_by_stuck_pod = _final_layout(run)

    reason_by_pod = dict(excluded_pods)
    for key, cause in cause_by_stuck_pod.items():
        reason_by_pod[key] = Reason(
            "FailedScheduling", f"{cause}; Joinery places other pods first, and then tries again"
        )
    # A failure has one reason for each NodePool. The name "" marks a reason that applies to all pools.
    failures = [SchedulingFailure(key, (("", reason),)) for key, reason in reason_by_pod.items()]
    failures += unplaced_pods

    # If launching was not allowed, the unplaced pods are not failures. A later decision will handle them.
    postponed_pods: list[PodKey] = []
    if not inputs.may_launch:
        for keys in run.placer.waiting.values():
            postponed_pods += keys

    return SchedulingResult(
        launches=tuple(launches),
        placements=tuple(placements),
        failures=tuple(sorted(failures, key=lambda failure: failure.pod)),
        waiting=tuple(sorted(postponed_pods)),
        price_nano_usd=sum(launch.price_nano_usd for launch in launches),
        lower_bound_nano_usd=inputs.decided.lower_bound_nano_usd + run_lower_bound(run, _launch_id_by_pod(launches)),
        next_at=run.limits.next_launch_at(),
        is_rate_limited=run.limits.next_launch_at() is not None,
    )


def _final_layout(run: SchedulingRun) -> _Layout:
    # Which pods are stuck is known only from a complete draft, so the launches may have to be built twice.
    draft = _draft_with_all_pods(run)
    placements, cause_by_stuck_pod = binding_order(run.inputs, draft)
    if not cause_by_stuck_pod:
        return _Layout(list(draft.launches), placements, cause_by_stuck_pod)

    # A launch with only stuck pods is dropped, which changes the ids of the later ones.
    launches = _build_launches(run, stuck_pods=cause_by_stuck_pod)
    return _Layout(launches, _with_launch_ids(placements, launches), cause_by_stuck_pod)


def _draft_with_all_pods(run: SchedulingRun) -> SchedulingResult:
    launches = _build_launches(run, stuck_pods=())
    placement_by_pod = {key: node.placement(key) for key, node in run.placer.placed.items()}
    for key, launch_id in _launch_id_by_pod(launches).items():
        placement_by_pod[key] = Placement(key, launch=launch_id)
    return SchedulingResult(tuple(launches), tuple([placement_by_pod[key] for key in run.placer.placement_order]))


def _with_launch_ids(placements: Iterable[Placement], launches: Iterable[Launch]) -> list[Placement]:
    launch_id_by_pod = _launch_id_by_pod(launches)
    return [
        placement if placement.launch is None else Placement(placement.pod, launch=launch_id_by_pod[placement.pod])
        for placement in placements
    ]


def _launch_id_by_pod(launches: Iterable[Launch]) -> dict[PodKey, int]:
    launch_ids: dict[PodKey, int] = {}
    for launch in launches:
        launch_ids.update(dict.fromkeys(launch.pods, launch.id))
    return launch_ids


def _build_launches(run: SchedulingRun, stuck_pods: Collection[PodKey]) -> list[Launch]:
    """Return the launches that were decided earlier, followed by those of this run, all without the stuck pods."""
    factory = LaunchFactory(run.inputs)
    launches = _earlier_launches(run, stuck_pods)
    for planned in run.planned_nodes:
        launch = _build_launch(run, factory, planned, stuck_pods, launch_id=len(launches))
        if launch is not None:
            launches.append(launch)
    return launches


def _build_launch(
    run: SchedulingRun, factory: LaunchFactory, planned: NodeToLaunch, stuck_pods: Collection[PodKey], launch_id: int
) -> Launch | None:
    """Return the launch of a planned node, or None if all of its pods are stuck."""
    pod_groups = _without_stuck_pods(planned.pods, stuck_pods)
    if not pod_groups:
        return None
    groups = run.placer.groups
    return factory.build_launch(
        planned.offerings,
        planned.allowed_launch.mask,
        launch_id,
        pods=sorted([key for _, keys in pod_groups for key in keys]),
        requests=Resources.total([groups[each.group_index].requests * len(keys) for each, keys in pod_groups]),
        required=_label_requirements(run, planned.allowed_launch, pod_groups),
    )


def _without_stuck_pods(pod_groups: Iterable[AssignedPods], stuck_pods: Collection[PodKey]) -> list[AssignedPods]:
    remaining: list[AssignedPods] = []
    for assignment, all_keys in pod_groups:
        if keys := [key for key in all_keys if key not in stuck_pods]:
            remaining.append(AssignedPods(assignment, keys))
    return remaining


def _label_requirements(run: SchedulingRun, launch: AllowedLaunch, pod_groups: Iterable[AssignedPods]) -> Requirements:
    """Return the label requirements for the launch's NodeClaim.

    Bin packing has already enforced the pods' constraints: every offering of the launch suits every pod, and the packed
    node has their requirements on the labels that no offering fixes. This adds each pod's node selector and topology
    domain, such as its zone. No conflict is therefore expected, and skipping one loses no constraint.
    """
    packed_node = launch.node
    requirements = packed_node.requirements
    for assignment, _ in pod_groups:
        selector_and_domain = assignment.domain_offerings.requirements
        requirements = _combine_if_compatible(requirements, selector_and_domain)
    if launch.placement_group_zone:
        requirements &= zone_requirements(run.limits, launch)
    return requirements


def _earlier_launches(run: SchedulingRun, stuck_pods: Collection[PodKey]) -> list[Launch]:
    """Return the launches that were decided before this run, each with the pods that are now placed on it."""
    launches = run.inputs.decided.launches
    if not launches:
        return []
    pods_by_launch: defaultdict[int, list[PodKey]] = defaultdict(list)
    # The placer treats an earlier launch as an existing node. It is kept even without pods, so its id stays valid.
    for key, node in run.placer.placed.items():
        if node.launch is not None and key not in stuck_pods:
            pods_by_launch[node.launch].append(key)
    requests_by_pod = {pod.key: pod.requests for pod in run.inputs.pods}
    return [with_pods(launch, pods_by_launch[launch.id], requests_by_pod) for launch in launches]


def _combine_if_compatible(first: Requirements, second: Requirements) -> Requirements:
    """Return the intersection of the requirements, or only the first if they conflict."""
    if first is second or first == second:
        return first
    combined = first & second
    return first if combined.conflicting_key is not None else combined
