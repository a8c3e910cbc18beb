"""Explains why a pod that is pinned to a particular node cannot run there. No new node would help such a pod.

A pod is pinned by its node selector, or by a local volume. A volume names its node through ``kubernetes.io/hostname``,
or through a storage driver's own label, such as ``topology.topolvm.io/node``. ``NODE_NAME_LABEL`` matches both kinds.

The requirements of a pod's volumes are in ``Pod.extra_node_terms``. These terms are alternatives: a node must meet one.
"""

from collections.abc import Callable, Sequence
from functools import cached_property

from agent.core.provisioning.instance_type_mismatches.label_advice import NODE_NAME_LABEL
from agent.core.provisioning.instance_type_mismatches.wording import describe_volume
from agent.core.scheduling.equivalent_pods import PodGroup
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.scheduling.node_affinity import node_affinity
from agent.core.scheduling.requirements import Requirements
from agent.model import names
from agent.model.commands import delete_volume_claims
from agent.model.kubernetes import Node, Pod
from agent.model.messages.quoting import shell_quote
from agent.model.resources import Resources
from agent.model.scheduling_constraints import Requirement


class PinnedPodExplainer:
    """Explains pinned pods for one scheduling run. The nodes and their pods are indexed on first use."""

    def __init__(self, inputs: SchedulingInput) -> None:
        self._inputs = inputs

    def explain(self, group: PodGroup) -> str | None:
        """Return a message if a group of equal pods is pinned to a node that is being removed, is gone, or is full."""
        return (
            self._why_volume_host_is_leaving(group)
            or self._why_volume_host_is_gone(group.example)
            or self._why_only_host_is_full(group)
        )

    def _why_volume_host_is_leaving(self, group: PodGroup) -> str | None:
        """Return a message if a node that the pods' volume names by host name is being removed."""
        hostnames: set[str] = set()
        for requirement in _volume_host_requirements(group.example, _lists_hostnames):
            hostnames.update(requirement.values)
        if not hostnames:
            return None

        for state_node in self._inputs.nodes:
            node = state_node.node
            if node is not None and node.name in hostnames and state_node.is_being_removed:
                volume = describe_volume(group, names.HOSTNAME) or "its volume"
                return f"{volume} is on node {node.name}, which is being removed; {volume_advice(group.example)}"
        return None

    def _why_volume_host_is_gone(self, pod: Pod) -> str | None:
        """Return a message if none of the nodes that the pod's volume names, by any label, exists."""
        requirements = _volume_host_requirements(pod, _lists_nodes_by_any_label)
        if not requirements or any(map(self._names_existing_node, requirements)):
            return None
        pvc_names = " ".join(pod.claims)
        node_names = ", ".join(requirements[0].values)
        return (
            f"its volume (PersistentVolumeClaim {pvc_names}) was on node {node_names}, which no longer exists; to "
            "discard its data and get a new volume, delete the PVC and then the pod; to delete the PVC: "
            f"{delete_volume_claims(pod.meta.namespace, *pod.claims)}"
        )

    def _names_existing_node(self, requirement: Requirement) -> bool:
        """Return whether the requirement lists a node's value of its label, or the name of a node that lacks it."""
        return any(node.meta.labels.get(requirement.key, node.name) in requirement.values for node in self._nodes)

    def _why_only_host_is_full(self, group: PodGroup) -> str | None:
        """Return a message with advice if the pods are pinned to one node that lacks capacity for them."""
        node = self._only_possible_host(group)
        if node is None or node.name in self._inputs.removed_nodes:
            return None
        if group.rules.untolerated_taint(node.taints) is not None:
            return None
        node_pods = self._unfinished_pods_by_node.get(node.name, [])
        if _fits_beside(group, node, node_pods):
            return None

        is_tied_by_selector = all(term.get(names.HOSTNAME).only_value for term in node_affinity(group.example))
        cause = f"its {'node selector' if is_tied_by_selector else 'volume'} ties it to node {node.name}"
        hint = f"to see what runs there: `kubectl describe node {shell_quote(node.name)}`"
        immovable_pods = [pod for pod in node_pods if pod.is_tied_to_node]
        if not _fits_beside(group, node, immovable_pods):
            return f"{cause}, which is too small for the pod; lower the pod's requests; {hint}"
        return (
            f"{cause}, where other pods use up the capacity; delete a pod that can run elsewhere, or give this pod a "
            f"higher PriorityClass than the other pods, so that kube-scheduler preempts them; {hint}"
        )

    def _only_possible_host(self, group: PodGroup) -> Node | None:
        """Return the existing node that all of the pods' alternative requirements name, or None if there is none."""
        hosts: dict[str, Node] = {}
        for requirements in group.alternatives:
            node = self._node_named_by(requirements)
            if node is None:
                return None
            hosts[node.name] = node
        if len(hosts) != 1:
            return None
        [host] = hosts.values()
        return host

    def _node_named_by(self, requirements: Requirements) -> Node | None:
        """Return the existing node that the first requirement on a node's name selects, or None."""
        for key, values in requirements:
            if NODE_NAME_LABEL.search(key):
                return self._node_by_name_label.get((key, values.only_value))
        return None

    @cached_property
    def _nodes(self) -> list[Node]:
        return [state_node.node for state_node in self._inputs.nodes if state_node.node is not None]

    @cached_property
    def _node_by_name_label(self) -> dict[tuple[str, str | None], Node]:
        """The nodes, by the key and the value of each label that holds a node's name."""
        node_by_label: dict[tuple[str, str | None], Node] = {}
        for node in self._nodes:
            labels = {names.HOSTNAME: node.name, **node.meta.labels}
            for key, value in labels.items():
                if NODE_NAME_LABEL.search(key):
                    node_by_label[key, value] = node
        return node_by_label

    @cached_property
    def _unfinished_pods_by_node(self) -> dict[str | None, list[Pod]]:
        pods_by_node: dict[str | None, list[Pod]] = {}
        for pod in self._inputs.bound:
            if not pod.is_finished:
                pods_by_node.setdefault(pod.node_name, []).append(pod)
        return pods_by_node


def _volume_host_requirements(pod: Pod, names_hosts: Callable[[Requirement], bool]) -> list[Requirement]:
    """Return the requirements of the pod's volumes that name hosts, or none if some term allows any host."""
    requirements = []
    for term in pod.extra_node_terms:
        term_requirements = [requirement for requirement in term if names_hosts(requirement)]
        if not term_requirements:
            return []
        requirements += term_requirements
    return requirements


def _lists_hostnames(requirement: Requirement) -> bool:
    return requirement.operator == "In" and requirement.key == names.HOSTNAME and bool(requirement.values)


def _lists_nodes_by_any_label(requirement: Requirement) -> bool:
    return requirement.operator == "In" and NODE_NAME_LABEL.search(requirement.key) is not None


def _fits_beside(group: PodGroup, node: Node, other_pods: Sequence[Pod]) -> bool:
    """Return whether the node has the CPU, memory and pod slot for one of the group's pods, beside ``other_pods``."""
    requests = Resources(group.requests.cpu_milli, group.requests.memory_bytes, group.requests.pods)
    return requests.fits_in(node.allocatable - Resources.total(pod.requests for pod in other_pods))


def volume_advice(pod: Pod) -> str:
    """Return advice for a pod whose local volume will be lost with its node."""
    return (
        "copy the volume's data first, unless other replicas have it; once the node is removed, the pod can start only "
        "with a new volume, so delete the PVC and then the pod; to delete the PVC: "
        f"{delete_volume_claims(pod.meta.namespace, *pod.claims)}"
    )
