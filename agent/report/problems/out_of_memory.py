"""Reports nodes that have run out of memory, with the workloads to blame and the requests or limits to set.

When a node runs out of memory, the kubelet evicts a pod or the kernel OOM-kills one. This *victim* is not always the
pod that has grown, and Kubernetes does not say what to change. So this module builds one message for the cluster:

1. what happened last, and on which node;
2. for the workloads that exceed their requests most: the request to set or, for a memory leak, what the leak costs;
3. what Joinery does about it.

Workloads are identified by their ``workload_key``, which begins with their kind: ``DaemonSet kube-system/agent``.

``out_of_memory_pods``, in the in-process state, has the workloads for which Joinery reserves capacity elsewhere, each
with (when its pod was last seen on the full node, that pod). The plan has that state as of the end of this cycle, so
it replaces the snapshot's wherever ``core`` is asked.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent.core.draining.crowded_out.detection import replaces_failed_pod, why_not_movable
from agent.core.draining.memory_leaks import find_leaks
from agent.core.forecast.low_memory_requests import LowRequest, find_low_requests
from agent.core.memory_usage.leaks import find_fixed_leaks
from agent.core.memory_usage.safety_margin import MIB, recommend_request_mib
from agent.core.memory_usage.workload_peaks import pods_by_workload
from agent.core.scheduling.offerings import price_of
from agent.core.state.cluster import ClusterState
from agent.core.state.kubelet_evictions import EVICTION_SERIES_WINDOW, OOM_KILLED, is_for_memory
from agent.core.state.pod_owners import workload_key
from agent.model.inputs.memory_usage import KubeletEviction
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod
from agent.model.names import ClaimName, NodeName
from agent.model.plan import Plan
from agent.model.reasons import pluralize
from agent.report.formatting.money_and_units import format_clock_time, usd
from agent.report.problems.node_problem_parts import build_node_problem, format_node_and_others
from agent.report.status_document import HOURS_PER_MONTH, Problem

MAX_WORKLOADS_IN_MESSAGE: Final = 3


class _PodMemory(NamedTuple):
    """The memory use, request and limit of one pod of a workload. A request or limit of 0 means that it has none."""

    workload: str
    used_bytes: int
    requested_bytes: int
    limit_bytes: int
    is_exact: bool = True
    """False if ``used_bytes`` is only the last reading before an OOM kill, so that the pod may have used more."""

    @property
    def excess_bytes(self) -> int:
        return self.used_bytes - self.requested_bytes


def find_out_of_memory_problems(cluster: ClusterState, plan: Plan) -> Iterator[Problem]:
    """Yield one problem if a node has run out of memory within the last hour (``EVICTION_SERIES_WINDOW``)."""
    snapshot = cluster.snapshot
    victims = _unresolved_victims(snapshot, plan)
    if victims and snapshot.now - victims[-1].at >= EVICTION_SERIES_WINDOW:
        # The problem lasts beyond the hour while Joinery reserves capacity for a victim, because
        # that costs money which a correct request would save.
        victims = [victim for victim in victims if victim.workload_key in plan.in_process_state.out_of_memory_pods]
    if not victims:
        return
    latest = victims[-1]

    updated_snapshot = replace(snapshot, in_process_state=plan.in_process_state)
    culprits = _workloads_above_request(cluster, victims)
    leaking_workloads = find_leaks(updated_snapshot)
    recommendations = {str(low.workload): low for low in find_low_requests(updated_snapshot)} if culprits else {}

    parts = [_describe_victims(snapshot, victims)]
    prices_by_leak: dict[str, dict[ClaimName, float]] = {}
    for culprit in culprits[:MAX_WORKLOADS_IN_MESSAGE]:
        if culprit.workload in leaking_workloads:
            prices = _prices_of_nodes_for_leak(cluster, plan, culprit.workload)
            prices_by_leak[culprit.workload] = prices
            parts.append(_leak_advice(culprit, prices))
        else:
            parts.append(_request_advice(culprit, recommendations.get(culprit.workload)))
    parts += _describe_response(snapshot, plan, latest)
    if culprits or snapshot.used_memory:
        parts.append("to see all workloads that use more than they request: `joinery workloads`")
    else:
        parts.append(
            f"set or raise the memory request of {latest.workload_key or latest.pod}; Joinery has no measurement from "
            "which to suggest a value; to see what pods use now: `joinery workloads`"
        )

    node_names = {victim.node for victim in victims}
    title = f"memory ran out on {format_node_and_others(latest.node, len(node_names) - 1)}"
    if prices_by_leak:
        worst_leak = next(iter(prices_by_leak))  # it was filled in the order of ``culprits``, the worst first
        title += f", probably from a leak in {worst_leak}"

    # Merged by NodeClaim, so that a node with two leaks counts once.
    price_by_claim: dict[ClaimName, float] = {}
    for prices in prices_by_leak.values():
        price_by_claim |= prices
    problem = build_node_problem(cluster, latest.node, title, "; ".join(parts), topic="memory")
    yield replace(problem, wasted_per_hour=sum(price_by_claim.values()))


def _describe_victims(snapshot: Snapshot, victims: Sequence[KubeletEviction]) -> str:
    latest = victims[-1]
    event = "the kernel OOM-killed a container of" if latest.message == OOM_KILLED else "the kubelet evicted"
    text = f"{event} pod {latest.pod} at {format_clock_time(latest.at, snapshot.now)} UTC"
    if len(victims) > 1:
        text += f" ({len(victims)} pods affected since {format_clock_time(victims[0].at, snapshot.now)} UTC)"
    return text


def _unresolved_victims(snapshot: Snapshot, plan: Plan) -> list[KubeletEviction]:
    """Return the recent victims, oldest first, without those whose cause a deploy has fixed."""
    # The latest victim may be an hour old, and the message also counts those of the hour before.
    cutoff = snapshot.now - 2 * EVICTION_SERIES_WINDOW
    victims = [
        victim
        for victim in _all_victims(plan)
        if victim.at > cutoff or victim.workload_key in plan.in_process_state.out_of_memory_pods
    ]
    workloads = pods_by_workload(snapshot) if victims else {}
    resolved_leaks = find_fixed_leaks(replace(snapshot, in_process_state=plan.in_process_state), workloads)
    return [
        victim
        for victim in victims
        if victim.workload_key not in resolved_leaks
        and not _has_corrected_resources(victim, workloads.get(victim.workload_key, ()))
    ]


def _has_corrected_resources(victim: KubeletEviction, current_pods: Sequence[Pod]) -> bool:
    """Return whether the pods that the victim's workload has now got a request or limit that prevents a repeat."""
    if not current_pods:
        return False
    request_bytes = max(pod.requested_bytes for pod in current_pods)
    if request_bytes > victim.requested_bytes and request_bytes >= victim.used_bytes:
        return True
    # With a limit below what the victim used, the pod is killed before it can exhaust the node again.
    has_new_limit = not victim.limit_bytes and all(pod.limit_bytes for pod in current_pods)
    return has_new_limit and current_pods[0].limit_bytes < victim.used_bytes


