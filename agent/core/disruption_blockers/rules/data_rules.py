"""The rules that block a node's disruption because data could be lost or corrupted.

Each ``blocked_by_…`` function returns a blocker, or None if it does not block the node. ``blocking_rules.RULES`` says
to which reasons for disruption it applies.

*Disposable* data is data that the user has allowed Joinery to lose. A *node pod* is one that an operator or a storage
driver runs for its node, such as Longhorn's instance manager. In a *switchover*, Joinery cordons the node so that the
operator lifts that pod's PodDisruptionBudget (PDB).

Choose the blocker's kind with care. ``NODE_POD_PDB`` may end once the node is cordoned or drained, so Joinery may do
both despite it (``switchovers``, ``blocking_rules``). ``DATA`` allows neither.

If ``Candidate.only_pod`` is set, the question is whether that one pod would block whichever node it ran on.
"""

from typing import Final

from msgspec.structs import replace

from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate, all_pods_of
from agent.core.disruption_blockers.rules.pod_rules import pdb_blocker_of
from agent.core.disruption_blockers.unmovable_pods import pinned_pods
from agent.core.draining import single_replica_overlap
from agent.core.draining.workloads import longhorn_replicas
from agent.core.draining.workloads.downtime_causes import DowntimeCause
from agent.core.draining.workloads.pod_storage import (
    DataLocation,
    data_location_of,
    has_data_to_lose,
    mark_disposable_commands,
    sign_of_data,
)
from agent.core.scheduling.eviction_rules import pdb_selects
from agent.core.scheduling.pod_classification import is_active, local_volumes_of
from agent.core.state import backoffs
from agent.core.state.cluster import ClusterState
from agent.core.state.local_volumes import describe_blocking_data
from agent.model import names
from agent.model.kubernetes import Node, Pod
from agent.model.names import NodeName
from agent.model.reasons import format_monthly_price

_INSTANCE_MANAGER_HINT: Final = "Longhorn starts its instance manager only on a node that is ready and not cordoned"


