"""Answers the questions about a pod that provisioning, disruption and draining must all answer in the same way.

* Does it need a node now? See ``find_pending_pods``.
* Will it need another node when its own is removed? See ``is_reschedulable`` and ``needs_replacement_capacity``.
* May it be evicted? See ``may_be_evicted``, and the functions about PodDisruptionBudgets (PDBs).
* How disruptive is its eviction? See ``eviction_cost``.

The three checks of PDBs differ. ``may_be_evicted`` asks whether a pod can ever be evicted,
``pdbs_blocking_eviction`` whether it can be now, and ``find_violated_pdb`` whether several pods can be now, together.

A *gang* is a group of pods that their scheduler starts all together or not at all. A pod is *tied to its node* if it
serves only that node, as DaemonSet pods and static pods do.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from datetime import datetime, timedelta
from typing import Final

import msgspec

from agent.core.scheduling.do_not_disrupt import find_pod_protection
from agent.core.scheduling.requirements import selector_matches
from agent.core.scheduling.selector_index import SelectorIndex, build_selector_index
from agent.core.scheduling.taints import tolerates
from agent.core.scheduling.unrepeatable_work import must_finish, never_started
from agent.core.state import backoffs
from agent.core.state.cluster import ClusterState
from agent.core.state.cordon_annotations import CordonReason, cordon_reason_of
from agent.core.state.local_volumes import LocalVolume
from agent.model import names
from agent.model.durations import parse_duration_or_none
from agent.model.kubernetes import Node, NodeClaim, Pod, PodDisruptionBudget, Taint
from agent.model.names import NodeName, PodKey
from agent.model.plan import Snapshot

PREEMPTION_TIMEOUT: Final = timedelta(minutes=2)
"""How long Joinery waits for a preempted pod to terminate. After that, a new node may well be ready sooner."""


# Pods that need a node now


def is_active(pod: Pod) -> bool:
    """Return whether the pod is neither finished nor terminating."""
    return not pod.is_finished and pod.meta.deleted_at is None


def is_pending(pod: Pod) -> bool:
    """Return whether the pod needs a node and kube-scheduler has found none. Karpenter calls this provisionable."""
    return (
        pod.unschedulable
        and pod.node_name is None
        and not pod.is_tied_to_node
        and not pod.is_finished
        and pod.meta.deleted_at is None  # a terminating pod would never use its new node
    )


def find_pending_pods(snapshot: Snapshot) -> tuple[Pod, ...]:
    """Return the pods to launch nodes for. Pods are left out while kube-scheduler preempts other pods for them."""
    # Testing ``unschedulable`` first saves a function call for each running pod.
    pods = [pod for pod in snapshot.pods if pod.unschedulable and is_pending(pod)]

    # A scheduler may stop at the first pod of a gang that does not fit, and never mark the others as unschedulable.
    pending_gangs = {(pod.meta.namespace, pod.gang) for pod in pods if pod.gang}
    if pending_gangs:
        for pod in snapshot.pods:
            is_unmarked_member = (pod.meta.namespace, pod.gang) in pending_gangs and not pod.unschedulable
            if is_unmarked_member and pod.node_name is None and is_active(pod):
                pods.append(pod)

    preemptors = find_preemptors(snapshot, pods)
    if not preemptors:
        return tuple(pods)
    return tuple(pod for pod in pods if pod.key not in preemptors)


def gang_sizes(pods: Iterable[Pod]) -> list[str]:
    """Return ``namespace/gang/size`` for each gang among the pods, as input for the batch window.

    The batch window treats each new string like a new pod, so it keeps waiting while a gang grows or shrinks.
    Otherwise nodes would be launched for the last pods of a gang that is being deleted.
    """
    sizes = Counter((pod.meta.namespace, pod.gang) for pod in pods if pod.gang)
    return [f"{namespace}/{gang}/{size}" for (namespace, gang), size in sizes.items()]


def find_preemptors(snapshot: Snapshot, pods: Iterable[Pod]) -> frozenset[PodKey]:
    """Return the keys of those pods that will soon get a node by preemption, and so need no new one.

    kube-scheduler shows a preemption by setting the pod's ``nominatedNodeName``.
    """
    nominated_pods = [pod for pod in pods if pod.nominated_node is not None]
    if not nominated_pods:
        return frozenset()
    nominated_nodes = {pod.nominated_node for pod in nominated_pods}
    own_nominations = _own_nominations(snapshot, nominated_nodes)
    taints_by_node = _taints_of_schedulable_nodes(snapshot)
    slow_pods = [
        pod for pod in snapshot.pods if pod.node_name in nominated_nodes and _is_slow_to_terminate(pod, snapshot.now)
    ]

    preemptors = []
    for pod in nominated_pods:
        node_name = pod.nominated_node
        if (pod.key, node_name) in own_nominations:  # no preemption: Joinery has set the field, not kube-scheduler
            continue
        node_accepts_pod = node_name in taints_by_node and tolerates(pod.tolerations, taints_by_node[node_name])
        if not node_accepts_pod:
            continue
        # A slow victim may take hours to terminate, or be stuck.
        has_slow_victim = any(victim.node_name == node_name and victim.priority < pod.priority for victim in slow_pods)
        if not has_slow_victim:
            preemptors.append(pod.key)
    return frozenset(preemptors)


def _own_nominations(
    snapshot: Snapshot, node_names: Collection[NodeName | None]
) -> set[tuple[PodKey, NodeName | None]]:
    """Return (pod, node) for each pod that Joinery nominates itself, because it launched one of these nodes for it."""
    nominations = set()
    for claim in snapshot.claims:
        if claim.node_name in node_names:
            nominations.update({(pod_key, claim.node_name) for pod_key in pods_launched_for(claim)})
    return nominations


def _taints_of_schedulable_nodes(snapshot: Snapshot) -> dict[str | None, tuple[Taint, ...]]:
    """Return the taints of each node that is not deleted, cordoned, or reserved for a ProvisioningRequest."""
    reserved_nodes = {claim.node_name for claim in snapshot.claims if names.BOOKED_FOR in claim.meta.annotations}
    taints_by_node: dict[str | None, tuple[Taint, ...]] = {}
    for node in snapshot.nodes:
        if node.meta.deleted_at is None and not node.unschedulable and node.name not in reserved_nodes:
            taints_by_node[node.name] = node.taints
    return taints_by_node


def _is_slow_to_terminate(pod: Pod, now: datetime) -> bool:
    """Return whether the pod's deletion was requested at least ``PREEMPTION_TIMEOUT`` ago and it uses resources."""
    if pod.meta.deleted_at is None or pod.is_finished:
        return False
    # deletionTimestamp is the end of the grace period, not the time of the request.
    grace_period = timedelta(seconds=pod.meta.deletion_grace_seconds or 0)
    time_since_request = now - pod.meta.deleted_at + grace_period
    return time_since_request >= PREEMPTION_TIMEOUT


