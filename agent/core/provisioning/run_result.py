"""Turns a finished ``SchedulingRun`` into a ``SchedulingResult``: launches, placements and reasons for failures.

A plan may have several runs. ``inputs.decided`` is the result of the earlier ones, and the new result includes its
launches. A launch's id is its index in the result's ``launches``.

A pod is *stuck* if it was placed, but depends on another pod that got no node after all, for example through its
affinity. A stuck pod loses its placement, and is reported as a failure.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from agent.core.provisioning.bin_packing.lower_bound import price_lower_bound
from agent.core.provisioning.bin_packing.offering_index import OfferingMask, union
from agent.core.provisioning.bin_packing.problem import PodDemand
from agent.core.provisioning.launch_drafts.edits import with_pods
from agent.core.provisioning.launch_drafts.factory import LaunchFactory
from agent.core.provisioning.limit_admission import add_fallbacks, zone_requirements
from agent.core.provisioning.scheduling_run import SchedulingRun
from agent.core.provisioning.unschedulable_reasons.explainer import UnschedulableExplainer
from agent.core.provisioning.unschedulable_reasons.topology_rules import explain_topology_failure
from agent.core.scheduling.equivalent_pods import PodRules
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.scheduling.requirements import Requirements
from agent.core.verification.inter_pod_constraints import binding_order
from agent.model.actions import Launch
from agent.model.kubernetes import Pod
from agent.model.names import PodKey
from agent.model.plan import Placement
from agent.model.reasons import Reason, SchedulingFailure
from agent.model.resources import Resources


def build_result(run: SchedulingRun, known_failures: Mapping[PodKey, Reason]) -> SchedulingResult:
    """Build the result of the run. ``known_failures`` has the pods that were excluded before it started."""
    inputs = run.inputs
    placer = run.placer
    # The explanations come first, so that none of them blames a limit that only the fallbacks have used up.
    explained_failures = list(_explain_waiting_pods(run)) if inputs.may_launch else []
    for planned in run.planned_nodes:
        add_fallbacks(run.limits, planned.offerings, planned.allowed_launch)
    launches, placements, stuck_pods = _launches_and_placements(run)

    reason_by_pod = dict(known_failures)
    for key, cause in stuck_pods.items():
        reason_by_pod[key] = Reason("FailedScheduling", f"{cause}; other pods are placed first")
    # A failure has one reason for each NodePool. The name "" marks a reason that applies to all pools.
    failures = [SchedulingFailure(key, (("", reason),)) for key, reason in reason_by_pod.items()]
    failures += explained_failures

    # If launching was not allowed, the unplaced pods are not failures. A later decision will handle them.
    postponed_pods: list[PodKey] = []
    if not inputs.may_launch:
        for keys in placer.waiting.values():
            postponed_pods += keys

    return SchedulingResult(
        launches=tuple(launches),
        placements=tuple(placements),
        failures=tuple(sorted(failures, key=lambda failure: failure.pod)),
        waiting=tuple(sorted(postponed_pods)),
        price_nano_usd=sum(launch.price_nano_usd for launch in launches),
        lower_bound_nano_usd=inputs.decided.lower_bound_nano_usd + _lower_bound(run, launches),
        next_at=run.limits.next_launch_at(),
    )


def _launches_and_placements(run: SchedulingRun) -> tuple[list[Launch], Sequence[Placement], Mapping[PodKey, str]]:
    """Return the launches, the placements in an order in which kube-scheduler can bind them, and the stuck pods.

    Each stuck pod comes with the cause.
    """
    placer = run.placer
    # Which pods are stuck is known only from a complete draft, so the launches may have to be built twice.
    launches = _build_launches(run, stuck_pods=())
    placement_by_pod = {key: node.placement(key) for key, node in placer.placed.items()}
    for key, launch_id in _launch_id_by_pod(launches).items():
        placement_by_pod[key] = Placement(key, launch=launch_id)
    draft = SchedulingResult(tuple(launches), tuple([placement_by_pod[key] for key in placer.placement_order]))

    placements, stuck_pods = binding_order(run.inputs, draft)
    if not stuck_pods:
        return launches, placements, stuck_pods

    # A launch with only stuck pods is dropped, which changes the ids of the later ones.
    launches = _build_launches(run, stuck_pods)
    launch_id_by_pod = _launch_id_by_pod(launches)
    renumbered = [
        placement if placement.launch is None else Placement(placement.pod, launch=launch_id_by_pod[placement.pod])
        for placement in placements
    ]
    return launches, renumbered, stuck_pods


def _launch_id_by_pod(launches: Iterable[Launch]) -> dict[PodKey, int]:
    launch_ids: dict[PodKey, int] = {}
    for launch in launches:
        launch_ids.update(dict.fromkeys(launch.pods, launch.id))
    return launch_ids


def _build_launches(run: SchedulingRun, stuck_pods: Collection[PodKey]) -> list[Launch]:
    """Return the launches that were decided earlier, followed by those of this run, all without the stuck pods."""
    factory = LaunchFactory(run.inputs)
    groups = run.placer.groups
    launches = _earlier_launches(run, stuck_pods)
    for planned in run.planned_nodes:
        allowed_launch = planned.allowed_launch
        requirements = allowed_launch.node.requirements
        pod_keys = []
        group_requests = []
        for assignment, all_keys in planned.pods:
            keys = [key for key in all_keys if key not in stuck_pods]
            if keys:
                pod_keys += keys
                group_requests.append(groups[assignment.group_index].requests * len(keys))
                requirements = _combine_if_compatible(requirements, assignment.domain_offerings.requirements)
        if not pod_keys:
            continue

        if allowed_launch.placement_group_zone:
            requirements &= zone_requirements(run.limits, allowed_launch)
        launch_id = len(launches)
        requests = Resources.total(group_requests)
        launches.append(
            factory.build_launch(
                planned.offerings, allowed_launch.mask, launch_id, sorted(pod_keys), requests, requirements
            )
        )
    return launches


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


def _explain_waiting_pods(run: SchedulingRun) -> Iterator[SchedulingFailure]:
    """Yield a failure, with a reason for each NodePool, for every pod that is still waiting."""
    placer = run.placer
    explainer = UnschedulableExplainer(run.inputs, run.offering_indexes, run.limits)
    all_domains = run.all_domains()
    pod_by_key = {pod.key: pod for pod in run.inputs.pods} if any(placer.waiting.values()) else {}
    for group_index, keys in placer.waiting.items():
        if not keys:
            continue
        group = placer.groups[group_index]
        topology_reason = explain_topology_failure(placer, group_index, all_domains, run.selectors)
        reasons_by_details: dict[object, tuple[tuple[str, Reason], ...]] = {}
        for key in keys:
            pod = pod_by_key[key]
            details = _quoted_details(pod)
            if details not in reasons_by_details:
                reasons_by_details[details] = explainer.explain(group.with_example(pod), topology_reason)
            reasons = reasons_by_details[details]
            excluded_pools = run.inputs.excluded_pools.get(key)
            yield SchedulingFailure(key, _with_excluded_pools(reasons, excluded_pools) if excluded_pools else reasons)


def _quoted_details(pod: Pod) -> object:
    """Return a hashable value with what explanations quote of a pod, and in which the pods of a group can differ."""
    pvcs = (pod.meta.namespace, pod.claims) if pod.extra_node_terms else None
    return pod.unrequested_memory_bytes, pvcs


def _with_excluded_pools(
    reasons: Iterable[tuple[str, Reason]], excluded_pools: Mapping[str, Reason]
) -> tuple[tuple[str, Reason], ...]:
    """Return the (pool, reason) pairs with the real reason for each pool that Joinery itself has ruled out for the pod.

    Joinery rules a pool out by adding a node requirement, so the scheduler sees only a label that does not match.
    """
    corrected = [(pool, excluded_pools.get(pool, reason)) for pool, reason in reasons]
    # Pools whose labels or taints do not match the pod come last, because they are not meant for it.
    return tuple(sorted(corrected, key=lambda pool_and_reason: bool(pool_and_reason[1].mismatch)))


def _lower_bound(run: SchedulingRun, launches: Iterable[Launch]) -> int:
    """Return a lower bound on the price of nodes for the pods that got new nodes in this run, in nano-dollars per hour.

    The bound respects the pools' weights: a pod may only move to a pool of the same weight.
    """
    launched_pods = _launch_id_by_pod(launches).keys()
    all_domains = run.all_domains()
    bound = 0
    # Each index has the pools of one weight. Rules between pods are ignored, which can only lower the bound.
    for rank, offerings in enumerate(run.offering_indexes):
        pods_by_group: Counter[int] = Counter()
        for planned in run.planned_nodes:
            if planned.offerings is offerings:
                for assignment, keys in planned.pods:
                    pods_by_group[assignment.group_index] += sum(key in launched_pods for key in keys)

        demands = []
        mask_by_rules: dict[PodRules, OfferingMask] = {}
        for group_index, pod_count in sorted(pods_by_group.items()):
            if not pod_count:
                continue
            group = run.placer.groups[group_index]
            if group.rules not in mask_by_rules:
                selected = union(offerings.mask_matching(alternative) for alternative in group.alternatives)
                mask_by_rules[group.rules] = selected & all_domains.tolerated_mask(
                    rank, group.rules, group.required_level
                )
            demands.append(PodDemand(offerings.to_vector(group.requests), pod_count, mask_by_rules[group.rules]))
        bound += price_lower_bound(offerings, demands)
    return bound
