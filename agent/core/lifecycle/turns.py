"""Lets a pod leave a draining node only if its workload can spare it, and halts when successors do not come.

Up to seven replicas go one at a time, and more go a quarter at a time, as in a Deployment's default rollout. Turns
are given over all nodes that go. Their order is fixed, so a stale cache picks the same pods again.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from datetime import datetime, timedelta
from typing import Final

from msgspec.structs import replace

from agent.core.cluster import ClusterState
from agent.core.lifecycle.draining import Drain, Wait, patience
from agent.core.lifecycle.replicas import (
    is_broken_member,
    is_replica,
    last_change,
    replicas_of,
    why_tied_together,
    workload_of,
)
from agent.core.lifecycle.services import (
    ENDPOINTS_SPREAD_SECONDS,
    available_at,
    is_cut_off,
    target_groups_of,
)
from agent.core.scheduling.pods import budgets_of, budgets_refusing_eviction, is_active, needs_place
from agent.model.kubernetes import Pod
from agent.model.names import NodeName, PodKey
from agent.model.target_groups import group_name

AT_ONCE: Final = 4
"""One in so many replicas may be missing, and at least one."""
FIRST_REPORT: Final = timedelta(seconds=10)
"""A pod whose readiness last changed within this time of its start has never been ready."""
SCHEDULED_WITHIN: Final = timedelta(minutes=1)
"""How long kube-scheduler may take to find room that there is."""


def wait_for_successors(cluster: ClusterState, since: datetime | None = None) -> Wait | None:
    """Return a wait if a workload lacks the successor of a pod that was evicted, at any time or ``since``; else None.

    ``halted_moves`` tells when that takes too long, unless the workload has no pod left to name.
    """
    for owner in cluster.snapshot.stored.moved if cluster.snapshot.settings.hand_over_seconds else ():
        replicas = replicas_of(cluster, owner)
        is_recent = since is None or (replicas.moved is not None and since <= replicas.moved[1])
        if is_recent and replicas.lacks_successor and all(pod.restart_policy == "Always" for pod in replicas.pods):
            successor = replicas.unready_successor()
            what = (
                f"pod {successor.key} is not ready" if successor else "one is not created again (kubectl get events -A)"
            )
            overdue_at = replicas.moved[1] if replicas.moved is not None and not replicas.pods else None
            return Wait(f"the pods that have moved must serve first, and {what}", overdue_at=overdue_at)
    return None


def wait_of_unready(cluster: ClusterState, drain: Drain, pod: Pod) -> Wait | None:
    """Return a wait for a replica that has lately stopped being ready, unless it can be spared; else None.

    A probe fails for a moment under load, or while a database moves. The pod may well be the first to serve again.
    """
    since = pod.ready_since
    if pod.ready or since is None or since <= (pod.started_at or since) + FIRST_REPORT:
        return None
    if drain.departure.is_hurried or drain.goes_last(pod) or not is_replica(cluster, replace(pod, ready=True)):
        return None
    replicas = replicas_of(cluster, pod.owner_uid)
    clause = f"pod {pod.key} has stopped being ready, and may recover"
    until = since + patience(cluster)
    if until <= drain.since:
        return None
    if replicas.lacks_successor:
        return Wait(clause)
    if (wait := _wait_for_place(cluster, drain, pod)) is not None:
        return wait
    serving = sum(one.ready and is_active(one) for one in replicas.pods)
    is_needed = serving < max(1, replicas.size - 1) and not pod.is_crashing
    return Wait(clause, until) if is_needed and cluster.snapshot.now < until else None


def stranding_nodes(cluster: ClusterState, drains: Sequence[Drain]) -> set[NodeName]:
    """Return the nodes whose pods leave even without another place. That is so for all pods of a node, or for none.

    It needs a person's order, or a cap that only the node's end frees and workloads that serve elsewhere meanwhile.
    Budgets must let all such pods go at once, because they will not open again.
    """
    draining = {drain.node.name for drain in drains}
    unhurried = [drain for drain in drains if not drain.departure.is_hurried]
    sizes = _placeless_replicas(cluster, drains)
    found = set[NodeName]()
    for drain in unhurried:
        is_wanted = drain.departure.is_ordered or _frees_cap(cluster, drain, draining)
        if is_wanted and _budgets_allow(cluster, drain, sizes):
            found.add(drain.node.name)
    if found:
        return found
    # Nodes that were ordered to go may fill the cap together. One then makes room, while the replicas of others serve.
    ending = {drain.node.name for drain in drains if drain.departure.is_hurried or drain.departure.deadline}
    for drain in unhurried:
        is_wanted = drain.departure.is_ordered and _frees_cap(cluster, drain, {*ending, drain.node.name})
        if is_wanted and _budgets_allow(cluster, drain, _placeless_replicas(cluster, [drain])):
            return {drain.node.name}
    return set()


def _placeless(drain: Drain) -> list[Pod]:
    return [pod for pod in drain.moving if pod.key in drain.places.nowhere]


def _placeless_replicas(cluster: ClusterState, drains: Sequence[Drain]) -> Counter[str]:
    """Return, by workload, how many replicas on these nodes have no other place."""
    pods = (pod for drain in drains for pod in _placeless(drain))
    return Counter(workload_of(cluster, pod.owner_uid) for pod in pods if is_replica(cluster, pod))


def _budgets_allow(cluster: ClusterState, drain: Drain, sizes: Counter[str]) -> bool:
    """Return whether the budgets of the node's replicas without a place let ``sizes`` of each workload be away."""
    for pod in _placeless(drain):
        size = sizes[workload_of(cluster, pod.owner_uid)]
        if is_replica(cluster, pod) and any(size > one.disruptions_allowed for one in budgets_of(cluster, pod)):
            return False
    return True