def blocked_by_data_on_disks(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node with data on its disks that is not disposable, whether or not a pod uses it."""
    volumes = cluster.local_volumes.get(candidate.node.name, ())
    protected_volume = next((volume for volume in volumes if not volume.is_disposable), None)
    if protected_volume is None and not candidate.only_pod:
        return None  # for a real node, only its volumes decide; its pods merely supply the ``cause``

    # ``only_pod`` would put its data on any node, even if its present one has none.
    pods = (candidate.only_pod,) if candidate.only_pod else candidate.pods
    has_pod_with_disk_data = any(data_location_of(cluster, pod) is DataLocation.NODE_DISK for pod in pods)
    if protected_volume is None and not has_pod_with_disk_data:
        return None
    return DisruptionBlocker(
        source=protected_volume.owner if protected_volume is not None else "",
        message=describe_blocking_data(volumes, price_text=_describe_monthly_price(candidate)),
        kind=BlockerKind.DATA,
        cause=DowntimeCause.NODE_DISK if has_pod_with_disk_data else None,
    )


def blocked_by_pod_data(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node with a pod that seems to have data in an emptyDir or in its memory."""
    if candidate.only_pod:
        pods = [candidate.only_pod] if has_data_to_lose(cluster, candidate.only_pod) else []
    elif _is_down_for_good(cluster, candidate):
        return None  # that data is already lost
    else:
        pods = cluster.once(_pods_with_data, candidate.node.name)
    if not pods:
        return None

    pod = pods[0]
    owners = [cluster.disposable.owner_of(data_pod) for data_pod in pods]
    first_owner, *other_owners = dict.fromkeys(owners)  # without duplicates
    others = f", and so may {', '.join(map(str, other_owners))}" if other_owners else ""
    message = (
        f"{first_owner} may have data that eviction would destroy (it has {sign_of_data(cluster, pod)}){others}"
        f"{_describe_monthly_price(candidate)}; copy the data to a volume or, to allow its loss: "
        f"{mark_disposable_commands(cluster, pods)}"
    )
    is_in_empty_dir = data_location_of(cluster, pod) is DataLocation.EMPTY_DIR
    cause = DowntimeCause.EMPTY_DIR if is_in_empty_dir else DowntimeCause.DATA_STORE
    return DisruptionBlocker(f"Pod {pod.key}", message, BlockerKind.DATA, cause=cause)


def _pods_with_data(cluster: ClusterState, node_name: NodeName) -> list[Pod]:
    return [pod for pod in cluster.pods_by_node.get(node_name, ()) if has_data_to_lose(cluster, pod)]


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
    """Block a node if an eviction would let a Recreate Deployment run twice on a shared volume."""
    for pod in all_pods_of(cluster, candidate):
        message = single_replica_overlap.why_eviction_is_unsafe(cluster, pod)
        if message and not _is_down_for_good(cluster, candidate):
            return DisruptionBlocker(f"Pod {pod.key}", message, BlockerKind.OVERLAP, cause=DowntimeCause.OVERLAP)
    return None


def blocked_by_last_longhorn_replica(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node that has the last healthy replica of a Longhorn volume."""
    node = candidate.node
    message = longhorn_replicas.describe_last_replica(cluster, node.name)
    if not message:
        return None
    has_instance_manager = any(
        longhorn_replicas.serves_last_replica(cluster, pod) for pod in _running_pods(cluster, node)
    )
    if not has_instance_manager:
        return DisruptionBlocker(f"Node {node.name}", f"{message}. {_INSTANCE_MANAGER_HINT}", BlockerKind.DATA)

    # While its instance manager runs, Longhorn can copy the replica. So this is treated like that pod's PDB.
    failed_switchover = backoffs.find_active(cluster.snapshot, backoffs.BackoffKind.SWITCHOVER, candidate.claim.name)
    until = failed_switchover.until if failed_switchover is not None else None
    return DisruptionBlocker(f"Node {node.name}", message, BlockerKind.NODE_POD_PDB, until)


def blocked_by_node_pod(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node if the PDB of a node pod allows no eviction. That is how Longhorn protects its data."""
    for pod in cluster.pods_by_node.get(candidate.node.name, ()):
        if not pod.belongs_to_node:
            continue
        # A PDB does not protect unready and terminating pods. But all pods of an unreachable node look like that, and
        # its data still needs protection.
        as_if_healthy = replace(pod, ready=True, meta=replace(pod.meta, deleted_at=None))
        blocker = pdb_blocker_of(cluster, candidate, as_if_healthy)
        if blocker is not None:
            return replace(blocker, kind=BlockerKind.NODE_POD_PDB)
    return None


def blocked_by_missing_node_pod(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node if Longhorn's PDB for it allows no eviction, but selects no running pod.

    That happens after an outage of the node. There is then no pod whose eviction could be rejected to protect the data.
    During the outage, the pod is still listed, so ``blocked_by_node_pod`` applies instead, and allows a switchover.
    """
    for pdb in longhorn_replicas.instance_manager_pdbs(cluster, candidate.node.name):
        if pdb.disruptions_allowed:
            continue
        if not any(pdb_selects(pdb, pod) for pod in _running_pods(cluster, candidate.node)):
            pdb_name = f"PodDisruptionBudget {pdb.key}"
            message = (
                f"{pdb_name} may guard the only copy of a volume, and the Longhorn instance manager pod that it "
                f"selects is not running. {_INSTANCE_MANAGER_HINT}; delete the budget only if losing the data is "
                "acceptable"
            )
            return DisruptionBlocker(pdb_name, message, BlockerKind.DATA)
    return None


def _running_pods(cluster: ClusterState, node: Node) -> list[Pod]:
    """Return the pods that run on the node or, if it is NotReady, that ran when it last reported."""
    running_pods = [pod for pod in cluster.pods_by_node.get(node.name, ()) if pod.phase == "Running"]
    if node.ready != "True":
        return running_pods  # Kubernetes deletes the pods of an unreachable node, so terminating ones count too
    return [pod for pod in running_pods if is_active(pod)]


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
