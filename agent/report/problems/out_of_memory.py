"""Tells of nodes that have run out of memory, with the workloads that caused it and the requests or limits to set."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent.core.draining.memory_leaks import LEAK_FIX, describe_leak, find_leaks
from agent.core.draining.out_of_memory_pods import is_replacement_of_victim, why_not_movable
from agent.core.forecast.low_memory_requests import LowRequest, find_low_requests
from agent.core.memory_usage.workload_peaks import MIB, find_fixed_leaks, pods_by_workload, recommend_request_mib
from agent.core.scheduling.offerings import price_of
from agent.core.state.cluster import ClusterState
from agent.core.state.kubelet_evictions import EVICTION_SERIES_WINDOW, OOM_KILLED, is_for_memory
from agent.core.state.pod_owners import workload_key
from agent.model.names import ClaimName, NodeName
from agent.model.plan import KubeletEviction, Plan, Snapshot
from agent.model.reasons import pluralize
from agent.report.formatting.money_and_units import format_clock_time, usd
from agent.report.problems.pods_not_starting import and_others, node_trouble
from agent.report.status_document import HOURS_PER_MONTH, Problem

MOST_NAMED: Final = 3


class _Use(NamedTuple):
    """The bytes of memory that a pod of a workload used, requests and is limited to."""

    workload: str
    used: int
    requested: int
    limit: int
    is_exact: bool = True
    """False if ``used`` is only the last reading before a kill."""


def out_of_memory(cluster: ClusterState, plan: Plan) -> Iterator[Problem]:
    """Yield one trouble from the first eviction or kill for a node's memory, until an hour has passed without one.

    It also lasts while Joinery keeps room for the victim, since that costs money which a request would save.
    """
    snapshot = cluster.snapshot
    now, victims = snapshot.now, _victims(snapshot, plan)
    if victims and now - victims[-1].at >= EVICTION_SERIES_WINDOW:
        victims = [one for one in victims if one.workload_key in plan.in_process_state.out_of_memory_pods]
    if not victims:
        return
    last = victims[-1]
    title = f"memory ran out on {and_others(last.node, len({one.node for one in victims}) - 1)}"
    how = "the kernel killed a container of" if last.message == OOM_KILLED else "the kubelet evicted"
    clauses = [f"at {format_clock_time(last.at, now)} UTC, {how} pod {last.pod}"]
    if len(victims) > 1:
        clauses[0] += (
            f", after {pluralize(len(victims) - 1, 'other pod')} since {format_clock_time(victims[0].at, now)}"
        )
    remembering = replace(snapshot, in_process_state=plan.in_process_state)
    causes, leaking = _above_request(cluster, victims), find_leaks(remembering)
    listed = {str(one.workload): one for one in find_low_requests(remembering)} if causes else {}
    named = causes[:MOST_NAMED]
    prices = {use.workload: _prices(cluster, plan, use.workload) for use in named if use.workload in leaking}
    for use in named:
        is_leak = use.workload in prices
        clauses.append(_leak_advice(use, prices[use.workload]) if is_leak else _advice(use, listed.get(use.workload)))
    clauses += _what_joinery_does(snapshot, plan, last)
    if causes or snapshot.used_memory:
        clauses.append("to see all workloads that use more than they request: `joinery workloads`")
    else:
        clauses.append(
            f"nothing has measured what {last.workload_key or last.pod} used, so give it a memory request that "
            "covers its use; to see what pods use now: `joinery workloads`"
        )
    if prices:
        title += f", probably from a leak in {next(iter(prices))}"
    by_claim = {claim: price for of_leak in prices.values() for claim, price in of_leak.items()}
    trouble = node_trouble(cluster, last.node, title, "; ".join(clauses), "memory")
    yield replace(trouble, wasted_per_hour=sum(by_claim.values()))


def _victims(snapshot: Snapshot, plan: Plan) -> list[KubeletEviction]:
    """Return the last hours' evictions and kills for memory, the oldest first, unless a deploy has fixed the cause."""
    since, crowded = snapshot.now - 2 * EVICTION_SERIES_WINDOW, plan.in_process_state.out_of_memory_pods
    victims = [one for one in _for_memory(plan) if one.at > since or one.workload_key in crowded]
    workloads = pods_by_workload(snapshot) if victims else {}
    fixed = find_fixed_leaks(replace(snapshot, in_process_state=plan.in_process_state), workloads)
    keys = {one.workload_key for one in victims} - fixed.keys()
    requests = {key: max((pod.requested_bytes for pod in workloads.get(key, ())), default=0) for key in keys}
    limited = {key for key in keys & workloads.keys() if all(pod.limit_bytes for pod in workloads[key])}

    def is_fixed(one: KubeletEviction) -> bool:
        key = one.workload_key
        if key in fixed or requests[key] >= max(one.used_bytes, one.requested_bytes + 1):
            return True
        return key in limited and not one.limit_bytes and workloads[key][0].limit_bytes < one.used_bytes

    return [one for one in victims if not is_fixed(one)]


def _for_memory(plan: Plan) -> list[KubeletEviction]:
    return sorted(
        filter(is_for_memory, plan.in_process_state.kubelet_evictions.values()), key=lambda one: (one.at, one.pod)
    )


