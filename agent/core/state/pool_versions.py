"""Identifies the current version of a NodePool and its EC2NodeClass, so that a later edit can be noticed."""

from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.ec2 import NodeClass
from agent.model.kubernetes import NodePool


def hash_annotations(pool: NodePool | None, node_class: NodeClass | None) -> dict[str, str]:
    """Return the hash annotations for a new NodeClaim. It drifts once its NodePool's or EC2NodeClass's hash differs."""
    annotations: dict[str, str] = {}
    if pool is not None and pool.hash:
        annotations[names.NODEPOOL_HASH] = pool.hash
        annotations[names.NODEPOOL_HASH_VERSION] = pool.hash_version
    if node_class is not None and node_class.hash:
        annotations[names.NODECLASS_HASH] = node_class.hash
        annotations[names.NODECLASS_HASH_VERSION] = node_class.hash_version
    return annotations


def pool_and_class_generations(cluster: ClusterState, pool: NodePool) -> tuple[int, int]:
    """Return ``metadata.generation`` of the NodePool and of its EC2NodeClass; 0 for a missing class.

    Callers compare them with earlier values to notice an edit, which may have fixed whatever was failing.
    """
    node_class = cluster.node_classes_by_name.get(pool.node_class)
    class_generation = node_class.meta.generation if node_class else 0
    return pool.meta.generation, class_generation
