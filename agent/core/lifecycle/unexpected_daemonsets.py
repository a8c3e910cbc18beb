"""Learns which DaemonSets run on a pool's nodes although the pool's labels do not say so.

A join script or feature discovery may give nodes a label that a DaemonSet selects. Once such a DaemonSet has taken room
that was planned for pods, it is counted on all nodes of the pool, except on types whose nodes are seen without it.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from agent.core.scheduling.node_affinity import alternatives
from agent.core.scheduling.requirements import Requirements, normalized_labels
from agent.core.scheduling.taints import is_new
from agent.core.state import backoffs
from agent.core.state.backoffs import BackoffKind, Backoffs
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import DaemonSet, Node, NodeClaim, Pod
from agent.model.labels import DECIDED
from agent.model.plan import Notice
from agent.model.reasons import Reason
from agent.model.resources import Resources
from agent.model.scheduling_constraints import Requirement


def with_unforeseen_daemonsets(cluster: ClusterState, current: Backoffs) -> Backoffs:
    """Return the back-offs with a record of each DaemonSet that has overfilled a new node. It delays nothing."""
    updated = dict(current)
    kind = BackoffKind.UNFORESEEN_DAEMONSET
    selective = [daemonset for daemonset in cluster.snapshot.daemonsets if _may_be_unforeseen(daemonset.template)]
    if not selective:
        return updated
    for claim in cluster.snapshot.claims:
        node = cluster.node_of(claim)
        pool = cluster.pool_of(claim)
        if node is None or pool is None or not claim.is_true("Registered") or not is_new(node, cluster.snapshot.now):
            continue
        for daemonset in _overfilling(cluster, claim, node, selective):
            subject = f"{pool.name}/{daemonset.meta.namespace}/{daemonset.meta.name}"
            if kind.key(subject) not in updated:
                reason = _reason(daemonset, claim, node)
                updated[kind.key(subject)] = backoffs.after_failure(cluster, kind, None, reason, pool=pool)
    return updated


def expected_daemonsets(cluster: ClusterState) -> tuple[DaemonSet, ...]:
    """Return the cluster's DaemonSets. Those that were not foreseen also select the pools on whose nodes they run."""
    records = backoffs.of_kind(backoffs.stored(cluster.snapshot), BackoffKind.UNFORESEEN_DAEMONSET)
    if not records:
        return cluster.snapshot.daemonsets
    expected = []
    for daemonset in cluster.snapshot.daemonsets:
        name = f"{daemonset.meta.namespace}/{daemonset.meta.name}"
        pools = sorted(record.pool for subject, record in records.items() if subject == f"{record.pool}/{name}")
        expected.append(_also_on(cluster, daemonset, pools) if pools else daemonset)
    return tuple(expected)


def notices(cluster: ClusterState) -> Iterator[Notice]:
    """Yield a notice for each DaemonSet that a pool has learnt to count, while it exists."""
    records = backoffs.of_kind(backoffs.stored(cluster.snapshot), BackoffKind.UNFORESEEN_DAEMONSET)
    for subject, record in sorted(records.items()):
        pool = cluster.pool.get(record.pool)
        existing = (
            f"{record.pool}/{daemonset.meta.namespace}/{daemonset.meta.name}"
            for daemonset in cluster.snapshot.daemonsets
        )
        if pool is not None and subject in existing:
            yield Notice("NodePool", pool.name, record.reason, uid=pool.meta.uid, warning=False)


def _may_be_unforeseen(pod: Pod) -> bool:
    """Return whether the pod of a DaemonSet selects a label that Joinery does not know of each node beforehand.

    One that asks for a device is left out. It cannot run on every type, so counting it everywhere would stop purchases.
    """
    keys = {key for wanted in alternatives(pod) for key, _ in wanted}
    return not keys <= DECIDED and not pod.requests.extended


def _overfilling(cluster: ClusterState, claim: NodeClaim, node: Node, among: list[DaemonSet]) -> list[DaemonSet]:
    """Return the DaemonSets on the node that its claim did not count, if the planned pods do not fit beside them."""
    requests = {pod.owner_uid: pod.requests for pod in cluster.pods_on.get(node.name, ()) if pod.is_daemon}
    there = (daemonset for daemonset in among if daemonset.meta.uid in requests)
    unforeseen = [daemonset for daemonset in there if not _selects(daemonset.template, _planned_labels(claim))]
    needed = claim.requests + Resources.total(requests[daemonset.meta.uid] for daemonset in unforeseen)
    room = node.allocatable
    fits = needed.cpu_milli <= room.cpu_milli and needed.memory_bytes <= room.memory_bytes and needed.pods <= room.pods
    return [] if fits else unforeseen


def _planned_labels(claim: NodeClaim) -> dict[str, str]:
    return claim.meta.labels | {names.REGISTERED: "true", names.INITIALIZED: "true"}


def _selects(pod: Pod, labels: dict[str, str]) -> bool:
    described = Requirements.from_labels(normalized_labels(labels))
    return any(described.incompatible(wanted) is None for wanted in alternatives(pod))


def _also_on(cluster: ClusterState, daemonset: DaemonSet, pools: list[names.PoolName]) -> DaemonSet:
    """Return a copy of the DaemonSet with one more term of node affinity for each pool."""
    terms = [wanted.written() for wanted in alternatives(daemonset.template)]
    for pool in pools:
        term = [Requirement(names.NODEPOOL, "In", (pool,))]
        if spared := _types_without(cluster, daemonset, pool):
            term.append(Requirement(names.INSTANCE_TYPE, "NotIn", spared))
        terms.append(tuple(term))
    if not all(terms):
        return daemonset  # it selects every node by now
    return replace(daemonset, template=replace(daemonset.template, node_selector={}, affinity_terms=tuple(terms)))


def _types_without(cluster: ClusterState, daemonset: DaemonSet, pool: names.PoolName) -> tuple[str, ...]:
    """Return the instance types of which the pool has older nodes, and none that the DaemonSet selects."""
    selected = set[str]()
    settled = set[str]()
    for node in cluster.snapshot.nodes:
        if node.meta.labels.get(names.NODEPOOL) != pool:
            continue
        if _selects(daemonset.template, node.meta.labels):
            selected.add(node.meta.labels.get(names.INSTANCE_TYPE, ""))
        elif not is_new(node, cluster.snapshot.now):
            settled.add(node.meta.labels.get(names.INSTANCE_TYPE, ""))
    return tuple(sorted(settled - selected))


def _reason(daemonset: DaemonSet, claim: NodeClaim, node: Node) -> Reason:
    keys = {key for wanted in alternatives(daemonset.template) for key, _ in wanted} - _planned_labels(claim).keys()
    sentence = (
        f"DaemonSet {daemonset.meta.namespace}/{daemonset.meta.name} took room on node {node.name} that was planned "
        f"for pods, so it is now counted on the new nodes of NodePool {claim.pool}. It selects nodes by "
        f"{', '.join(sorted(keys)) or 'a label'}, which the pool does not set; if all its nodes have that, add it to "
        "spec.template.metadata.labels"
    )
    return Reason(BackoffKind.UNFORESEEN_DAEMONSET.code, sentence)
