"""Explains the delays that a node's own pods cause in its drain, and how the user can end each.

The drain's other rules return a blocker (``DrainBlocker``) to postpone an eviction. The blockers here postpone nothing.
They only describe a wait that happens anyway, as for a PodDisruptionBudget (PDB), so that ``delay_warnings`` can report
it. A blocker's ``overdue_at`` says when that report becomes a warning: at once for ``drain.began_at``, never for None.

A *node pod* (``Pod.belongs_to_node``) is one that an operator or a storage driver runs for its node.
"""

from collections.abc import Iterator, Sequence
from datetime import MAXYEAR, datetime

from agent.core.draining.delay_warnings import (
    BLOCKED_TOO_LONG,
    describe_finished_pods,
    endless_work_advice,
    format_time,
    is_reportable_delay,
)
from agent.core.draining.drain_state import Drain, DrainBlocker, wait_timeout
from agent.core.draining.evictions.removal import deletion_requested_at
from agent.core.draining.evictions.returning_pods import arrived_during_drain, tolerates_drain_taint
from agent.core.draining.single_replica_overlap import why_eviction_is_unsafe
from agent.core.draining.workloads import longhorn_replicas, longhorn_volumes
from agent.core.draining.workloads.downtime_causes import belongs_to_operator
from agent.core.scheduling.do_not_disrupt import find_pod_protection
from agent.core.scheduling.eviction_rules import pdbs_blocking_eviction, pods_selected_by_pdb, protected_until
from agent.core.state.cluster import ClusterState
from agent.core.state.disposable_annotations import is_annotated_disposable
from agent.core.state.disruption_policies import DELETED
from agent.model import names
from agent.model.commands import annotate, delete_pod, mark_node_disposable
from agent.model.kubernetes import Pod, PodDisruptionBudget
from agent.model.messages.quoting import quote_output, shell_quote
from agent.model.scheduling_constraints import PodCount


def blockers_in_pods(cluster: ClusterState, drain: Drain, unblocked_pods: Sequence[Pod]) -> Iterator[DrainBlocker]:
    """Yield the delays that the node's pods cause. A notice names the first overdue one, or else the first.

    ``unblocked_pods`` are next to be evicted, and none of the drain's other rules postpones them.
    """
    now = cluster.snapshot.now
    for pod in drain.spared_pods:
        yield _spared_pod_blocker(cluster, pod)

    pods_to_evict = [pod for pod in unblocked_pods if pod.meta.deleted_at is None and pod not in drain.finishing_pods]
    yield from _eviction_blockers(cluster, drain, pods_to_evict)

    if drain.finishing_pods:
        advice = endless_work_advice(drain.finishing_pods, now)
        message = f"the drain waits until {describe_finished_pods(drain.finishing_pods)}{advice}"
        yield DrainBlocker(message, overdue_at=drain.began_at + BLOCKED_TOO_LONG)

    for pod in drain.pods_to_wait_for:
        if pod.meta.deleted_at is not None and is_reportable_delay(deletion_requested_at(pod, now), now):
            yield DrainBlocker(
                f"pod {pod.key} is shutting down, and its grace period ends at {format_time(pod.meta.deleted_at)}"
            )


def _eviction_blockers(cluster: ClusterState, drain: Drain, pods_to_evict: Sequence[Pod]) -> Iterator[DrainBlocker]:
    """Yield what prevents or undoes the eviction of these pods: annotations, Longhorn, PDBs, and pods that return."""
    now = cluster.snapshot.now
    for pod in pods_to_evict:
        until = protected_until(pod, now)
        if until is not None:
            overdue_at = drain.began_at if _is_forever(until) else None
            yield DrainBlocker(_describe_protection(pod, until), overdue_at=overdue_at)

    if (longhorn_blocker := _longhorn_blocker(cluster, drain, pods_to_evict)) is not None:
        yield longhorn_blocker
        # That already explains the PDB of Longhorn's own pod, which is among the node pods.
        pods_to_evict = [pod for pod in pods_to_evict if not pod.belongs_to_node]

    yield from _pdb_blockers(cluster, drain, [pod for pod in pods_to_evict if protected_until(pod, now) is None])

    for pod in pods_to_evict:
        if arrived_during_drain(drain.disruption, pod):
            yield _returned_pod_blocker(cluster, drain, pod)


def _spared_pod_blocker(cluster: ClusterState, pod: Pod) -> DrainBlocker:
    """Return the blocker for a pod that runs until EC2 terminates its instance, to protect its data.

    ``current_drains.drains_by_node`` spares two kinds of pods. A third kind would need its own cause here.
    """
    if why_eviction_is_unsafe(cluster, pod):
        cause = "an eviction would let the old and the new pod write to the same volume at once"
    else:
        cause = "its database's primary is about to stop, and an evicted standby might miss the last writes"
    return DrainBlocker(f"pod {pod.key} keeps running, because {cause}")


def _returned_pod_blocker(cluster: ClusterState, drain: Drain, pod: Pod) -> DrainBlocker:
    """Return the blocker for a pod that has arrived on the node in spite of the drain's taint and cordon."""
    message = f"pod {pod.key} was scheduled on the draining node"
    if tolerates_drain_taint(pod):
        return DrainBlocker(
            f"{message}; limit its tolerations, which match the drain's taint",
            overdue_at=drain.began_at + wait_timeout(cluster),
        )
    # Its template names the node, so waiting cannot help.
    advice = "remove nodeName or, if the pod is a per-node agent, list it in Joinery's setting nodePods"
    return DrainBlocker(f"{message}, because its template sets nodeName; {advice}", overdue_at=drain.began_at)


def _is_forever(until: datetime) -> bool:
    """Return whether a result of ``protected_until`` means that the protection never ends."""
    return until.year >= MAXYEAR  # it returns ``datetime.max`` for that


