"""Handles pods that kube-scheduler does not bind although Joinery sees room for them.

The scheduler then knows something that Joinery does not, so the refused nodes no longer count as room for the pod. A
new node may help, for example if the old nodes have no disk left for a volume. So one pod of each owner gets a new
node. If the scheduler refuses that node too, no node is kept or bought for these pods. They are retried at long
intervals, because the cause may go away.
"""

import re
from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta
from typing import Final

import msgspec

from agent.core.lifecycle.launch_backoff import need_of
from agent.core.scheduling.pod_classification import is_active, is_pending, promised_pods
from agent.core.scheduling.taints import awaits_agent, is_new
from agent.core.state import backoffs
from agent.core.state.backoffs import BackoffKind, Backoffs
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Node, NodeClaim, Pod
from agent.model.names import NodeName, PodKey
from agent.model.plan import Backoff, Placed, Placement
from agent.model.reasons import Reason
from agent.model.scheduling_constraints import Requirement

PATIENCE: Final = timedelta(minutes=1)
"""How long the scheduler may take to bind a pod once there is room."""
RETRIES_WITHIN: Final = timedelta(minutes=6)
"""kube-scheduler looks at a pending pod again within this time, even if nothing has changed."""
_ABOUT_NODES: Final = re.compile(r"0/[0-9]+ nodes |no nodes available")
LONGEST_WORDS: Final = 600
"""How many characters of the scheduler's message are kept; it lists a reason for every kind of node."""


class Unbound(msgspec.Struct, frozen=True):
    """The pods that have a placement but are not bound yet."""

    waiting: dict[PodKey, Placed] = {}
    refused: Backoffs = {}
    """New back-offs for the pods that have waited too long."""
    next_at: datetime | None = None
    """The next time at which a waiting pod may count as refused."""


class Retry(msgspec.Struct, frozen=True):
    """Permission to launch one new node for a pod that kube-scheduler refused to bind to the existing nodes."""

    elsewhere: Requirement
    """A requirement that excludes the nodes on which kube-scheduler has refused the pod."""


def track_unbound_pods(cluster: ClusterState, placements: Iterable[Placement]) -> Unbound:
    """Track the pods for which the plan finds room, but which kube-scheduler has not bound yet.

    Returns the pods that are still waiting, and a backoff for each pod that the scheduler refuses. A pod counts as
    refused if the scheduler still rejects it after there has been room for ``PATIENCE``, and the DaemonSets of a new
    node have started.
    """
    now = cluster.snapshot.now
    known = cluster.snapshot.memory.placed
    sent = {p.pod: p.node or p.claim or "" for p in placements if p.launch is None}
    if not sent:
        return Unbound()
    claims = _claims_by_node(cluster)
    takes_pods = _taking_pods_since(cluster)
    # No pod of a gang is bound before all of them have a node.
    incomplete = {
        (pod.meta.namespace, pod.gang)
        for pod in cluster.unbound
        if pod.gang and is_active(pod) and sent.get(pod.key) not in takes_pods
    }
    waiting = dict[PodKey, Placed]()
    refused = dict[str, Backoff]()
    times = list[datetime]()
    for pod in cluster.unbound:
        where = sent.get(pod.key)
        if where is None or not pod.unschedulable_message or not is_pending(pod):
            continue
        takes = takes_pods.get(where)
        before = known.get(pod.key)
        if takes is None or (pod.meta.namespace, pod.gang) in incomplete:
            waiting[pod.key] = Placed(said=pod.unschedulable_message)
        elif before is None or before.since is None:
            # The wait begins. An unchanged message is no refusal, unless the scheduler wrote it knowing this node.
            said = before.said if before is not None else pod.unschedulable_message
            late = pod.meta.created_at is not None and pod.meta.created_at > takes
            seen = late or (before is None and _has_seen_all_nodes(cluster, pod, takes))
            waiting[pod.key] = Placed(now, "" if seen else said)
            times.append(now + PATIENCE)
        elif now - before.since < PATIENCE:
            waiting[pod.key] = before
            times.append(before.since + PATIENCE)
        elif pod.unschedulable_message == before.said and not _silence_is_refusal(pod, now - before.since):
            waiting[pod.key] = before
        elif _has_starting_daemons(cluster, where):
            waiting[pod.key] = before
            times.append(now + PATIENCE)
        else:
            refused[_subject(pod)] = _refusal_backoff(cluster, pod, where, claims.get(where))
    refused = _with_bought_nodes(refused, claims) if refused else {}
    return Unbound(waiting, backoffs.keyed(BackoffKind.SCHEDULER_REFUSES, refused), min(times, default=None))


def pods_to_retry(cluster: ClusterState) -> dict[PodKey, Retry]:
    """Choose pods that kube-scheduler refuses on the existing nodes, and that should be tried on one new node.

    At most one pod is chosen per workload, and none if such a try has already failed. Pods of a gang are never chosen,
    because one node is not enough to start a gang.
    """
    now = cluster.snapshot.now
    known = backoffs.of_kind(backoffs.stored(cluster.snapshot), BackoffKind.SCHEDULER_REFUSES)
    if not known:
        return {}
    refused = [(pod, known[_subject(pod)]) for pod in cluster.unbound if _subject(pod) in known]
    settled = {need_of(pod) for pod, backoff in refused if backoff.claim}
    takes_pods = _taking_pods_since(cluster)
    retried = dict[PodKey, Retry]()
    hosts = {str(node.name): node.meta.labels.get(names.HOSTNAME, node.name) for node in cluster.snapshot.nodes}
    # The oldest refusal first, so that a pod which is refused later does not get a second node for the same owner.
    for pod, backoff in sorted(refused, key=lambda entry: (entry[1].ended_at, entry[0].key)):
        if need_of(pod) not in settled and not pod.gang and is_pending(pod) and backoff.until > now:
            settled.add(need_of(pod))
            tried = sorted(hosts[name] for name, since in takes_pods.items() if since <= backoff.ended_at)
            retried[pod.key] = Retry(Requirement(names.HOSTNAME, "NotIn", tuple(tried)))
    return retried