def pods_launched_for(claim: NodeClaim | None) -> tuple[PodKey, ...]:
    """Return the pods that the NodeClaim was launched for, or none if its annotation is missing or unreadable."""
    if claim is None:
        return ()
    annotation = claim.meta.annotations.get(names.LAUNCHED_FOR_PODS)
    if not annotation:
        return ()
    try:
        return msgspec.json.decode(annotation, type=tuple[PodKey, ...])
    except msgspec.DecodeError:
        return ()


def name_stem(key: PodKey) -> str:
    """Return the part of a pod's key that its replacement pod will share: ``ns/web-5d8`` for ``ns/web-5d8-x7k2p``."""
    return key.rpartition("-")[0]


# Pods that need another node when theirs is removed


def is_reschedulable(pod: Pod) -> bool:
    """Return whether the pod would need another node if its node were removed, judging by the pod alone."""
    if pod.is_tied_to_node or pod.is_finished:
        return False
    # Other controllers have already replaced a terminating pod. A StatefulSet does so only once the pod is gone.
    return pod.meta.deleted_at is None or pod.owner_kind == "StatefulSet"


def needs_replacement_capacity(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether Joinery must find capacity for the pod before it removes the pod's node.

    That is so if the pod will be evicted, and its controller will recreate it. DaemonSet pods and finished pods can
    pass this test, so the caller must rule them out, for example with ``is_reschedulable``.
    """
    if not pod.owner_kind or is_expendable(cluster.snapshot, pod):  # nothing recreates a pod without an owner
        return False
    if must_finish(cluster.snapshot, pod):  # it runs to completion where it is
        return False
    # The user has marked the pod's local volume as disposable, so the volume is lost together with the node.
    if any(volume.is_disposable for volume in local_volumes_of(cluster, pod)):
        return False
    # A node repair deletes even protected pods within minutes, so ``may_be_evicted`` does not apply.
    if pod.node_name in cluster.nodes_due_for_repair:
        return not _is_terminating_after_failed_replacement(cluster, pod)
    return may_be_evicted(cluster, pod)


def _is_terminating_after_failed_replacement(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the pod is terminating on a node that is not drained yet, because its replacement failed.

    The next attempt at a repair does not wait for capacity for such a pod: if its zone gets no nodes, it would block
    all the node's other pods. A node is launched for it once the drain has begun.
    """
    claim = cluster.claim_of(pod.node_name or "")
    if claim is None or claim.meta.deleted_at is not None or pod.meta.deleted_at is None:
        return False
    return backoffs.find_last(cluster.snapshot, backoffs.BackoffKind.REPLACEMENT, claim.name) is not None


def is_expendable(snapshot: Snapshot, pod: Pod) -> bool:
    """Return whether the pod may only use spare capacity, so that no node is launched or kept for it.

    That is so if its priority is below the cutoff, as in Cluster Autoscaler. It is also so for a pod that runs only
    once and is stuck before its start.
    """
    return pod.priority < snapshot.settings.expendable_pods_priority_cutoff or never_started(snapshot, pod)


def local_volumes_of(cluster: ClusterState, pod: Pod) -> list[LocalVolume]:
    """Return the pod's volumes that are on the disks of its node."""
    if not pod.claims or pod.node_name is None:
        return []
    node_volumes = cluster.local_volumes.get(pod.node_name)
    if not node_volumes:
        return []
    pvc_keys = {f"{pod.meta.namespace}/{pvc_name}" for pvc_name in pod.claims}
    return [volume for volume in node_volumes if volume.pvc_key in pvc_keys]


def find_displaced_pods(cluster: ClusterState) -> tuple[Pod, ...]:
    """Return the pods that need capacity elsewhere before they are evicted, in a drain or for a database switchover.

    Pods that will never be evicted are left out, because their new capacity would remain unused.
    """
    pods = []
    for node in _nodes_to_drain(cluster):
        for pod in cluster.pods_to_drain(node.name):
            if is_reschedulable(pod) and needs_replacement_capacity(cluster, pod):
                pods.append(pod)
    for node in cluster.snapshot.nodes:
        pods += standbys_beside_primary(cluster, node)
    return tuple(pods)


def _nodes_to_drain(cluster: ClusterState) -> list[Node]:
    """Return the nodes that are being disrupted, followed by those that `joinery replace` has marked."""
    nodes = []
    for claim in cluster.snapshot.claims:
        if claim.is_being_removed and not _is_disruption_being_canceled(cluster, claim):
            node = cluster.node_of(claim)
            if node is not None:
                nodes.append(node)
    nodes += cluster.workers_being_replaced()
    # Some nodes are retained although their NodeClaim is deleted, for example because they have data.
    return [node for node in nodes if node.name not in cluster.retained_nodes]


def _is_disruption_being_canceled(cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether the disruption of the NodeClaim's node is about to be canceled, or is being canceled now."""
    # ``is_disruption_cancelled`` is False while an action on the NodeClaim is in progress. If a replacement has failed,
    # that action is the cancellation.
    has_action_in_progress = claim.name in cluster.snapshot.busy
    if has_action_in_progress and claim.meta.deleted_at is None and claim.interruption is None:
        return bool(cluster.failed_replacements(claim))
    return cluster.is_disruption_cancelled(claim)


def standbys_beside_primary(cluster: ClusterState, node: Node) -> list[Pod]:
    """Return the database standbys that must be evicted from a node that Joinery has cordoned for a switchover.

    CloudNativePG moves its primary off a cordoned node, but only if no standby shares that node. A primary is
    recognized by a PDB that allows no eviction, and a standby by having the same owner and no such PDB.
    """
    claim = cluster.claim_of(node.name) if node.unschedulable else None
    if claim is None or claim.is_being_removed:  # a drain evicts all pods anyway
        return []
    if cordon_reason_of(node, claim) is not CordonReason.SWITCHOVER:
        return []

    # Terminating pods are included. They still need capacity, because the operator recreates them once they are gone.
    pods = [pod for pod in cluster.pods_by_node.get(node.name, ()) if not (pod.is_finished or pod.is_tied_to_node)]
    primaries = [pod for pod in pods if is_active(pod) and pdbs_blocking_eviction(cluster, pod)]
    # The pods of a Deployment or a Job are not taken for a database's members, even if a PDB blocks one of them.
    database_uids = {pod.owner_uid for pod in primaries if pod.owner_kind not in {"ReplicaSet", "Job"}}
    standbys = (pod for pod in pods if pod.owner_uid in database_uids and pod not in primaries)
    return [pod for pod in standbys if needs_replacement_capacity(cluster, pod)]


# Whether a pod may be evicted


def may_be_evicted(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether no annotation protects the pod now, and no PDB blocks its eviction permanently."""
    if protected_until(pod, cluster.snapshot.now) is not None:
        return False
    pdbs = find_pdbs_of(cluster, pod)
    if len(pdbs) > 1:  # the Eviction API always rejects such a pod
        return False
    return not any(pdb.blocks and not _is_exempt_as_unready(pdb, pod) for pdb in pdbs)


def protected_until(pod: Pod, now: datetime) -> datetime | None:
    """Return until when an annotation protects the pod from disruption, or None if it is not protected now.

    ``datetime.max`` means forever. Only active pods are protected.
    """
    if not pod.meta.annotations or not is_active(pod):
        return None
    forever = datetime.max.replace(tzinfo=now.tzinfo)
    if find_pod_protection(pod) is not None:
        return forever

    # do-not-disrupt may also be a Go duration, which counts from the pod's start. An invalid value protects nothing.
    seconds = parse_duration_or_none(pod.meta.annotations.get(names.DO_NOT_DISRUPT))
    if not seconds:
        return None
    if pod.started_at is None:
        return forever
    try:
        until = pod.started_at + timedelta(seconds=seconds)
    except OverflowError:
        return forever
    return until if until > now else None


def find_pdbs_of(cluster: ClusterState, pod: Pod) -> list[PodDisruptionBudget]:
    """Return the PDBs that the Eviction API checks for the pod. It checks none if the pod's phase is Pending."""
    if pod.phase == "Pending" or pod.meta.namespace not in cluster.pdbs_by_namespace:
        return []
    return list(cluster.once_without_nodes(_pdb_index).selecting(pod))


def _pdb_index(cluster: ClusterState) -> SelectorIndex[PodDisruptionBudget]:
    return build_selector_index(cluster.snapshot.pdbs)


def pods_selected_by_pdb(cluster: ClusterState, pdb_key: str) -> list[Pod]:
    """Return all pods that the PDB with this ``namespace/name`` selects, whatever their phase."""
    return cluster.once(_all_pods_by_pdb).get(pdb_key, [])


def _all_pods_by_pdb(cluster: ClusterState) -> dict[str, list[Pod]]:
    return group_pods_by_pdb(cluster.snapshot.pdbs, cluster.snapshot.pods)


def group_pods_by_pdb(pdbs: Iterable[PodDisruptionBudget], pods: Iterable[Pod]) -> dict[str, list[Pod]]:
    """Return the pods that each PDB selects, by the PDB's key. A PDB without pods is left out."""
    index = build_selector_index(pdbs)
    selected_pods: dict[str, list[Pod]] = {}
    for pod in pods:
        for pdb in index.selecting(pod):
            selected_pods.setdefault(pdb.key, []).append(pod)
    return selected_pods


def pdb_selects(pdb: PodDisruptionBudget, pod: Pod) -> bool:
    """Return whether the PDB's selector matches the pod's labels. The caller must compare the namespaces."""
    return pdb.selector is not None and selector_matches(pdb.selector, pod.meta.labels)


def pdbs_blocking_eviction(cluster: ClusterState, pod: Pod) -> list[PodDisruptionBudget]:
    """Return the PDBs that prevent the pod's eviction now."""
    pdbs = find_pdbs_of(cluster, pod)
    if len(pdbs) > 1:  # the Eviction API always rejects such a pod
        return pdbs
    return [pdb for pdb in pdbs if not pdb_allows_evicting(pdb, [pod])]


def pdb_allows_evicting(pdb: PodDisruptionBudget, pods: Collection[Pod]) -> bool:
    """Return whether the PDB allows evicting all these pods at once, in addition to those that are already down.

    The PDB must select the pods. A pod that is listed twice counts once. Every check of a PDB's allowed disruptions
    should use this function.
    """
    counted_pods = {pod.key for pod in pods if not _is_exempt_as_unready(pdb, pod)}
    return len(counted_pods) <= pdb.disruptions_allowed


def pods_counted_by_pdbs(cluster: ClusterState, pods: Iterable[Pod]) -> dict[str, list[Pod]]:
    """Return those of the pods whose eviction would count against a PDB, by the PDB's key."""
    counted_pods: dict[str, list[Pod]] = {}
    for pod in pods:
        if not is_active(pod):
            continue
        for pdb in find_pdbs_of(cluster, pod):
            if not _is_exempt_as_unready(pdb, pod):
                counted_pods.setdefault(pdb.key, []).append(pod)
    return counted_pods


def find_violated_pdb(
    cluster: ClusterState, pods: Iterable[Pod], also_evicted: Mapping[str, list[Pod]] | None = None
) -> tuple[PodDisruptionBudget, list[Pod]] | None:
    """Return a PDB that evicting all these pods at once would violate, with the pods that it would lose, or None.

    ``also_evicted`` are other pods that are evicted at the same time, in the form that ``pods_counted_by_pdbs``
    returns.
    """
    also_evicted = also_evicted or {}
    for pdb_key, counted_pods in pods_counted_by_pdbs(cluster, pods).items():
        # Every counted pod has this PDB, so any of them serves to look it up.
        pdb = next(pdb for pdb in find_pdbs_of(cluster, counted_pods[0]) if pdb.key == pdb_key)
        lost_pods = [*counted_pods, *also_evicted.get(pdb_key, ())]
        if not pdb_allows_evicting(pdb, lost_pods):
            return pdb, lost_pods
    return None


def pdbs_with_unseen_evictions(cluster: ClusterState) -> set[str]:
    """Return the keys of the PDBs that have already counted an eviction which their pods do not show yet.

    The API server updates the PDB first, and the pod up to seconds later. The watch of pods may lag too.
    """
    pdb_keys: set[str] = set()
    for pdb in cluster.snapshot.pdbs:
        ready_count = sum(pod.ready and is_active(pod) for pod in pods_selected_by_pdb(cluster, pdb.key))
        if pdb.healthy is not None and pdb.healthy < ready_count:
            pdb_keys.add(pdb.key)
    return pdb_keys


def _is_exempt_as_unready(pdb: PodDisruptionBudget, pod: Pod) -> bool:
    """Return whether the pod is not ready, and the PDB lets unready pods be evicted now without counting them.

    Source: kubernetes.io/docs/tasks/run-application/configure-pdb/#unhealthy-pod-eviction-policy
    """
    return not pod.ready and (pdb.always_allow_unhealthy or pdb.is_met)


# The cost of evictions


def eviction_cost(pod: Pod) -> float:
    """Return how disruptive the pod's eviction is, from -10 to 10, by Karpenter's formula. An ordinary pod costs 1.

    The cost grows with the pod's priority, and with its disruption-cost annotation or else its pod-deletion-cost.
    """
    annotations = pod.meta.annotations
    annotation = annotations.get(names.DISRUPTION_COST, annotations.get(names.DELETION_COST, "0"))
    try:
        annotated_cost = int(annotation)
    except ValueError:
        annotated_cost = 0
    if not -(2**31) <= annotated_cost < 2**31:  # only 32-bit integers are valid
        annotated_cost = 0
    # 2**27 in the annotation, or 2**25 (about 34 million) of priority, weighs as much as one more pod.
    cost = 1.0 + annotated_cost / 2**27 + pod.priority / 2**25
    return max(-10.0, min(10.0, cost))


def node_disruption_cost(pods: Iterable[Pod]) -> float:
    """Return how disruptive it is to drain a node with these pods: 1 for the node, plus each positive eviction cost."""
    return 1.0 + sum(max(0.0, eviction_cost(pod)) for pod in pods)
