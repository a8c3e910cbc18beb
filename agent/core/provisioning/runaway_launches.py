"""Stops launching nodes for pods that earlier launches did not help.

Suppose that an agent taints every new node, and the NodePool does not declare that taint. The pod stays Pending, and
another node is launched for it in each cycle. Karpenter calls this a runaway scale-up. Here, at most two nodes are
launched for such a pod, and the NodePool gets a warning that names the *undeclared taint*.

The two parts share no state. ``find_blocked_pods`` stops the launches, judging by the nodes that exist now, and adds
two similar rules from ``lifecycle.launch_backoff`` and ``failing_workloads``. ``find_undeclared_taints`` only warns,
and stores records, so that a warning can outlast the taint.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from datetime import datetime
from itertools import islice
from typing import Final, NamedTuple

from agent.core.lifecycle.launch_backoff.delayed_pods import pods_in_backoff
from agent.core.provisioning.failing_workloads import find_pods_of_failing_workloads
from agent.core.scheduling.pod_classification import pods_launched_for
from agent.core.scheduling.taints import (
    first_untolerated_taint,
    format_taint,
    has_just_joined,
    is_ephemeral,
    is_startup_taint,
    tolerates,
)
from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import Backoffs
from agent.core.state.cluster import ClusterState
from agent.model.inputs.stored_state import Backoff
from agent.model.kubernetes import Node, NodeClaim, NodePool, Pod, Taint
from agent.model.names import PodKey
from agent.model.plan import Notice
from agent.model.reasons import Reason

_MAX_TAINTED_NODES: Final = 2
"""Launches for a pod stop when taints keep it off this many of its new nodes. One such node may be an accident."""
_MIN_NODES_OF_RECURRING_TAINT: Final = 2
"""Once this many new nodes have had a taint, the pool's warning lasts even after the taint is gone."""
_MAX_LISTED_NODES: Final = 2
_NODE_STATE_TAINT_PREFIXES: Final = (
    "node.kubernetes.io/",
    "node.cloudprovider.kubernetes.io/",
    "joinery.sh/",
    "karpenter.sh/",
)
"""These taints say that one node is unhealthy, starting or being removed. The next node may well be fine."""


class _RepelledPod(NamedTuple):
    """A pod that an undeclared taint keeps off the node that was launched for it."""

    pod: PodKey
    claim: NodeClaim
    node: Node
    taint: Taint


def find_blocked_pods(
    cluster: ClusterState, pods: Iterable[Pod], retried: Collection[PodKey] = ()
) -> dict[PodKey, Reason]:
    """Return the pods for which no more nodes are launched, each with the reason.

    A pod is blocked while its launches are backing off, if its workload fails on two nodes that were launched for it,
    or if taints keep it off two such nodes. The ``retried`` pods are to be tried on one new node, so they are not
    blocked just because kube-scheduler has rejected them on the existing ones.
    """
    pods = tuple(pods)
    reason_by_pod = pods_in_backoff(cluster, pods, retried) | find_pods_of_failing_workloads(cluster, pods)

    repelled_by_pod: dict[PodKey, list[_RepelledPod]] = defaultdict(list)
    for repelled in _find_repelled_pods(cluster, pods):
        # `joinery resume` allows new attempts, so the nodes from before it do not count.
        if not cluster.snapshot.configmap.is_resumed_since(repelled.node.meta.created_at):
            repelled_by_pod[repelled.pod].append(repelled)
    for pod_key, attempts in repelled_by_pod.items():
        if len(attempts) >= _MAX_TAINTED_NODES:
            reason_by_pod[pod_key] = _runaway_reason(attempts)
    return reason_by_pod


def find_undeclared_taints(cluster: ClusterState, pods: Iterable[Pod]) -> tuple[list[Notice], Backoffs]:
    """Find the taints that keep pods off new nodes, although the NodePool does not declare them.

    Returns warnings for the pools, and the records that have changed. There is one record for each pool and taint key.
    It is stored as a ``Backoff`` whose ``tries`` counts the nodes that had the taint, but it delays no launch.

    A warning ends when the taint is gone. If two or more nodes had the taint, it lasts until the record expires.
    """
    now = cluster.snapshot.now
    stored_records = backoffs.of_kind(backoffs.stored_in(cluster.snapshot), BackoffKind.UNDECLARED_TAINT)
    changed_records: dict[str, Backoff] = {}
    records_of_present_taints: dict[str, Backoff] = {}

    def join_order(repelled: _RepelledPod) -> tuple[datetime, str]:
        return repelled.node.meta.created_at or now, repelled.claim.name

    for repelled in sorted(_find_repelled_pods(cluster, pods, test_all_nodes=True), key=join_order):
        pool = cluster.pools_by_name.get(repelled.claim.pool) if repelled.claim.pool is not None else None
        # The NodeClaim does not declare the taint, but the user may have added it to the pool since the launch.
        if pool is None or not has_just_joined(repelled.node, now) or _is_declared(repelled.taint, pool):
            continue
        key = f"{pool.name}/{repelled.taint.key}"  # stored, so a new format would restart the counts
        record = changed_records.get(key) or stored_records.get(key)
        # A record names the last node that it has counted, so that each node counts once however often it is seen.
        # ``_count_tainted_node`` stores that node's join time as ``failed_at``.
        if record is None or join_order(repelled) > (record.failed_at, record.claim):
            record = _count_tainted_node(cluster, pool, repelled, record)
            changed_records[key] = record
        records_of_present_taints[key] = record

    records_to_report = _only_recurring(stored_records | changed_records) | records_of_present_taints
    notices = _pool_warnings(cluster, records_to_report)
    return notices, backoffs.by_stored_key(BackoffKind.UNDECLARED_TAINT, changed_records)