def _above_request(cluster: ClusterState, victims: Sequence[KubeletEviction]) -> list[_Use]:
    """Return one use for each workload to blame, the worst first.

    These are the victims above their request. The kernel prefers pods without a request, whichever has grown, so
    the last victim's neighbours count too if they exceed theirs by more.
    """
    snapshot, uses = cluster.snapshot, list[_Use]()
    for one in victims:
        is_exact = one.message != OOM_KILLED or one.is_repeated
        uses.append(_Use(one.workload_key, one.used_bytes, one.requested_bytes, one.limit_bytes, is_exact))
    excess = uses[-1].used - uses[-1].requested
    for pod in cluster.pods_by_node.get(NodeName(victims[-1].node), ()):
        used = snapshot.used_memory.get(pod.key, 0)
        if used - pod.requested_bytes > excess:
            uses.append(_Use(workload_key(snapshot, pod), used, pod.requested_bytes, pod.limit_bytes))
    worst = dict[str, _Use]()
    for use in sorted(uses, key=lambda use: (use.requested - use.used, use.workload)):
        if use.used > use.requested:
            worst.setdefault(use.workload, use)
    return list(worst.values())


def _advice(use: _Use, listed: LowRequest | None) -> str:
    """Return the clause with the request to set. That is the one of `joinery workloads`, unless the pod used more."""
    used_mib, advised_mib = use.used // MIB, recommend_request_mib(use.used, use.limit)
    request = f"{use.requested // MIB}Mi" if use.requested else "none"
    if listed is not None and listed.advised_mib >= used_mib:
        used_mib, advised_mib = max(used_mib, listed.used_mib), listed.advised_mib
    elif use.workload.startswith("DaemonSet ") and not use.limit:
        return (
            f"a pod of {use.workload} used {used_mib}Mi and requests {request}; set a memory limit, because a request "
            "of that size would take the room on every node"
        )
    or_more = "" if use.is_exact else " or more, since that was only the last reading before the kill"
    return (
        f"a pod of {use.workload} used {used_mib}Mi and requests {request}, so set its memory request to "
        f"{advised_mib}Mi{or_more}"
    )


def _leak_advice(use: _Use, prices: Mapping[ClaimName, float]) -> str:
    """Return the clauses on a leak, its cost and its remedy. They advise no request, since none would be enough."""
    hourly, nodes = sum(prices.values()), pluralize(len(prices), "bought node")
    if not prices:
        cost = "no node is bought for it now"
    elif not hourly:
        cost = f"by now it has {nodes}, at a price that is not known"
    else:
        more = "" if all(prices.values()) else "more than "
        cost = f"by now it costs {more}{usd(hourly)} an hour, or ${hourly * HOURS_PER_MONTH:,.0f} a month, for {nodes}"
    return f"{describe_leak(use.workload)}; one of its pods used {use.used // MIB}Mi; {cost}; {LEAK_FIX}"


def _prices(cluster: ClusterState, plan: Plan, workload: str) -> dict[ClaimName, float]:
    """Return the dollars an hour of each bought node that the leak has moved to or will move to; 0 if not known.

    The node on which it began counts only while it is there, because the cluster had that node anyway.
    """
    victims = [one for one in _for_memory(plan) if one.workload_key == workload]
    pods = pods_by_workload(cluster.snapshot).get(workload, ())
    growing = [pod for pod in pods if not victims or is_replacement_of_victim(pod, victims[-1])]
    keys = {pod.key for pod in growing}
    places = [one for one in plan.placements if one.pod in keys]
    outgrown = (one.node for one in victims if one.node_joined_at and one.node_joined_at > victims[0].at)
    nodes = {*outgrown, *(pod.node_name for pod in growing), *(one.node for one in places)}
    bought = {claim.name for node in nodes if node and (claim := cluster.claim_of(node))} | {x.claim for x in places}
    claims = (claim for claim in cluster.snapshot.claims if claim.name in bought)
    return {claim.name: price_of(cluster, claim) / 1e9 for claim in claims if claim.provider_id is not None}


def _what_joinery_does(snapshot: Snapshot, plan: Plan, last: KubeletEviction) -> Iterator[str]:
    """Yield a clause on the room for the last victim, if it has run out of memory before."""
    if last.workload_key in plan.in_process_state.out_of_memory_pods:
        key = plan.in_process_state.out_of_memory_pods[last.workload_key][1].key
        refusal = next((one for one in plan.scheduling_failures if one.pod == key and one.reasons), None)
        if refusal is not None:
            _, why = refusal.reasons[0]
            yield f"no node can be bought for pod {key}: {why.brief or why.message}"
        elif place := next((one for one in plan.placements if one.pod == key), None):
            yield f"Joinery keeps room for pod {key} on {f'node {place.node}' if place.node else 'a new node'}"
    elif last.is_repeated:
        cluster = ClusterState.of(replace(snapshot, in_process_state=plan.in_process_state))
        killed = (pod for pod in cluster.pods_by_node.get(NodeName(last.node), ()) if pod.key == last.pod)
        yield from (
            f"pod {last.pod} is not moved: {cause}" for pod in killed if (cause := why_not_movable(cluster, pod))
        )
