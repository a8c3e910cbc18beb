"""Finds the pods that must not be evicted, because two copies would then write to one volume.

A ReplicaSet creates the successor as soon as the old pod begins to stop. Only a rollout with the strategy Recreate
waits until that pod is gone: kubernetes.io/docs/concepts/workloads/controllers/deployment/#recreate-deployment.
"""

from datetime import timedelta
from typing import Final

from agent.core.draining.eviction_order import Drain
from agent.core.draining.workloads.workload_replicas import topmost_owner
from agent.core.scheduling.do_not_disrupt import may_be_lost
from agent.core.scheduling.pod_classification import is_active
from agent.core.scheduling.volume_limits import EBS
from agent.core.scheduling.volumes import storage_of
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.commands import allow_eviction
from agent.model.kubernetes import Pod
from agent.model.user_messages import shell

ENDED_WITHIN: Final = timedelta(minutes=2)
"""How long after its deadline an instance that EC2 takes back may still run its pods."""


def why_not_evicted(cluster: ClusterState, pod: Pod) -> str:
    """Return a sentence with the safe way to move the pod if an eviction would run it twice on a volume, else ""."""
    if not (pod.claims or pod.writes_to_network_volume) or not is_active(pod) or pod.phase != "Running":
        return ""
    owner = topmost_owner(pod, cluster.snapshot.workloads)
    if owner is None or not owner.recreates or owner.replicas != 1 or may_be_lost(pod.meta):
        return ""
    shared = [name for name in pod.claims if _is_shared(cluster, f"{pod.meta.namespace}/{name}")]
    if not (shared or pod.writes_to_network_volume):
        return ""
    volume = f"PersistentVolumeClaim {shared[0]}" if shared else "its network volume"
    namespace = pod.meta.namespace
    return (
        f"Deployment {namespace}/{owner.meta.name} has the strategy Recreate, but after an eviction its new "
        f"pod would write to {volume} before the old one has stopped; to move it safely, which takes it down until "
        f"the new pod runs: `kubectl cordon {shell(pod.node_name or 'NODE')}`, and then: "
        f"`kubectl rollout restart deployment -n {shell(namespace, owner.meta.name)}`; or, if it may run twice: "
        f"{allow_eviction(namespace, pod.meta.name)}"
    )


def left_to_ec2(cluster: ClusterState, drain: Drain) -> list[Pod]:
    """Return the pods that run until EC2 takes their instance. No hold keeps that node, so the drain spares them."""
    claim, deadline = drain.departure.claim, drain.departure.deadline
    if claim is None or claim.interruption is None or drain.departure.is_hurried:
        return []
    if deadline is None or cluster.snapshot.now >= deadline + ENDED_WITHIN:
        return []
    return [pod for pod in drain.waiting if why_not_evicted(cluster, pod)]


def _is_shared(cluster: ClusterState, key: str) -> bool:
    """Return whether two nodes can write to the claim's volume at once.

    ReadWriteOnce is enforced only when a volume is attached, and one such as NFS or EFS never is.
    """
    storage = storage_of(cluster)
    claim = storage.claims.get(key)
    if claim is None or claim.single_pod or claim.traits.access_modes == ("ReadOnlyMany",):
        return False
    volume = storage.volumes.get(claim.volume)
    if volume is None:
        return "ReadWriteMany" in claim.traits.access_modes
    if any(term.key == names.HOSTNAME and len(term.values) == 1 for terms in volume.terms for term in terms):
        return False
    if "ReadWriteMany" in (*claim.traits.access_modes, *volume.traits.access_modes) or volume.nfs_server:
        return True
    return volume.driver not in {"", EBS} and volume.meta.name not in cluster.once(_attached_volumes)


def _attached_volumes(cluster: ClusterState) -> set[str]:
    return {attachment.volume for attachment in cluster.snapshot.attachments}