def _all_victims(plan: Plan) -> list[KubeletEviction]:
    """Return all recorded evictions and OOM kills that were due to a node's memory, oldest first."""
    victims = filter(is_for_memory, plan.in_process_state.kubelet_evictions.values())
    return sorted(victims, key=lambda victim: (victim.at, victim.pod))


def _workloads_above_request(cluster: ClusterState, victims: Sequence[KubeletEviction]) -> list[_PodMemory]:
    """Return the worst pod of each workload to blame, beginning with the one that exceeds its request most."""
    snapshot = cluster.snapshot
    suspects: list[_PodMemory] = []
    for victim in victims:
        is_exact = victim.message != OOM_KILLED or victim.is_repeated
        suspects.append(
            _PodMemory(victim.workload_key, victim.used_bytes, victim.requested_bytes, victim.limit_bytes, is_exact)
        )

    # The kernel prefers to kill pods without a request, whichever pod has grown. So the other pods on the latest
    # victim's node are suspects too, if they exceed their requests by more than that victim did.
    latest_excess_bytes = suspects[-1].excess_bytes  # ``victims`` is oldest first, and must not be empty
    for pod in cluster.pods_by_node.get(NodeName(victims[-1].node), ()):
        used_bytes = snapshot.used_memory.get(pod.key, 0)
        if used_bytes - pod.requested_bytes > latest_excess_bytes:
            suspects.append(_PodMemory(workload_key(snapshot, pod), used_bytes, pod.requested_bytes, pod.limit_bytes))

    worst_by_workload: dict[str, _PodMemory] = {}
    for suspect in sorted(suspects, key=lambda suspect: (-suspect.excess_bytes, suspect.workload)):
        if suspect.excess_bytes > 0:
            worst_by_workload.setdefault(suspect.workload, suspect)
    return list(worst_by_workload.values())