def scheduler_objections(cluster: ClusterState, placements: Iterable[Placement]) -> dict[PodKey, str]:
    """Return kube-scheduler's last message for each pod that stays unbound although the plan finds room for it.

    A pod is included only if the node with that room has been ready for at least ``PATIENCE``.
    """
    sent = {placement.pod: placement.node for placement in placements if placement.node is not None}
    since = _taking_pods_since(cluster) if sent else {}
    settled = {node for node, time in since.items() if cluster.snapshot.now - time >= PATIENCE}
    return {
        pod.key: _last_message(pod)
        for pod in cluster.unbound
        if pod.unschedulable_message and sent.get(pod.key) in settled
    }


def _last_message(pod: Pod) -> str:
    return pod.unschedulable_message[:LONGEST_WORDS].rstrip(". ")


def _subject(pod: Pod) -> str:
    return pod.meta.uid or pod.key


def _claims_by_node(cluster: ClusterState) -> dict[str, NodeClaim]:
    return {node.name: claim for claim in cluster.snapshot.claims if (node := cluster.node_of(claim)) is not None}


def _taking_pods_since(cluster: ClusterState) -> dict[str, datetime]:
    """Return the nodes to which the scheduler can bind pods, and since when it can."""
    claims = _claims_by_node(cluster)
    now = cluster.snapshot.now
    since = ((node.name, _takes_pods_since(node, claims.get(node.name), now)) for node in cluster.snapshot.nodes)
    return {name: time for name, time in since if time is not None}


def _takes_pods_since(node: Node, claim: NodeClaim | None, now: datetime) -> datetime | None:
    """Return since when the scheduler can bind pods to the node, or None if it cannot."""
    if node.ready != "True" or awaits_agent(node, now) or (claim is not None and not claim.is_true("Initialized")):
        return None
    if claim is not None and names.BOOKED_FOR in claim.meta.annotations:
        return None
    times = (node.meta.created_at, node.ready_since, claim.changed_at("Initialized") if claim is not None else None)
    return max((time for time in times if time is not None), default=None)


def _has_starting_daemons(cluster: ClusterState, name: str) -> bool:
    """Return whether the node is new, and a DaemonSet's pod there has not been ready for ``PATIENCE``.

    It may still bring what the scheduler misses, as a CSI driver brings the label that its volumes require.
    """
    now = cluster.snapshot.now
    daemons = (pod for pod in cluster.pods_on.get(NodeName(name), ()) if pod.is_daemon and is_active(pod))
    if all(pod.ready and (pod.ready_since is None or now - pod.ready_since >= PATIENCE) for pod in daemons):
        return False
    return any(node.name == name and is_new(node, now) for node in cluster.snapshot.nodes)


def _silence_is_refusal(pod: Pod, waited: timedelta) -> bool:
    """Return whether the pod counts as refused although kube-scheduler's message about it has not changed.

    That is so after ``RETRIES_WITHIN``, by when the scheduler must have tried again. The exception is a message that
    counts nodes ("0/3 nodes ..."). A new node would have changed that message, so the scheduler is probably down.
    """
    return waited >= RETRIES_WITHIN and not _ABOUT_NODES.match(pod.unschedulable_message)


def _has_seen_all_nodes(cluster: ClusterState, pod: Pod, takes_pods_since: datetime) -> bool:
    """Return whether kube-scheduler's message about the pod already takes all current nodes into account.

    This is judged by the number of nodes in the message. After a restart, Joinery has no earlier message to compare.
    """
    is_due = cluster.snapshot.now - takes_pods_since >= RETRIES_WITHIN
    return is_due and pod.unschedulable_message.startswith(f"0/{len(cluster.snapshot.nodes)} nodes ")


def _with_bought_nodes(refused: Mapping[str, Backoff], claims: Mapping[str, NodeClaim]) -> dict[str, Backoff]:
    """Return copies of the ``refused`` backoffs with ``claim`` filled in, where a node was launched for the pod.

    Such a backoff shows that a new node did not help. A node that leaves was launched for an earlier pod of that name.
    """
    ready = (claim for claim in claims.values() if claim.is_true("Initialized") and not claim.is_leaving)
    bought = {key: claim.name for claim in ready for key in promised_pods(claim)}
    return {key: msgspec.structs.replace(b, claim=bought.get(b.pod, b.claim)) for key, b in refused.items()}


def _refusal_backoff(cluster: ClusterState, pod: Pod, where: str, claim: NodeClaim | None) -> Backoff:
    """Return a new or longer backoff for a pod that the scheduler refuses, although the node ``where`` has room."""
    kind = BackoffKind.SCHEDULER_REFUSES
    before = backoffs.last(cluster.snapshot, kind, _subject(pod))
    until = backoffs.next_end(cluster.snapshot.now, kind, before)
    pool = cluster.pool_of(claim) if claim is not None else None
    no_node = "No node" if pod.gang else "Apart from one new node on which such pods are tried, no node"
    sentence = (
        f"there is room for it on node {where}, but {pod.scheduler_name or 'kube-scheduler'} does not bind it: "
        f"{_last_message(pod)}. {no_node} is kept or bought for it "
        f"before {until:%Y-%m-%d %H:%M} UTC, or `joinery resume`"
    )
    tried = before.claim if before is not None else ""
    return backoffs.after_failure(
        cluster, kind, before, Reason(kind.code, sentence), pool=pool, pod=pod.key, claim=tried
    )
