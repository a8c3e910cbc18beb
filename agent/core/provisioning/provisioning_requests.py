"""Turns ProvisioningRequests into pods to schedule, and keeps the room that is booked for them.

Each pod of a request is a placeholder until the real pod comes. Together they are a gang with the request's name, so
they get all of their nodes or none (``all_or_nothing_gangs``). A node that is bought for them is booked: it stays
cordoned until they come (``provisioning_request_status``). A cordon is used because every DaemonSet tolerates it, and a
node without its device plugin would never be ready.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime
from typing import Final

import msgspec
from msgspec.structs import replace

from agent.core.provisioning.gang_placement import faulty_nodes
from agent.core.provisioning.scheduler import schedule
from agent.core.scheduling.gangs import gang_name
from agent.core.scheduling.input_and_result import SchedulingInput, SchedulingResult
from agent.core.scheduling.pod_classification import is_active, pending, promised_pods
from agent.core.scheduling.taints import UNSCHEDULABLE, awaits_agent, booking_taint
from agent.core.state.cluster import ClusterState, StateNode
from agent.model import names
from agent.model.kubernetes import NodeClaim, Placeholder, Pod, Toleration
from agent.model.names import PodKey
from agent.model.plan import Snapshot
from agent.model.provisioning_requests import ATOMIC, ProvisioningRequest
from agent.model.reasons import Reason, Refusal, count

CHECKS: Final = 32
"""How many requests of the class check-capacity are tried in one decision. Each try is a scheduling run."""
NOT_FOUND: Final = "CapacityIsNotFound"
_LIKENESS: Final[tuple[Callable[[Pod], object], ...]] = (
    lambda pod: (pod.requests, tuple(sorted(pod.node_selector.items())), pod.affinity_terms),
    lambda pod: pod.requests,
    lambda _: None,
)
"""Keys by which a real pod is matched to a placeholder, strictest first. Webhooks may have changed the real pod."""


class RequestPods(msgspec.Struct, frozen=True):
    """The pods of a request that still wants room."""

    request: ProvisioningRequest
    placeholders: tuple[Pod, ...]
    """One for each pod that has not come yet."""
    pending: dict[PodKey, Pod]
    """The real pods that need a node, by the key of the placeholder that each replaces."""
    bound: int
    """How many of its real pods have a node."""

    @property
    def keys(self) -> tuple[PodKey, ...]:
        """The keys of the placeholders and real pods that need a node."""
        return tuple(pod.key for pod in (*self.placeholders, *self.pending.values()))


def active_requests(cluster: ClusterState) -> list[RequestPods]:
    """Return the requests that want room now, with their pods, oldest first."""
    now = cluster.snapshot.now
    active = [
        request
        for request in cluster.snapshot.requests
        if request.provisioning_class and request.is_accepted and not request.is_finished and request.fault is None
        if request.deadline is None or now < request.deadline
    ]
    if not active:
        return []
    real = defaultdict[str, list[Pod]](list)
    for pod in cluster.snapshot.pods:
        if pod.gang and (pod.node_name is not None or pod.meta.deleted_at is None):
            real[gang_name(pod)].append(pod)
    waiting = {pod.key for pod in pending(cluster.snapshot)} if real else set()
    promised = {key: c.name for c in cluster.snapshot.claims for key in promised_pods(c)}
    active.sort(key=lambda request: (request.meta.created_at or now, request.key))
    return [_request_pods(request, real[request.key], waiting, promised) for request in active]


def with_merged_pod_sets(snapshot: Snapshot) -> Snapshot:
    """Return the snapshot in which the pods of provisioned requests all name their request.

    Kueue can merge equal pod sets, and then only the pods of the first name it. So a request that still lacks pods
    takes those of its namespace that have come since it was provisioned, are in no gang, and are like its own. The
    request that was provisioned last chooses first, because the pods of an earlier one may never come.
    """
    provisioned = list[tuple[datetime, ProvisioningRequest]]()
    for request in snapshot.requests:
        found = request.condition("Provisioned") if request.is_true("Provisioned") else None
        if found and found.last_transition and request.provisioning_class and not request.is_finished:
            provisioned.append((found.last_transition, request))
    taken = dict[PodKey, str]()
    for since, request in sorted(provisioned, key=lambda pair: pair[0], reverse=True):
        alike = {_LIKENESS[0](pod_set.pod) for pod_set in request.pod_sets if pod_set.pod is not None}
        near = [pod for pod in snapshot.pods if pod.meta.namespace == request.meta.namespace]
        unnamed = (
            pod
            for pod in near
            if not (pod.gang or pod.is_daemon or pod.key in taken) and is_active(pod) and _LIKENESS[0](pod) in alike
            if pod.meta.created_at is not None and pod.meta.created_at >= since
        )
        lacking = max(0, request.count - sum(pod.gang == request.meta.name for pod in near))
        taken |= {pod.key: request.meta.name for pod in sorted(unnamed, key=_age)[:lacking]}
    if not taken:
        return snapshot
    return replace(snapshot, pods=tuple(replace(p, gang=taken[p.key]) if p.key in taken else p for p in snapshot.pods))


def _request_pods(
    request: ProvisioningRequest, real: Iterable[Pod], waiting: set[PodKey], promised: Mapping[PodKey, str]
) -> RequestPods:
    """Let the request's real pods replace its placeholders.

    A pod that needs a node replaces a placeholder for which a node is booked. A pod that has a place of its own
    replaces one without a booked node. A pod that kube-scheduler has not tried yet replaces none.

    Args:
        request: The request.
        real: The pods that name the request.
        waiting: The keys of all pods that need a node.
        promised: The name of the NodeClaim that was bought or opened for each pod or placeholder.
    """
    # The placeholders of one node stay together, so that its pods are complete as early as possible.
    left = sorted(_placeholders(request), key=lambda pod: (promised.get(pod.key, ""), pod.key))
    come = sorted((pod for pod in real if pod.key in waiting or pod.node_name or pod.nominated_node), key=_age)
    seeking = [pod for pod in come if pod.key in waiting and pod.key not in promised]
    settled = [pod for pod in come if pod.key not in waiting or pod.key in promised]
    replaced = _match(settled, left)
    replaced |= _match(seeking, [pod for pod in reversed(left) if pod.key not in replaced])
    return RequestPods(
        request,
        tuple(pod for pod in left if pod.key not in replaced),
        {key: pod for key, pod in replaced.items() if pod.key in waiting},
        sum(pod.node_name is not None for pod in come),
    )


def _age(pod: Pod) -> tuple[float, str]:
    return pod.meta.created_at.timestamp() if pod.meta.created_at is not None else 0.0, pod.key


def _placeholders(request: ProvisioningRequest) -> list[Pod]:
    """Return one placeholder for each pod of the request."""
    samples = (s.pod for s in request.pod_sets if s.pod is not None for _ in range(s.count))
    return [
        replace(
            pod,
            meta=replace(pod.meta, name=request.placeholder_name(number), created_at=request.meta.created_at),
            unschedulable=True,
            gang=request.meta.name,
            placeholder_for=Placeholder("ProvisioningRequest", request.key),
        )
        for number, pod in enumerate(samples)
    ]


def _match(real: Sequence[Pod], placeholders: Sequence[Pod]) -> dict[PodKey, Pod]:
    """Pair each real pod with the first free placeholder that is most like it. Return them by placeholder key."""
    matched = dict[PodKey, Pod]()
    for likeness in _LIKENESS:
        if not real:
            break
        free, rest = defaultdict[object, list[PodKey]](list), []
        for pod in reversed(placeholders):
            if pod.key not in matched:
                free[likeness(pod)].append(pod.key)
        for pod in real:
            if alike := free[likeness(pod)]:
                matched[alike.pop()] = pod
            else:
                rest.append(pod)
        real = rest
    return matched


def booked_for(claim: NodeClaim | None) -> str:
    """Return ``namespace/name`` of the request that the claim's node is booked for, or "" if it is not booked."""
    return claim.meta.annotations.get(names.BOOKED_FOR, "") if claim is not None else ""