def _frees_cap(cluster: ClusterState, drain: Drain, leaving: Collection[NodeName]) -> bool:
    """Return whether the node's pods wait at a cap that it counts against, and all have a replica that serves.

    Replicas on the ``leaving`` nodes do not count.
    """

    def is_spared(pod: Pod) -> bool:
        others = (one for one in replicas_of(cluster, pod.owner_uid).pods if one.node_name not in leaving)
        return pod.key in drain.places.capped and any(available_at(cluster, one, drain.node) for one in others)

    pods = _placeless(drain)
    is_own = drain.departure.claim is not None and not any(pod.released_from for pod in drain.moving)
    return is_own and bool(pods) and not drain.work and all(map(is_spared, pods))


def waits(cluster: ClusterState, due: Sequence[tuple[Drain, Pod]]) -> dict[PodKey, Wait]:
    """Return what each pod waits for that may not leave yet. ``due`` are the replicas that drains could evict now."""
    found = dict[PodKey, Wait]()
    workloads = defaultdict[str, list[tuple[Drain, Pod]]](list)
    for drain, pod in sorted(due, key=lambda one: _turn_order(cluster, *one)):
        if (wait := _wait_for_place(cluster, drain, pod)) is not None:
            found[pod.key] = wait
        else:
            workloads[workload_of(cluster, pod.owner_uid)].append((drain, pod))
    for some in workloads.values():
        if not all(why_tied_together(cluster, pod) for _, pod in some):
            found |= _turns(cluster, some)
    return found | _turns_of_fixed_nodes(cluster, [(drain, pod) for drain, pod in due if pod.key not in found])