def _describe_protection(pod: Pod, until: datetime) -> str:
    period = "for as long as it runs" if _is_forever(until) else f"until {format_time(until)}"
    annotation = find_pod_protection(pod) or names.DO_NOT_DISRUPT
    removal_command = annotate("pod", "-n", pod.meta.namespace, pod.meta.name, f"{annotation}-")
    return f"pod {pod.key} is protected by {annotation} {period}; to allow its eviction now: {removal_command}"


def _longhorn_blocker(cluster: ClusterState, drain: Drain, pods_to_evict: Sequence[Pod]) -> DrainBlocker | None:
    """Return a blocker if Longhorn's pod is next, and the node may have a volume's last replica; else None."""
    node = drain.node
    if not any(pod.belongs_to_node for pod in pods_to_evict):
        return None  # Longhorn's instance manager is a node pod
    is_deleted_by_user = node.meta.deleted_at is not None or drain.disruption.reason.code == DELETED
    if is_deleted_by_user and is_annotated_disposable(node.meta):
        return None  # the user has marked the node's data as disposable
    if not longhorn_replicas.is_protected_with_data(cluster, node.name):
        return None

    message = longhorn_replicas.describe_last_replica(cluster, node.name)
    if not message:
        # ``is_protected_with_data`` needs a volume at risk or a PDB. Such a volume has a message, so there is a PDB.
        pdb = longhorn_volumes.instance_manager_pdbs(cluster, node.name)[0]
        message = (
            f"Longhorn has not deleted its PodDisruptionBudget {pdb.key}; "
            "check the node's replicas and attached volumes in Longhorn"
        )
    if is_deleted_by_user:
        message += f"; or mark its data as disposable: {mark_node_disposable(node.name)}"

    # If a volume has a single replica, waiting for a rebuild is in vain, so warn sooner.
    if longhorn_volumes.has_single_replica(cluster, node.name):
        return DrainBlocker(message, overdue_at=drain.began_at + wait_timeout(cluster))
    return DrainBlocker(message, overdue_at=drain.began_at + longhorn_replicas.REBUILD_TIMEOUT)


def _pdb_blockers(cluster: ClusterState, drain: Drain, pods_to_evict: Sequence[Pod]) -> Iterator[DrainBlocker]:
    """Yield a blocker for each PodDisruptionBudget that prevents the eviction of one of these pods."""
    pdbs: dict[str, PodDisruptionBudget] = {}
    pods_by_pdb: dict[str, list[Pod]] = {}
    for pod in pods_to_evict:
        for pdb in pdbs_blocking_eviction(cluster, pod):
            pdbs[pdb.key] = pdb
            pods_by_pdb.setdefault(pdb.key, []).append(pod)

    is_urgent = drain.disruption.skips_graceful_drain or drain.disruption.is_reclaimed
    is_time_to_report = is_urgent or is_reportable_delay(drain.began_at, cluster.snapshot.now)
    for key, pdb in sorted(pdbs.items()):
        if pdb.blocks:
            overdue_at = drain.began_at  # it never allows an eviction (as with maxUnavailable 0), so the user must act
        elif is_time_to_report:
            overdue_at = drain.began_at + wait_timeout(cluster)
        else:
            continue  # it will usually allow an eviction again soon
        yield DrainBlocker(_describe_pdb(cluster, pdb, pods_by_pdb[key]), overdue_at=overdue_at)


def _describe_pdb(cluster: ClusterState, pdb: PodDisruptionBudget, blocked_pods: Sequence[Pod]) -> str:
    """Return a message, with advice, about a PodDisruptionBudget that prevents the eviction of these pods."""
    ready_count = cluster.once(_count_ready, pdb.key)
    if pdb.max_unavailable is not None:
        rule = f"maxUnavailable {_format_count(pdb.max_unavailable)}"
    else:
        rule = f"minAvailable {_format_count(pdb.min_available)}"

    first_pod, *other_pods = blocked_pods
    subject = f"PodDisruptionBudget {pdb.meta.namespace}/{pdb.meta.name} ({rule}, {ready_count} Ready)"
    more = f" and {len(other_pods)} more" if other_pods else ""
    advice = f"{_outlook(cluster, pdb)}; to delete the pod now: {delete_pod(pdb.meta.namespace, first_pod.meta.name)}"
    return f"{subject} prevents the eviction of pod {first_pod.key}{more}; {advice}"


def _outlook(cluster: ClusterState, pdb: PodDisruptionBudget) -> str:
    """Return a clause that says whether the PodDisruptionBudget will allow an eviction, or who can change it."""
    if pdb.failure:
        failure = quote_output(pdb.failure)
        return f"Kubernetes cannot count the budget's pods, so the budget allows no evictions: {failure}"
    if not pdb.blocks:  # its rule lets some pods be unavailable
        return "the eviction can proceed when more replicas are Ready"
    if belongs_to_operator(cluster, pdb):
        return "this budget never allows an eviction, and only the operator that manages the budget can change that"
    command = f"`kubectl edit pdb -n {shell_quote(pdb.meta.namespace)} {shell_quote(pdb.meta.name)}`"
    return f"this budget never allows an eviction (to change the budget: {command})"


def _count_ready(cluster: ClusterState, pdb_key: str) -> int:
    """Return how many pods of the PodDisruptionBudget are ready and not terminating."""
    return sum(pod.ready and pod.meta.deleted_at is None for pod in pods_selected_by_pdb(cluster, pdb_key))


def _format_count(pod_count: PodCount | None) -> str:
    if pod_count is None:
        return ""
    return f"{pod_count.amount}%" if pod_count.is_percent else str(pod_count.amount)
