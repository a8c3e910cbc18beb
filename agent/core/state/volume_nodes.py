"""Finds the node on whose disk a PersistentVolume is.

A volume names its node by node affinity, or by the address of its NFS server. A *fixed worker* is a node that Joinery
did not launch.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Final

from agent.model import names
from agent.model.kubernetes import Node
from agent.model.labels import LABELS_SET_AT_LAUNCH
from agent.model.names import NodeName
from agent.model.volumes import PersistentVolume

_SHARED_LABELS: Final = {*LABELS_SET_AT_LAUNCH, "topology.ebs.csi.aws.com/zone"} - {names.HOSTNAME}
"""The node labels whose value a new node could have too, such as the zone and the instance type."""


class NodeLabelIndex:
    """Looks up nodes by the value of a label. Each label is indexed when it is first needed."""

    def __init__(self, nodes: Sequence[Node]) -> None:
        self._nodes = nodes
        self._index_by_label: dict[str, dict[str, list[Node]]] = {}

    def nodes_singled_out_by(self, volume: PersistentVolume) -> set[NodeName]:
        """Return the names of the nodes that the volume's node affinity ties it to.

        Storage drivers use labels of their own for that, so any label counts whose value only one node has.
        """
        node_names = set()
        for term in volume.terms:
            for requirement in term:
                if requirement.operator != "In":
                    continue
                for value in requirement.values:
                    nodes = self._nodes_by_value(requirement.key).get(value, [])
                    if len(nodes) != 1:
                        continue
                    # A match with one node can be chance: an EBS volume is not on the disk of the only node in its
                    # zone. Only a CSI driver can attach a volume to a new node.
                    can_move = bool(volume.driver) and _could_match_new_node(requirement.key, value, nodes[0])
                    if not can_move:
                        node_names.add(nodes[0].name)
        return node_names

    def _nodes_by_value(self, label: str) -> dict[str, list[Node]]:
        if label not in self._index_by_label:
            nodes_by_value: dict[str, list[Node]] = {}
            for node in self._nodes:
                default = node.name if label == names.HOSTNAME else None
                value = node.meta.labels.get(label, default)
                if value is not None:
                    nodes_by_value.setdefault(value, []).append(node)
            self._index_by_label[label] = nodes_by_value
        return self._index_by_label[label]


def _could_match_new_node(label: str, value: str, node: Node) -> bool:
    """Return whether a new node could have this label too, although only ``node`` has it at present."""
    if label in _SHARED_LABELS or value == "true":  # "true" is a flag, and does not identify a node
        return True
    # A driver may repeat the node's zone or region under a label of its own.
    return any(node.meta.labels.get(key) == value for key in (names.ZONE, names.ZONE_ID, names.REGION))


def fixed_workers_by_host(nodes: Iterable[Node]) -> dict[str, NodeName]:
    """Return the name of each fixed worker under each of its normalized names and addresses."""
    node_names = {}
    for node in nodes:
        if node.is_fixed:
            for address in (node.name, *node.addresses):
                node_names[normalize_host(address)] = node.name
    return node_names


def normalize_host(address: str) -> str:
    """Return a spelling that a host's addresses share: "ip-10-0-0-5" for "10.0.0.5" and "ip-10-0-0-5.ec2.internal"."""
    if re.fullmatch(r"[\d.]+", address):
        return f"ip-{address.replace('.', '-')}"
    return address.lower().partition(".")[0]
