"""Learns which DaemonSets run on a NodePool's nodes although the pool's labels do not predict it.

Joinery reserves capacity on a new node for the DaemonSets that select the node's planned labels. But userData or Node
Feature Discovery may add a label later, which brings another DaemonSet. If that takes capacity that was planned for
pods, they do not fit, and the next node would be too small again.

So once such a DaemonSet has overfilled a new node, it is recorded, and from then on it is counted on all new nodes of
that pool, except for instance types whose nodes are known not to get it. The record is a ``Backoff`` only because
back-offs are stored across restarts; it delays nothing. It is not refreshed, and is forgotten after about 30 days, or
when the pool or its EC2NodeClass is edited.

``with_unexpected_daemonsets`` makes the records, and ``expected_daemonsets`` applies them for the scheduler.
"""

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from agent.core.scheduling.node_affinity import required_node_alternatives
from agent.core.scheduling.requirements import Requirements, normalized_labels
from agent.core.scheduling.taints import has_just_joined
from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import Backoffs
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.inputs.stored_state import Backoff
from agent.model.kubernetes import DaemonSet, Node, NodeClaim, Pod
from agent.model.labels import LABELS_SET_AT_LAUNCH
from agent.model.plan import Notice
from agent.model.reasons import Reason
from agent.model.resources import Resources
from agent.model.scheduling_constraints import Requirement

_KIND: Final = BackoffKind.UNFORESEEN_DAEMONSET


def with_unexpected_daemonsets(cluster: ClusterState, current: Backoffs) -> Backoffs:
    """Return a copy of ``current`` with a record for each pool and DaemonSet that has overfilled a new node."""
    updated = dict(current)
    candidates = [daemonset for daemonset in cluster.snapshot.daemonsets if _may_be_unexpected(daemonset.template)]
    if not candidates:
        return updated

    for claim in cluster.snapshot.claims:
        node = cluster.node_of(claim)
        pool = cluster.pool_of(claim)
        if (
            node is None
            or pool is None
            or not claim.is_true("Registered")
            or not has_just_joined(node, cluster.snapshot.now)
        ):
            continue
        for daemonset in _overfilling_daemonsets(cluster, claim, node, candidates):
            key = _KIND.key(_record_subject(pool.name, daemonset))
            if key not in updated:
                reason = _overfill_reason(daemonset, claim, node)
                updated[key] = backoffs.after_failure(cluster, _KIND, None, reason, pool=pool)
    return updated


def expected_daemonsets(cluster: ClusterState) -> tuple[DaemonSet, ...]:
    """Return the cluster's DaemonSets for planning. A recorded one is changed to select its recorded pools too."""
    records = _stored_records(cluster)
    if not records:
        return cluster.snapshot.daemonsets
    daemonsets = []
    for daemonset in cluster.snapshot.daemonsets:
        # A record names its DaemonSet only in its subject, after the pool.
        pools = sorted(
            record.pool for subject, record in records.items() if subject == _record_subject(record.pool, daemonset)
        )
        daemonsets.append(_with_pools_selected(cluster, daemonset, pools) if pools else daemonset)
    return tuple(daemonsets)


def notices(cluster: ClusterState) -> Iterator[Notice]:
    """Yield an informational notice for each record whose pool and DaemonSet still exist."""
    for subject, record in sorted(_stored_records(cluster).items()):
        pool = cluster.pools_by_name.get(record.pool)
        if pool is None:
            continue
        if any(_record_subject(record.pool, daemonset) == subject for daemonset in cluster.snapshot.daemonsets):
            yield Notice("NodePool", pool.name, record.reason, uid=pool.meta.uid, warning=False)


def _stored_records(cluster: ClusterState) -> dict[str, Backoff]:
    """Return the records by their ``_record_subject``."""
    return backoffs.of_kind(backoffs.stored_in(cluster.snapshot), _KIND)


def _record_subject(pool_name: str, daemonset: DaemonSet) -> str:
    """Return the name under which the record is stored. If its format changes, stored records no longer match."""
    return f"{pool_name}/{daemonset.meta.namespace}/{daemonset.meta.name}"


def _may_be_unexpected(template: Pod) -> bool:
    """Return whether a DaemonSet's pod selects nodes by a label that Joinery does not know before the launch."""
    selects_only_known_labels = _selected_label_keys(template) <= LABELS_SET_AT_LAUNCH
    # A pod that requests a device cannot run on every instance type, so counting it everywhere would stop all launches.
    return not selects_only_known_labels and not template.requests.extended


