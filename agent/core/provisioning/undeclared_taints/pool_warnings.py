"""Warns about NodePools whose new nodes get a taint that the pool does not declare, and that keeps pods off.

There is one *record* for each pool and taint key, which counts the nodes that had the taint. A warning ends when the
taint is gone, unless the taint is *recurring*. Then it lasts as long as the record. Records are stored as back-offs, so
``state.backoffs`` decides when they expire, but they delay no launch.
"""

from collections.abc import Iterable, Mapping
from datetime import datetime
from itertools import islice
from typing import Final, NamedTuple

from agent.core.provisioning.undeclared_taints.detection import RepelledPod, find_tainted_nodes, is_declared
from agent.core.scheduling.pod_classification import pods_launched_for
from agent.core.scheduling.taints import (
    format_taint,
    has_just_joined,
    tolerates,
)
from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import Backoffs
from agent.core.state.cluster import ClusterState
from agent.model.inputs.stored_state import Backoff
from agent.model.kubernetes import NodeClaim, NodePool, Pod
from agent.model.names import PodKey
from agent.model.plan import Notice
from agent.model.reasons import Reason

_MIN_NODES_OF_RECURRING_TAINT: Final = 2
"""Once this many new nodes have had a taint, the pool's warning lasts even after the taint is gone."""


class _JoinOrder(NamedTuple):
    """Sorts nodes by when they joined."""

    joined_at: datetime
    claim: str


class _Sighting(NamedTuple):
    """An undeclared taint that keeps a pod off a node that has just joined."""

    order: _JoinOrder
    pool: NodePool
    repelled: RepelledPod

    @property
    def record_key(self) -> str:
        """The key of the record. It is stored, so a new format would restart the counts."""
        return f"{self.pool.name}/{self.repelled.taint.key}"


def find_undeclared_taints(cluster: ClusterState, pods: Iterable[Pod]) -> tuple[list[Notice], Backoffs]:
    """Return warnings about the undeclared taints that keep ``pods`` off new nodes, and the records that changed."""
    stored = backoffs.of_kind(backoffs.stored_in(cluster.snapshot), BackoffKind.UNDECLARED_TAINT)
    sightings = _find_sightings(cluster, pods)
    changed = _count_new_nodes(cluster, sightings, stored)

    present_keys = {sighting.record_key for sighting in sightings}
    to_report = {
        key: record for key, record in (stored | changed).items() if key in present_keys or _is_recurring(record)
    }
    return _pool_warnings(cluster, to_report), backoffs.by_stored_key(BackoffKind.UNDECLARED_TAINT, changed)


def recurring_taints(stored: Mapping[str, Backoff]) -> dict[str, Backoff]:
    """Return the records of the undeclared taints that several new nodes have had, from all ``stored`` back-offs."""
    records = backoffs.of_kind(stored, BackoffKind.UNDECLARED_TAINT)
    return {key: record for key, record in records.items() if _is_recurring(record)}


def _find_sightings(cluster: ClusterState, pods: Iterable[Pod]) -> list[_Sighting]:
    """Return the sightings in the order in which their nodes joined."""
    now = cluster.snapshot.now
    new_nodes = [tainted for tainted in find_tainted_nodes(cluster) if has_just_joined(tainted.node, now)]
    pod_by_key = {pod.key: pod for pod in pods} if new_nodes else {}
    sightings = []
    for tainted in new_nodes:
        claim = tainted.claim
        pool = cluster.pools_by_name.get(claim.pool) if claim.pool is not None else None
        if pool is None:
            continue
        order = _JoinOrder(tainted.node.meta.created_at or now, claim.name)
        for repelled in tainted.repelled_among(_pods_to_test(claim, pod_by_key), pod_by_key):
            # The NodeClaim does not declare the taint, but the user may have added it to the pool since the launch.
            if not is_declared(repelled.taint, pool):
                sightings.append(_Sighting(order, pool, repelled))
    return sorted(sightings, key=lambda sighting: sighting.order)


def _pods_to_test(claim: NodeClaim, pod_by_key: Mapping[PodKey, Pod]) -> tuple[PodKey, ...]:
    """Return the pods that the node was launched for, or else the first pod that tolerates its declared taints."""
    tolerating_keys = (key for key, pod in pod_by_key.items() if tolerates(pod.tolerations, claim.taints))
    return pods_launched_for(claim) or tuple(islice(tolerating_keys, 1))


def _count_new_nodes(
    cluster: ClusterState, sightings: Iterable[_Sighting], stored: Mapping[str, Backoff]
) -> dict[str, Backoff]:
    """Return the records that change. A node counts only if it joined after the last one counted, so only once."""
    changed: dict[str, Backoff] = {}
    for sighting in sightings:
        key = sighting.record_key
        record = changed.get(key) or stored.get(key)
        if record is None or sighting.order > _last_counted_node(record):
            changed[key] = _with_node_counted(cluster, record, sighting)
    return changed


def _pool_warnings(cluster: ClusterState, records: Mapping[str, Backoff]) -> list[Notice]:
    """Return a warning for each record whose NodePool still exists."""
    notices = []
    for _, record in sorted(records.items()):
        pool = cluster.pools_by_name.get(record.pool)
        if pool is not None:
            notices.append(Notice("NodePool", pool.name, record.reason, uid=pool.meta.uid))
    return notices


# How a record is stored in a ``Backoff``


def _is_recurring(record: Backoff) -> bool:
    node_count = record.tries
    return node_count >= _MIN_NODES_OF_RECURRING_TAINT


def _last_counted_node(record: Backoff) -> _JoinOrder:
    return _JoinOrder(joined_at=record.failed_at, claim=record.claim)


def _with_node_counted(cluster: ClusterState, record: Backoff | None, sighting: _Sighting) -> Backoff:
    order, pool, repelled = sighting
    message = (
        f"the taint {format_taint(repelled.taint)} kept pods off their new node {repelled.node.name}, so those pods "
        "need a second node. If the taint is temporary, add it to the NodePool's startupTaints; if it is permanent, "
        "add it to the NodePool's taints"
    )
    kind = BackoffKind.UNDECLARED_TAINT
    reason = Reason(kind.code, message)
    return backoffs.after_failure(
        cluster, kind, record, reason, pool=pool, claim=order.claim, failed_at=order.joined_at
    )
