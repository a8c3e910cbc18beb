"""Keeps a database running after its NodePool has closed, for as long as unfinished work may need it.

A NodePool can have closed hours, such as nights, during which its nodes are removed. Pods whose work cannot be
repeated, such as a nightly dump, are allowed to finish first. They would fail if their database were evicted.

Nothing in Kubernetes shows which database a pod uses. So a database waits for all work in its own namespace, and for
all work that runs in a closed pool.
"""

from collections.abc import Iterable
from datetime import datetime, timedelta
from typing import Final

from agent.core.draining.drain_state import Drain, DrainBlocker
from agent.core.scheduling.unrepeatable_work import may_never_finish, must_finish
from agent.core.state.cluster import ClusterState
from agent.core.state.cron_windows import launches_resume_at
from agent.core.state.disruption_policies import CLOSED
from agent.model.kubernetes import NodePool, Pod
from agent.model.names import PoolName

LATE_WORK_WITHIN: Final = timedelta(minutes=15)
"""Work that is created this soon after closing time still counts, such as a nightly dump. Later work does not, because
Jobs that follow one another would keep the database running all night."""
_APPLICATION_OWNER_KINDS: Final = frozenset({"ReplicaSet", "ReplicationController", "Job"})
"""The controllers of ordinary applications. Any other owner may be a database operator."""
_ALL_NAMESPACES: Final = None
"""The key, in ``_work_by_namespace``, of work that the databases of every namespace wait for."""


def is_database(pod: Pod) -> bool:
    """Return whether the pod is treated as a database.

    That is any pod of a StatefulSet, and a pod with a PVC and a data store's image or port, or an unusual owner.
    ``next_evictions`` and ``closed_hours`` also use this, to stop databases after other pods.
    """
    if pod.restart_policy != "Always":
        return False  # a dump often runs the database's own image
    if pod.owner_kind == "StatefulSet":
        return True
    may_be_data_store = bool(pod.data_store_evidence) or pod.owner_kind not in _APPLICATION_OWNER_KINDS
    return bool(pod.claims) and may_be_data_store


def why_database_is_needed(cluster: ClusterState, pool: NodePool, pods: Iterable[Pod]) -> str:
    """Return a message if one of these pods of a closed pool is a database that work may still need, else ""."""
    work_by_namespace = cluster.once(_work_by_namespace, pool.name)
    if not work_by_namespace:
        return ""
    for pod in pods:
        # A cache or a broker without a volume counts too.
        is_data_store = is_database(pod) or (pod.restart_policy == "Always" and bool(pod.data_store_evidence))
        if not is_data_store:
            continue
        client = work_by_namespace.get(pod.meta.namespace) or work_by_namespace.get(_ALL_NAMESPACES)
        if client is not None:
            return (
                f"pod {pod.key} may be the database of pod {client.key}, and is not evicted until {client.key} has "
                "finished"
            )
    return ""


def unfinished_work_blocker(cluster: ClusterState, drain: Drain, pod: Pod) -> DrainBlocker | None:
    """Return a blocker if the pod is a database that work may still need, in a drain for closing time; else None.

    The drain's deadline overrides this blocker like any other.
    """
    disruption = drain.disruption
    if disruption.claim is None or disruption.reason.code != CLOSED:
        return None
    pool = cluster.pool_of(disruption.claim)
    if pool is None or disruption.skips_graceful_drain:
        return None
    message = why_database_is_needed(cluster, pool, (pod,))
    return DrainBlocker(message) if message else None


def is_in_closed_pool(cluster: ClusterState, node_name: str) -> bool:
    """Return whether the named node belongs to a NodePool that is closed now."""
    claim = cluster.claim_of(node_name)
    return claim is not None and claim.pool in cluster.once(_closed_pools)


def _closed_pools(cluster: ClusterState) -> set[str]:
    # Only a closed pool has a time at which it launches nodes again.
    return {pool.name for pool in cluster.snapshot.pools if launches_resume_at(pool, cluster.snapshot.now)}


def _work_by_namespace(cluster: ClusterState, pool_name: PoolName) -> dict[str | None, Pod]:
    """Return, for each namespace, one pod with unfinished work that the closed pool's databases wait for.

    Work that itself runs in a closed pool has the key ``_ALL_NAMESPACES``. Pods that have run for days are left out.
    """
    now = cluster.snapshot.now
    pool = cluster.pools_by_name[pool_name]
    opens_at = launches_resume_at(pool, now)

    work_by_namespace: dict[str | None, Pod] = {}
    for pod in cluster.bound_pods:
        if not must_finish(cluster.snapshot, pod) or may_never_finish((pod,), now):
            continue
        namespace = _ALL_NAMESPACES if is_in_closed_pool(cluster, pod.node_name or "") else pod.meta.namespace
        if namespace in work_by_namespace:
            continue
        created_at = pod.meta.created_at or now
        # Example: if the pool closed at 20:00, work that was created from 20:15 on is late.
        is_late_work = _had_closed_by(pool, created_at - LATE_WORK_WITHIN, opens_at)
        if not is_late_work:
            work_by_namespace[namespace] = pod
    return work_by_namespace


def _had_closed_by(pool: NodePool, time: datetime, opens_at: datetime | None) -> bool:
    """Return whether the closed period that ends at ``opens_at`` had already begun at this past time."""
    # Cron windows give only the end of a period. Two times lie in the same period if its end is the same for both.
    return launches_resume_at(pool, time) == opens_at
