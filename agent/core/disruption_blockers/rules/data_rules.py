"""The rules that block a node's disruption because data on its disks or in its pods could be lost or corrupted.

Each ``blocked_by_…`` function returns a blocker, or None if it does not block the node. ``blocking_rules.RULES`` says
to which reasons for disruption it applies.

*Disposable* data is data that the user has allowed Joinery to lose. An *overlap* is the time in which an evicted pod
and its replacement both run, and so both write to their volume.

Evicted or not, every pod stops with its node. So the rules look at all pods on the node, except where they ask whether
a pod could run elsewhere: ``Candidate.pods`` has only those that need another node.

The two ``…_cause`` functions judge one pod, wherever it runs. Reports use them to predict what a pod would block.
"""

from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate, all_pods_of
from agent.core.disruption_blockers.unmovable_pods import pinned_pods
from agent.core.draining import single_replica_overlap
from agent.core.draining.workloads.disposable_pods import mark_disposable_commands
from agent.core.draining.workloads.downtime_causes import DowntimeCause
from agent.core.draining.workloads.pod_storage import (
    DataLocation,
    data_location_of,
    loses_data_on_eviction,
    sign_of_data,
)
from agent.core.scheduling.pod_classification import local_volumes_of
from agent.core.state.cluster import ClusterState
from agent.core.state.local_volumes import describe_blocking_data
from agent.model import names
from agent.model.kubernetes import Pod
from agent.model.names import NodeName
from agent.model.reasons import format_monthly_price


def blocked_by_data_on_disks(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node with data on its disks that is not disposable, whether or not a pod uses it."""
    volumes = cluster.local_volumes.get(candidate.node.name, ())
    protected_volume = next((volume for volume in volumes if not volume.is_disposable), None)
    if protected_volume is None:
        return None
    is_caused_by_pod = any(disk_data_cause(cluster, pod) is not None for pod in candidate.pods)
    return DisruptionBlocker(
        source=protected_volume.owner,
        message=describe_blocking_data(volumes, price_text=_describe_monthly_price(candidate)),
        kind=BlockerKind.DATA,
        cause=DowntimeCause.NODE_DISK if is_caused_by_pod else None,
    )


def disk_data_cause(cluster: ClusterState, pod: Pod) -> DowntimeCause | None:
    """Return ``NODE_DISK`` if the pod keeps data that is not disposable on its node's disk, else None."""
    return DowntimeCause.NODE_DISK if data_location_of(cluster, pod) is DataLocation.NODE_DISK else None


def blocked_by_pod_data(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node with a pod that seems to have data in an emptyDir or in its memory."""
    if _is_down_for_good(cluster, candidate):
        return None  # that data is already lost
    pods = cluster.once(_pods_with_data, candidate.node.name)
    if not pods:
        return None

    pod = pods[0]
    owners = [cluster.disposable.owner_of(data_pod) for data_pod in pods]
    first_owner, *other_owners = dict.fromkeys(owners)  # without duplicates
    others = f", and so may {', '.join(map(str, other_owners))}" if other_owners else ""
    price = f" ({format_monthly_price(candidate.price)})" if candidate.price else ""
    message = (
        f"{first_owner} may have data that eviction would destroy (it uses {sign_of_data(cluster, pod)}){others}"
        f", so the node{price} is kept; move the data to a PersistentVolume or, to accept its loss: "
        f"{mark_disposable_commands(cluster, pods)}"
    )
    return DisruptionBlocker(f"Pod {pod.key}", message, BlockerKind.DATA, cause=pod_data_cause(cluster, pod))


def pod_data_cause(cluster: ClusterState, pod: Pod) -> DowntimeCause | None:
    """Return where the pod has data to lose: ``EMPTY_DIR``, ``DATA_STORE`` for its memory, or None if it has none."""
    if not loses_data_on_eviction(cluster, pod):
        return None
    is_in_empty_dir = data_location_of(cluster, pod) is DataLocation.EMPTY_DIR
    return DowntimeCause.EMPTY_DIR if is_in_empty_dir else DowntimeCause.DATA_STORE


def _pods_with_data(cluster: ClusterState, node_name: NodeName) -> list[Pod]:
    return [pod for pod in cluster.pods_by_node.get(node_name, ()) if loses_data_on_eviction(cluster, pod)]


def blocked_by_volume_in_use(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node with a pod that uses a local volume, even a disposable one. That pod can run nowhere else."""
    if candidate.node.name not in cluster.local_volumes:
        return None
    for pod in candidate.pods:
        if pod in candidate.must_finish_pods:
            continue  # ``blocked_by_unrepeatable_work`` reports it
        if volumes := local_volumes_of(cluster, pod):
            message = f"pod {pod.key} uses PersistentVolumeClaim {volumes[0].pvc_key}, which is on its disk"
            return DisruptionBlocker(f"Pod {pod.key}", message, BlockerKind.DATA, cause=DowntimeCause.LOCAL_VOLUME)
    return None


def blocked_by_pinned_pod(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node that a long-running pod selects by hostname. The pod may have data there."""
    node = candidate.node
    hostname = node.meta.labels.get(names.HOSTNAME, node.name)
    pod = cluster.once(pinned_pods).get(hostname)
    if pod is None:
        return None
    message = (
        f"pod {pod.key} can run only on this node, which it selects by {names.HOSTNAME}; remove that label from its "
        "nodeSelector or affinity, or, if the pod is a per-node agent that is not needed once the node is gone, add "
        "the pod to the setting nodePods"
    )
    return DisruptionBlocker(f"Pod {pod.key}", message, BlockerKind.DATA, cause=DowntimeCause.PINNED)


def blocked_by_overlap(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node if an eviction would cause an overlap, which the pod's Recreate Deployment is meant to avoid."""
    for pod in all_pods_of(cluster, candidate):
        message = single_replica_overlap.why_eviction_is_unsafe(cluster, pod)
        if message and not _is_down_for_good(cluster, candidate):
            return DisruptionBlocker(f"Pod {pod.key}", message, BlockerKind.OVERLAP, cause=DowntimeCause.OVERLAP)
    return None


def _is_down_for_good(cluster: ClusterState, candidate: Candidate) -> bool:
    """Return whether the node is NotReady and is not expected to come back, so that the data in its pods is lost."""
    if candidate.node.ready == "True":
        return False
    claim = candidate.claim
    instance = cluster.instance_of_claim(claim)
    fails_status_check = (
        claim.uid in cluster.snapshot.in_process_state.failed_checks
        or names.FAILED_STATUS_CHECK in claim.meta.annotations
    )
    is_stopped_or_terminated = instance is not None and instance.state not in {"pending", "running"}
    is_due_for_repair = candidate.node.name in cluster.nodes_due_for_repair
    return fails_status_check or is_stopped_or_terminated or is_due_for_repair


def _describe_monthly_price(candidate: Candidate) -> str:
    """Return the node's price as text to append to a message, or "" if it is not known."""
    return f"; the node costs {format_monthly_price(candidate.price)}" if candidate.price else ""