def ready_nodes(cluster: ClusterState) -> frozenset[str]:
    """Return the names of the nodes that have finished starting, are ready and report no fault."""
    faulty = {node.name for node in faulty_nodes(cluster.snapshot)}
    return frozenset(
        pair.node.name
        for pair in cluster.state_nodes()
        if pair.node is not None and pair.node.ready == "True" and not awaits_agent(pair.node, cluster.snapshot.now)
        if pair.node.name not in faulty and (pair.claim is None or pair.claim.is_true("Initialized"))
    )


def with_bookings(cluster: ClusterState, inputs: SchedulingInput) -> SchedulingInput:
    """Return the scheduler's input, changed so that a node booked for a request takes only that request's pods.

    For planning, the node's cordon is replaced by a taint that only these pods tolerate. If the request has ended, the
    node takes any pod.
    """
    if not cluster.snapshot.requests and not any(map(booked_for, cluster.snapshot.claims)):
        return inputs
    booking = {one.request.key: one for one in active_requests(cluster) if one.request.provisioning_class == ATOMIC}
    nodes = (_booked_node(pair, booking.get(key)) if (key := booked_for(pair.claim)) else pair for pair in inputs.nodes)
    pods = (_tolerating(pod) if pod.node_name is None and gang_name(pod) in booking else pod for pod in inputs.pods)
    return replace(inputs, nodes=tuple(nodes), pods=tuple(pods))


