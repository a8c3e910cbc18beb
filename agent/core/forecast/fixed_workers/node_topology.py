"""Says which zone and labels an existing or planned node has, and which workloads are spread over several nodes.

A fixed worker (a node that Joinery did not launch) may lack the zone label, and a launch may leave the zone to EC2.
A forecast must rely only on what is certain.
"""

from collections import defaultdict
from typing import Final, NamedTuple

from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import Launch
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Meta, Node, Pod

UNKNOWN_ZONE: Final = ""


def zone_of(snapshot: Snapshot, node: Node) -> str:
    """Return a node's zone from its label or else from EC2, or "" if it is not known."""
    if zone := node.meta.labels.get(names.ZONE):
        return zone
    instance = snapshot.fixed_instances.get(node.name)
    return instance.zone if instance is not None else UNKNOWN_ZONE


def certain_zone(launch: Launch) -> str:
    """Return a launch's zone, or "" if EC2 may choose among several."""
    return launch.zone if all(candidate.zone == launch.zone for candidate in launch.candidates) else UNKNOWN_ZONE


def node_for_launch(launch: Launch) -> Node:
    """Return the Node that a launch would create, with only those labels whose values are certain."""
    zone = certain_zone(launch)
    labels = {names.OS: "linux"}
    for requirement in launch.draft.requirements:
        if requirement.operator == "In" and len(requirement.values) == 1:
            labels[requirement.key] = requirement.values[0]
    labels |= launch.draft.labels
    if zone:
        labels[names.ZONE] = zone
    return Node(
        Meta(f"launch {launch.id}", labels=labels),
        taints=launch.draft.taints,
        capacity=launch.capacity,
        allocatable=launch.allocatable,
        ready="True",
    )


class SpreadWorkload(NamedTuple):
    """A workload whose replicas run on more than one node."""

    topology_key: str
    """The spread to preserve: the zone label if the replicas are in several zones, else the hostname label."""
    replicas: list[Pod]


def replicas_of_each_workload(cluster: ClusterState) -> list[list[Pod]]:
    """Return the active, bound pods of each ReplicaSet and StatefulSet."""
    replicas_by_owner: dict[str, list[Pod]] = defaultdict(list)
    for pod in cluster.bound_pods:
        if pod.owner_uid and pod.owner_kind in {"ReplicaSet", "StatefulSet"} and is_active(pod):
            replicas_by_owner[pod.owner_uid].append(pod)
    return list(replicas_by_owner.values())


def workloads_on_several_nodes(cluster: ClusterState) -> list[SpreadWorkload]:
    zone_by_node = {node.name: zone_of(cluster.snapshot, node) for node in cluster.snapshot.nodes}
    workloads: list[SpreadWorkload] = []
    for replicas in replicas_of_each_workload(cluster):
        node_names = zone_by_node.keys() & {pod.node_name for pod in replicas}
        if len(node_names) > 1:
            known_zones = {zone_by_node[name] for name in node_names} - {UNKNOWN_ZONE}
            topology_key = names.ZONE if len(known_zones) > 1 else names.HOSTNAME
            workloads.append(SpreadWorkload(topology_key, replicas))
    return workloads
