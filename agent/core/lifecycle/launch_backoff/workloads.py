"""Says which pods share a launch back-off.

Failures are counted per workload, that is, by the UID of the pods' owner, because a pod that is lost with its node
comes back under another name.
"""

from typing import Final

from agent.core.scheduling.pod_classification import is_reschedulable
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import NodeClaim, Pod

ANY_REVISION: Final = ""
"""The revision of a pod that has none, and of a back-off that applies to every revision of its workload."""


def workload_id_of(pod: Pod) -> str:
    """Return the ID of the pod's workload, under which failures are counted: its owner's UID, else its UID or key."""
    return pod.owner_uid or pod.meta.uid or pod.key


def revision_of(pod: Pod | None) -> str:
    """Return the revision of a StatefulSet's pod, or ``ANY_REVISION`` for other pods.

    A back-off applies only to the revision that failed. A Deployment needs none: each revision has its own ReplicaSet.
    """
    return pod.meta.labels.get(names.CONTROLLER_REVISION_HASH, ANY_REVISION) if pod is not None else ANY_REVISION


def reschedulable_pods(cluster: ClusterState, claim: NodeClaim) -> list[Pod]:
    """Return the pods on the NodeClaim's node that would need another node without it."""
    node = cluster.node_of(claim)
    if node is None:
        return []
    return [pod for pod in cluster.pods_by_node.get(node.name, ()) if is_reschedulable(pod)]
