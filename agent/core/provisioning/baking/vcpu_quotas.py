"""Keeps baking, which is optional, from using the last vCPUs of an EC2 quota, which nodes may need.

A *builder* is the instance whose disk becomes a baked image. It is not a node.
"""

from typing import Final

from agent.core.lifecycle.image_bakes import builder_capacity
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Node, NodeClaim
from agent.model.names import ClassName
from agent.model.vcpu_quotas import quota_group, quota_name

_SPARE_VCPUS: Final = 16
"""How much of a quota must stay free. EC2 may need a minute to give the vCPUs of a terminated instance to a node."""
_DEFAULT_BUILDER_VCPUS: Final = 2
"""What a builder counts for while its instance type is not known."""


def why_quota_is_tight(cluster: ClusterState, node_class: ClassName, instance_type: str, capacity_type: str) -> str:
    """Return a message if one more such instance would leave pods fewer than ``_SPARE_VCPUS`` of EC2's quota.

    Return "" if it would not, or if the quota is not known. Only the cluster's own instances are counted. If foreign
    instances fill the quota, EC2 rejects the launch of a node, and ``progress`` then cancels the bake.
    """
    baking = cluster.snapshot.baking
    group = quota_group(instance_type, capacity_type)
    quota = baking.quotas.get(f"{group}/{capacity_type}") if baking is not None else None
    if quota is None:
        return ""
    used = cluster.once(_used_vcpus, group, capacity_type)
    needed = _vcpus_of_type(cluster, node_class, instance_type)
    if quota - used - needed >= _SPARE_VCPUS:
        return ""
    name = quota_name(instance_type, capacity_type)
    return (
        "Joinery is not building or testing a faster-starting AMI, because the extra instance does not fit in the EC2 "
        f'quota "{name}" ({quota} vCPUs), of which Joinery keeps {_SPARE_VCPUS} vCPUs free for new nodes'
    )


def _used_vcpus(cluster: ClusterState, group: str, capacity_type: str) -> int:
    """Return how many vCPUs the cluster's nodes and builders use of the quota for a group of instance families."""

    def counts_in_quota(instance_type: str, *, is_spot: bool) -> bool:
        # An instance of unknown type could be in any group.
        is_in_group = not instance_type or quota_group(instance_type, capacity_type) == group
        return is_in_group and is_spot == (capacity_type == "spot")

    nodes_without_claim = [node for node in cluster.snapshot.nodes if cluster.claim_of(node.name) is None]
    nodes: list[NodeClaim | Node] = [*cluster.snapshot.claims, *nodes_without_claim]
    used = 0
    for node in nodes:
        labels = node.meta.labels
        if counts_in_quota(labels.get(names.INSTANCE_TYPE, ""), is_spot=labels.get(names.CAPACITY_TYPE) == "spot"):
            used += node.capacity.cpu_milli // 1000
    for builder in builder_capacity.list_builders(cluster):
        # EC2 does not count a stopped instance.
        if builder.state != "stopped" and counts_in_quota(builder.instance_type, is_spot=False):
            node_class = ClassName(builder.tags.get(names.TAG_CLASS, ""))
            used += _vcpus_of_type(cluster, node_class, builder.instance_type)
    return used


def _vcpus_of_type(cluster: ClusterState, node_class: ClassName, type_name: str) -> int:
    instance_type = cluster.find_instance_type(node_class, type_name)
    return instance_type.capacity.cpu_milli // 1000 if instance_type is not None else _DEFAULT_BUILDER_VCPUS