def recurring_taints(stored: Mapping[str, Backoff]) -> dict[str, Backoff]:
    """Return the records of the undeclared taints that several new nodes have had, from all ``stored`` back-offs."""
    return _only_recurring(backoffs.of_kind(stored, BackoffKind.UNDECLARED_TAINT))


def _only_recurring(records: Mapping[str, Backoff]) -> dict[str, Backoff]:
    return {key: record for key, record in records.items() if record.tries >= _MIN_NODES_OF_RECURRING_TAINT}


def _pool_warnings(cluster: ClusterState, records: Mapping[str, Backoff]) -> list[Notice]:
    """Return a warning for each record whose NodePool still exists."""
    notices = []
    for _, record in sorted(records.items()):
        pool = cluster.pools_by_name.get(record.pool)
        if pool is not None:
            notices.append(Notice("NodePool", pool.name, record.reason, uid=pool.meta.uid))
    return notices


def _find_repelled_pods(
    cluster: ClusterState, pods: Iterable[Pod], *, test_all_nodes: bool = False
) -> Iterator[_RepelledPod]:
    """Yield the ``pods`` that cannot run on the node that was launched for them, because of an undeclared taint.

    With ``test_all_nodes``, this also checks the nodes that were not launched for particular pods. Such a node is
    tested with the first pod that tolerates its declared taints.
    """
    tainted_nodes = []
    for claim in cluster.snapshot.claims:
        node = cluster.node_of(claim)
        if node is None or not node.taints:
            continue
        if taints := _undeclared_node_taints(claim, node, cluster.snapshot.now):
            tainted_nodes.append((claim, node, taints))
    if not tainted_nodes:
        return

    pod_by_key = {pod.key: pod for pod in pods}
    for claim, node, taints in tainted_nodes:
        keys_to_test = pods_launched_for(claim)
        if not keys_to_test and test_all_nodes:
            tolerating_keys = (key for key, pod in pod_by_key.items() if tolerates(pod.tolerations, claim.taints))
            keys_to_test = tuple(islice(tolerating_keys, 1))
        for key in keys_to_test:
            if key not in pod_by_key:
                continue
            taint = first_untolerated_taint(pod_by_key[key].tolerations, taints)
            if taint is not None:
                yield _RepelledPod(key, claim, node, taint)


def _undeclared_node_taints(claim: NodeClaim, node: Node, now: datetime) -> tuple[Taint, ...]:
    """Return the taints that the node has but its NodeClaim does not declare; none if the node is being removed.

    Taints about the node's state, such as not-ready, are ignored. So are well-known startup taints, unless they are
    still there on an initialized node that is no longer new.
    """
    if claim.meta.deleted_at is not None or node.is_disrupted:
        return ()
    should_have_started = claim.is_true("Initialized") and not has_just_joined(node, now)
    taints = []
    for taint in node.taints:
        if _is_declared(taint, claim) or taint.key.startswith(_NODE_STATE_TAINT_PREFIXES):
            continue
        if not is_ephemeral(taint) or (should_have_started and is_startup_taint(taint.key)):
            taints.append(taint)
    return tuple(taints)


def _is_declared(taint: Taint, owner: NodeClaim | NodePool) -> bool:
    """Return whether the owner has a taint or startup taint with the same key and effect."""
    declared_taints = (*owner.taints, *owner.startup_taints)
    return any(declared.key == taint.key and declared.effect == taint.effect for declared in declared_taints)


def _count_tainted_node(
    cluster: ClusterState, pool: NodePool, repelled: _RepelledPod, previous: Backoff | None
) -> Backoff:
    """Return the record of an undeclared taint, with one more node counted than in the ``previous`` record."""
    message = (
        f"the taint {format_taint(repelled.taint)} kept pods off their new node {repelled.node.name}, so those pods "
        "need a second node. If the taint is temporary, add it to the NodePool's startupTaints; if it is permanent, "
        "add it to the NodePool's taints"
    )
    kind = BackoffKind.UNDECLARED_TAINT
    joined_at = repelled.node.meta.created_at or cluster.snapshot.now
    return backoffs.after_failure(
        cluster, kind, previous, Reason(kind.code, message), pool=pool, claim=repelled.claim.name, failed_at=joined_at
    )


def _runaway_reason(attempts: list[_RepelledPod]) -> Reason:
    """Return why a pod gets no more nodes. ``attempts`` has one entry for each node that a taint keeps it off."""
    descriptions = sorted(f"{attempt.node.name} has {format_taint(attempt.taint)}" for attempt in attempts)
    examples = ", ".join(descriptions[:_MAX_LISTED_NODES])
    message = (
        f"{len(attempts)} nodes were launched for the pod, but it does not tolerate their taints ({examples}), so no "
        "more are launched. Find out what sets the taint. If the taint is temporary, add it to the NodePool's "
        "startupTaints; otherwise tolerate or remove it. To try new nodes anyway: `joinery resume`"
    )
    return Reason("FailedScheduling", message)