def _request_advice(culprit: _PodMemory, recommendation: LowRequest | None) -> str:
    """Return advice on the memory request, or for a DaemonSet the limit, that the workload should get.

    ``recommendation`` is what `joinery workloads` advises for the workload, if anything. The message gives the same
    request, unless the pod has used more than that.
    """
    used_mib = culprit.used_bytes // MIB
    advised_mib = recommend_request_mib(culprit.used_bytes, culprit.limit_bytes)
    request = f"{culprit.requested_bytes // MIB}Mi" if culprit.requested_bytes else "none"
    if recommendation is not None and recommendation.advised_mib >= used_mib:
        used_mib = max(used_mib, recommendation.used_mib)
        advised_mib = recommendation.advised_mib
    elif culprit.workload.startswith("DaemonSet ") and not culprit.limit_bytes:
        return (
            f"a pod of {culprit.workload} used {used_mib}Mi and requests {request}; set a memory limit on the "
            "DaemonSet, because a higher request would reserve that memory on every node"
        )
    if not culprit.is_exact:
        remark = " or more, since usage may have grown after the last measurement"
    else:
        remark = " (usage plus headroom)" if advised_mib > used_mib else ""
    return (
        f"a pod of {culprit.workload} used {used_mib}Mi and requests {request}, so set its memory request to "
        f"{advised_mib}Mi{remark}"
    )


def _leak_advice(culprit: _PodMemory, prices: Mapping[ClaimName, float]) -> str:
    """Return a description of a memory leak, its cost and its fix. No request is advised, as none would be enough."""
    advice = (
        f"{culprit.workload} keeps using up the memory of its nodes (one pod used {culprit.used_bytes // MIB}Mi), "
        "so roll it back or set a memory limit, and also a request if it needs that much"
    )
    if not prices:
        return advice
    per_hour = sum(prices.values())
    nodes = pluralize(len(prices), "launched node")
    if not per_hour:
        cost = f"the workload now has {nodes}, at an unknown price"
    else:
        more_than = "" if all(prices.values()) else "more than "
        per_month = per_hour * HOURS_PER_MONTH
        cost = f"the workload now costs {more_than}{usd(per_hour)} an hour, or ${per_month:,.0f} a month, for {nodes}"
    return f"{advice}; {cost}"


def _prices_of_nodes_for_leak(cluster: ClusterState, plan: Plan, workload: str) -> dict[ClaimName, float]:
    """Return the dollars per hour of each launched node that a leaking workload has outgrown, is on, or will move to.

    A price that is not known is 0.
    """
    victims = [victim for victim in _all_victims(plan) if victim.workload_key == workload]
    pods = pods_by_workload(cluster.snapshot).get(workload, ())
    leaking_pods = [pod for pod in pods if not victims or replaces_failed_pod(pod, victims[-1])]
    leaking_keys = {pod.key for pod in leaking_pods}
    placements = [placement for placement in plan.placements if placement.pod in leaking_keys]

    # An outgrown node counts only if it joined after the first victim. The cluster had older nodes anyway.
    node_names: set[str | None] = {
        victim.node for victim in victims if victim.node_joined_at and victim.node_joined_at > victims[0].at
    }
    node_names.update(pod.node_name for pod in leaking_pods)
    node_names.update(placement.node for placement in placements)

    claim_names = {placement.claim for placement in placements}
    for node_name in node_names:
        if node_name and (claim := cluster.claim_of(node_name)):
            claim_names.add(claim.name)
    return {
        claim.name: price_of(cluster, claim) / 1e9  # from nano-dollars
        for claim in cluster.snapshot.claims
        if claim.name in claim_names and claim.provider_id is not None
    }


def _describe_response(snapshot: Snapshot, plan: Plan, victim: KubeletEviction) -> Iterator[str]:
    """Yield what Joinery does for a victim that has run out of memory before, or why it can do nothing."""
    if victim.workload_key in plan.in_process_state.out_of_memory_pods:
        _, pod = plan.in_process_state.out_of_memory_pods[victim.workload_key]
        if reservation := _describe_reservation(plan, pod):
            yield reservation
    elif victim.is_repeated:
        cluster = ClusterState.of(replace(snapshot, in_process_state=plan.in_process_state))
        for pod in cluster.pods_by_node.get(NodeName(victim.node), ()):
            if pod.key == victim.pod and (cause := why_not_movable(cluster, pod)):
                yield f"Joinery does not move pod {victim.pod} to another node, because {cause}"


def _describe_reservation(plan: Plan, pod: Pod) -> str:
    """Return where the plan reserves capacity for the pod, or why it cannot. Returns "" if it has not decided that."""
    for failure in plan.scheduling_failures:
        if failure.pod == pod.key and failure.reasons:
            _, reason = failure.reasons[0]  # that of the NodePool which comes closest
            return f"no node can be launched for pod {pod.key}: {reason.brief or reason.message}"
    for placement in plan.placements:
        if placement.pod == pod.key:
            target = f"node {placement.node}" if placement.node else "a new node"
            return f"Joinery reserves capacity for pod {pod.key} on {target}"
    return ""