def _tolerating(pod: Pod) -> Pod:
    taint = booking_taint(gang_name(pod))
    return replace(pod, tolerations=(*pod.tolerations, Toleration(taint.key, "Equal", taint.value, taint.effect)))


def _booked_node(pair: StateNode, booking: RequestPods | None) -> StateNode:
    """Return a copy of a booked node for planning: tainted for its request instead of cordoned.

    The copy is also marked as bought for those of the request's pods that exist by now.
    """
    node, claim = pair.node, pair.claim
    added = (booking_taint(booking.request.key),) if booking is not None else ()
    if node is not None:
        kept = (taint for taint in node.taints if taint.key != UNSCHEDULABLE.key)
        node = replace(node, unschedulable=False, taints=(*kept, *added))
    if claim is not None and booking is not None:
        keys = [booking.pending[key].key if key in booking.pending else key for key in promised_pods(claim)]
        annotations = claim.meta.annotations | {names.PODS: msgspec.json.encode(keys).decode()}
        claim = replace(claim, meta=replace(claim.meta, annotations=annotations), taints=(*claim.taints, *added))
    return StateNode(node, claim)


def place_on_ready_nodes(
    cluster: ClusterState, inputs: SchedulingInput, requests: Sequence[RequestPods]
) -> SchedulingResult:
    """Place the requests that must not depend on new nodes, before any other pod is scheduled.

    Provisioned requests come first, so that their room is not promised twice. Then each waiting request of the class
    check-capacity gets room for all of its pods, or a refusal for each.

    The result has no launches. Its ``waiting`` and ``refusals`` list the placeholders for which no node may be bought.
    """
    booked = [one for one in requests if one.request.is_true("Provisioned")]
    checks = [one for one in requests if one.request.provisioning_class != ATOMIC]
    if not (booked or checks):
        return SchedulingResult()
    ready, pods = ready_nodes(cluster), {pod.key: pod for pod in inputs.pods}
    starting = (pair for pair in inputs.nodes if ready.isdisjoint(pair.names) and not booked_for(pair.claim))
    inputs = replace(inputs, launch=False, closed=inputs.closed.union(*(pair.names for pair in starting)))

    def placed_with(before: SchedulingResult, keys: Iterable[PodKey]) -> SchedulingResult:
        asked = tuple(pods[key] for key in (*(placement.pod for placement in before.placements), *keys))
        return schedule(replace(inputs, pods=asked, decided=SchedulingResult(placements=before.placements)))

    result = placed_with(SchedulingResult(), (key for one in booked for key in one.keys))
    failed, refusals, tries = dict[object, Reason](), list[Refusal](), 0
    for one in checks:
        if one.request.is_true("Provisioned"):
            continue

        shape = (len(one.keys), msgspec.json.encode([(s.count, s.pod) for s in one.request.pod_sets]))
        if shape not in failed and tries < CHECKS:
            tries, tried = tries + 1, placed_with(result, one.keys)
            if (room := len(tried.placements) - len(result.placements)) == len(one.keys):
                result = tried
                continue
            failed[shape] = _no_room(one, room, tried.refusals)
        if shape in failed:
            refusals += [Refusal(pod.key, (("", failed[shape]),)) for pod in one.placeholders]
    decided = {placement.pod for placement in result.placements} | {refusal.pod for refusal in refusals}
    waiting = tuple(pod.key for one in checks for pod in one.placeholders if pod.key not in decided)
    # Pods that got no place here are scheduled with all others, unless they are listed as waiting or refused.
    return SchedulingResult(placements=result.placements, refusals=tuple(refusals), waiting=waiting)


def _no_room(one: RequestPods, room: int, refusals: Iterable[Refusal]) -> Reason:
    """Return why a request of the class check-capacity is not provisioned. ``room`` is how many of its pods fit."""
    own = {pod.key for pod in one.placeholders}
    obstacle = next((refusal.reasons[0][1] for refusal in refusals if refusal.pod in own), None)
    found = f"the ready nodes have room for {room} of {count(len(one.keys), 'pod')}, and this class buys no nodes"
    return Reason(NOT_FOUND, obstacle.message if obstacle is not None else found)