def _wait_for_place(cluster: ClusterState, drain: Drain, pod: Pod) -> Wait | None:
    """Return a wait if the pod needs another place and none is ready, else None."""
    if pod.key in drain.places.ready or drain.goes_last(pod) or not needs_place(cluster, pod):
        return None
    why = drain.places.refused.get(pod.key)
    clause = f"pod {pod.key} has no other place: {why}" if why else f"pod {pod.key} waits for a new node"
    if cluster.snapshot.approvals.paused:
        clause += "; Joinery is paused, and buys nothing more until: joinery resume"
    elif why and drain.departure.is_ordered:
        for budget in budgets_of(cluster, pod)[:1]:
            name = f"PodDisruptionBudget {pod.meta.namespace}/{budget.meta.name}"
            clause += f"; it stays unless {name} lets all such pods be away at once"
    # At a deadline the pod becomes a pending one, and is told of as such.
    is_told = why is not None and drain.departure.deadline is not None
    return Wait(clause, overdue_at=None if is_told else drain.since + patience(cluster))


def _turns_of_fixed_nodes(cluster: ClusterState, due: Sequence[tuple[Drain, Pod]]) -> dict[PodKey, Wait]:
    """Return the waits of single replicas on fixed nodes. They leave one node at a time, while successors serve.

    A pool's budget does that for Joinery's nodes. New nodes may lack something that only the fixed ones have.
    """
    fixed = (pod for drain, pod in due if drain.departure.claim is None)
    singles = [pod for pod in fixed if replicas_of(cluster, pod.owner_uid).size == 1]
    if singles and (wait := wait_for_successors(cluster)) is not None:
        return {pod.key: wait for pod in singles}
    first = min((pod.node_name or "" for pod in singles), default="")
    return {
        pod.key: Wait(f"the single replicas of node {first} move first") for pod in singles if pod.node_name != first
    }


def _turn_order(cluster: ClusterState, drain: Drain, pod: Pod) -> tuple[bool, bool, bool, PodKey]:
    """Return the pod's sort key. One that load balancers no longer reach goes first, and one without a place last.

    One whose eviction would be refused comes late: a primary's budget may open only once a replica has moved.
    """
    return drain.goes_last(pod), bool(budgets_refusing_eviction(cluster, pod)), not is_cut_off(cluster, pod), pod.key


def last_to_serve(cluster: ClusterState, drains: Sequence[Drain]) -> dict[PodKey, Wait]:
    """Return a wait for one replica of each workload that serves only on these nodes, which EC2 is about to take.

    It stays until Services know a successor, or it needs the rest of the time to shut down. Load balancers are not
    waited for, because the node has left them. None stays if that would keep another pod from its place.
    """
    now = cluster.snapshot.now
    found = dict[PodKey, Wait]()
    reclaimed = {drain.node.name for drain in drains}
    spread = timedelta(seconds=ENDPOINTS_SPREAD_SECONDS)
    serving = (pod for name in reclaimed for pod in cluster.pods_on.get(name, ()) if is_replica(cluster, pod))
    last = {workload_of(cluster, pod.owner_uid): pod.key for pod in sorted(serving, key=lambda pod: pod.key)}
    for drain in drains:
        deadline = drain.departure.deadline
        if deadline is None or drain.places.capped or drain.places.nowhere.intersection(p.key for p in drain.moving):
            continue
        for pod in drain.moving:
            replicas = replicas_of(cluster, pod.owner_uid)
            is_last = pod.key == last.get(workload_of(cluster, pod.owner_uid))
            if not is_last or replicas.size <= 1 or why_tied_together(cluster, pod):
                continue
            ready = [one for one in replicas.pods if one.ready and is_active(one)]
            ready_since = [one.ready_since for one in ready if one.node_name not in reclaimed]
            shutdown_at = deadline - timedelta(seconds=pod.termination_grace_seconds or 0)
            until = min([shutdown_at, *(since + spread if since else now for since in ready_since)])
            if now < until:
                found[pod.key] = Wait(f"pod {pod.key} serves until a successor does", until)
    return found


