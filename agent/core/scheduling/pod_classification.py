"""Classifies pods in the ways that provisioning, disruption and draining must all agree on.

* Does it need a node now? See ``find_pending_pods``.
* Would it need another node if its own were removed? See ``is_reschedulable``, and then the module ``displaced_pods``.
* How disruptive is its eviction? See ``eviction_cost``. Whether it may be evicted is in ``eviction_rules``.

A *gang* is a group of pods that their scheduler starts all together or not at all. A pod is *tied to its node* if it
serves only that node, as DaemonSet pods and static pods do.
"""

from collections import Counter
from collections.abc import Collection, Iterable
from datetime import datetime, timedelta
from typing import Final

import msgspec

from agent.core.scheduling.taints import tolerates
from agent.core.scheduling.unrepeatable_work import never_started
from agent.core.state.cluster import ClusterState
from agent.core.state.local_volumes import LocalVolume
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import NodeClaim, Pod, Taint
from agent.model.names import NodeName, PodKey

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
