"""Explains, for each NodePool, why the pods that are still waiting at the end of a scheduling run got no node."""

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from agent.core.provisioning.scheduling_run import SchedulingRun
from agent.core.provisioning.unschedulable_reasons.explainer import UnschedulableExplainer
from agent.core.provisioning.unschedulable_reasons.topology_rules import explain_topology_failure
from agent.model.kubernetes import Pod
from agent.model.reasons import Reason, SchedulingFailure


class _QuotedDetails(NamedTuple):
    """What explanations quote of a pod, and in which the otherwise identical pods of a group can differ."""

    unrequested_memory_bytes: int
    namespace_and_pvcs: tuple[str, tuple[str, ...]] | None


def explain_waiting_pods(run: SchedulingRun) -> Iterator[SchedulingFailure]:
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
        reasons_by_details: dict[_QuotedDetails, tuple[tuple[str, Reason], ...]] = {}
        for key in keys:
            pod = pod_by_key[key]
            details = _quoted_details(pod)
            if details not in reasons_by_details:
                reasons_by_details[details] = explainer.explain(group.with_example(pod), topology_reason)
            reasons = reasons_by_details[details]
            excluded_pools = run.inputs.excluded_pools.get(key)
            yield SchedulingFailure(key, _with_excluded_pools(reasons, excluded_pools) if excluded_pools else reasons)


def _quoted_details(pod: Pod) -> _QuotedDetails:
    pvcs = (pod.meta.namespace, pod.claims) if pod.extra_node_terms else None
    return _QuotedDetails(pod.unrequested_memory_bytes, pvcs)


def _with_excluded_pools(
    reasons: Iterable[tuple[str, Reason]], excluded_pools: Mapping[str, Reason]
) -> tuple[tuple[str, Reason], ...]:
    """Return the (pool, reason) pairs with the real reason for each pool that Joinery itself has ruled out for the pod.

    Joinery rules a pool out by adding a node requirement, so the scheduler sees only a label that does not match.
    """
    corrected = [(pool, excluded_pools.get(pool, reason)) for pool, reason in reasons]
    # Pools whose labels or taints do not match the pod come last, because they are not meant for it.
    return tuple(sorted(corrected, key=lambda pool_and_reason: bool(pool_and_reason[1].mismatch)))