def _turns(cluster: ClusterState, due: Sequence[tuple[Drain, Pod]]) -> dict[PodKey, Wait]:
    """Return the waits of those replicas of one workload that it cannot spare now."""
    now = cluster.snapshot.now
    drain, first = due[0]
    replicas = replicas_of(cluster, first.owner_uid)
    since = min(one.since for one, _ in due)
    pending = [pod for pod in replicas.pods if pod.node_name is None]
    refused = [pod for pod in pending if drain.goes_last(pod) or _awaits_end_of(cluster, drain, pod)]
    # A StatefulSet creates no pod after a pending one.
    size = replicas.size - len(refused) - (replicas.missing if refused else 0)
    given_up = [_given_up_at(cluster, drain, pod, since) for pod in replicas.pods if pod not in refused]
    wanted = size - sum(time is not None and time <= now for time in given_up)
    available = [available_at(cluster, pod, drain.node) for pod in replicas.pods]
    serving = sum(time is not None and time <= now for time in available)
    overdue_at = last_change(replicas, since) + patience(cluster)
    if drain.goes_last(first):  # then all of them do, and no successor can come
        spare = 0 if serving < wanted else len(due)
    elif replicas.lacks_successor and not refused and overdue_at <= now:
        spare = 0
    else:
        spare = serving - wanted + max(1, wanted // AT_ONCE)
        is_single = size + sum(not drain.goes_last(pod) for pod in refused) <= 1
        spare = spare if is_single else min(spare, serving - 1)
        spare = min(spare, sum(not one.goes_last(pod) for one, pod in due))
    next_at = min((time for time in (*given_up, *available) if time is not None and time > now), default=None)
    # ``halted_moves`` tells of a missing successor, once for all nodes.
    told_at = None if replicas.lacks_successor or next_at is not None else overdue_at
    look = f"(kubectl get pods -o wide -n {first.meta.namespace})"
    if groups := target_groups_of(cluster, first):
        look += f" and their nodes are healthy in target group {', '.join(map(group_name, groups))}"
    return {
        pod.key: Wait(f"pod {pod.key} leaves once more replicas serve {look}", next_at, overdue_at=told_at)
        for _, pod in due[max(spare, 0) :]
    }


def _awaits_end_of(cluster: ClusterState, drain: Drain, pod: Pod) -> bool:
    """Return whether kube-scheduler keeps a pending pod from its place for as long as the draining node is there.

    A spread constraint counts the domain of a cordoned node, also if no other node is or will be in it. The members of
    a StatefulSet may need a quorum, so none is given up for that.
    """
    created = pod.meta.created_at
    is_refused = pod.unschedulable and created is not None and created + SCHEDULED_WITHIN <= cluster.snapshot.now
    if not is_refused or pod.key not in drain.places.ready or pod.owner_kind == "StatefulSet":
        return False
    staying = [pair.node for pair in cluster.state_nodes() if pair.node is not None and not pair.is_leaving]
    for key in (one.topology_key for one in pod.spread if one.hard and not one.honor_taints):
        if drain.node.meta.labels.get(key) not in {node.meta.labels.get(key) for node in staying}:
            return True
    return False


def _given_up_at(cluster: ClusterState, drain: Drain, pod: Pod, since: datetime) -> datetime | None:
    """Return from when on a pod that is older than the drain and does not serve is not waited for, else None.

    A StatefulSet's pod is waited for, unless the others would not be created again in any case. A pod that has been
    pending gets time to start on its new node.
    """
    created = pod.meta.created_at
    if not is_active(pod) or created is None or created >= since or available_at(cluster, pod, drain.node):
        return None
    replicas = replicas_of(cluster, pod.owner_uid)
    # A successor that its own node's drain has cut off from requests will not serve again, however long one waits.
    is_awaited = replicas.is_successor(pod) and not is_cut_off(cluster, pod)
    if is_awaited or (is_broken_member(pod) and not any(map(drain.goes_last, replicas.pods))):
        return None
    claim = cluster.claim_of(pod.node_name or "")
    joined = claim.changed_at("Registered") if claim is not None else None
    return max(pod.ready_since or created, joined or created) + patience(cluster)