def _selected_label_keys(template: Pod) -> set[str]:
    """Return the keys of all labels that the pod's node selector and required node affinity mention."""
    keys: set[str] = set()
    for requirements in required_node_alternatives(template):
        keys.update(key for key, _ in requirements)
    return keys


def _overfilling_daemonsets(
    cluster: ClusterState, claim: NodeClaim, node: Node, candidates: list[DaemonSet]
) -> list[DaemonSet]:
    """Return the candidates that unexpectedly run on the node, or none if the planned pods still fit beside them."""
    requests_by_owner = {
        pod.owner_uid: pod.requests for pod in cluster.pods_by_node.get(node.name, ()) if pod.is_daemonset_pod
    }
    unexpected = []
    for daemonset in candidates:
        is_on_node = daemonset.meta.uid in requests_by_owner
        if is_on_node and not _selects(daemonset.template, _planned_labels(claim)):
            unexpected.append(daemonset)

    # ``claim.requests`` is all that was planned for the node, which did not include these DaemonSets.
    needed = claim.requests + Resources.total(requests_by_owner[daemonset.meta.uid] for daemonset in unexpected)
    allocatable = node.allocatable
    everything_fits = (
        needed.cpu_milli <= allocatable.cpu_milli
        and needed.memory_bytes <= allocatable.memory_bytes
        and needed.pods <= allocatable.pods
    )
    return [] if everything_fits else unexpected


def _planned_labels(claim: NodeClaim) -> dict[str, str]:
    """Return the labels that Joinery knew the NodeClaim's node would have."""
    return claim.meta.labels | {names.REGISTERED: "true", names.INITIALIZED: "true"}


def _selects(template: Pod, labels: dict[str, str]) -> bool:
    """Return whether the pod's node selector and required node affinity allow a node with these labels."""
    node_labels = Requirements.from_labels(normalized_labels(labels))
    return any(
        node_labels.incompatible_key(requirements) is None for requirements in required_node_alternatives(template)
    )


def _with_pools_selected(cluster: ClusterState, daemonset: DaemonSet, pools: list[names.PoolName]) -> DaemonSet:
    """Return a copy of the DaemonSet with one more node affinity term for each pool. The real object is not changed."""
    # A node must match the node selector and any one term. So the selector is merged into the existing terms here, and
    # cleared below; otherwise it would also restrict the new terms.
    terms = [requirements.to_entries() for requirements in required_node_alternatives(daemonset.template)]
    for pool in pools:
        pool_term = [Requirement(names.NODEPOOL, "In", (pool,))]
        unaffected_types = _unaffected_instance_types(cluster, daemonset, pool)
        if unaffected_types:
            pool_term.append(Requirement(names.INSTANCE_TYPE, "NotIn", unaffected_types))
        terms.append(tuple(pool_term))
    if not all(terms):
        return daemonset  # an empty term: it was edited after it was recorded, and now selects every node anyway
    return replace(daemonset, template=replace(daemonset.template, node_selector={}, affinity_terms=tuple(terms)))


def _unaffected_instance_types(cluster: ClusterState, daemonset: DaemonSet, pool: names.PoolName) -> tuple[str, ...]:
    """Return the instance types of which the pool has established nodes, none of which the DaemonSet selects."""
    selected_types: set[str] = set()
    unselected_types: set[str] = set()
    for node in cluster.snapshot.nodes:
        if node.meta.labels.get(names.NODEPOOL) != pool:
            continue
        instance_type = node.meta.labels.get(names.INSTANCE_TYPE, "")
        if _selects(daemonset.template, node.meta.labels):
            selected_types.add(instance_type)
        elif not has_just_joined(node, cluster.snapshot.now):  # a new node may still get the label
            unselected_types.add(instance_type)
    return tuple(sorted(unselected_types - selected_types))


def _overfill_reason(daemonset: DaemonSet, claim: NodeClaim, node: Node) -> Reason:
    unplanned_keys = _selected_label_keys(daemonset.template) - _planned_labels(claim).keys()
    message = (
        f"DaemonSet {daemonset.meta.namespace}/{daemonset.meta.name} used capacity on node {node.name} that was "
        "planned for pending pods, so Joinery now reserves capacity for the DaemonSet on new nodes of NodePool "
        f"{claim.pool}. The DaemonSet selects nodes by {', '.join(sorted(unplanned_keys)) or 'a label'}, which the "
        "NodePool does not set; if all of the NodePool's nodes have that label, add it to the NodePool's "
        "spec.template.metadata.labels"
    )
    return Reason(_KIND.code, message)
