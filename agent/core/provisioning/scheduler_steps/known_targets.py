"""Places the pods that already have a target node, before other pods can take that capacity.

A plan may have several scheduling runs, and a pod keeps the node that an earlier run has chosen. A pod also keeps the
node that was launched for it.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence

from agent.core.provisioning.pod_assignment.placer import PodPlacer
from agent.core.scheduling.equivalent_pods import PodGroup
from agent.core.scheduling.existing_nodes.node import ExistingNode, NodeStage
from agent.core.scheduling.hostname_constraints import NO_HOST_RULE
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.scheduling.topology.rules import Thresholds
from agent.model.kubernetes import Pod
from agent.model.names import PodKey


def place_on_known_targets(
    placer: PodPlacer, pods: Sequence[Pod], nodes: Sequence[ExistingNode], decided: SchedulingResult
) -> None:
    """Place those of the placer's ``pods`` that have a target node. ``decided`` is the result of the earlier runs."""
    placer.record_known_placements(_earlier_placements(decided, placer.groups, nodes))

    nominations = {pod.key: pod.nominated_node for pod in pods if pod.nominated_node is not None}
    _place_on_promised_nodes(placer, nominations)

    # Headroom is spare capacity, which is kept free by placeholder pods. If evicted pods took it instead of their
    # replacement node, the headroom would be launched again, and the replacement would be removed as empty.
    has_headroom = any(pod.placeholder_for is not None and pod.placeholder_for.is_headroom for pod in pods)
    if has_headroom:
        _place_on_replacement_nodes(placer, {pod.key for pod in pods if pod.node_name is not None})


def _earlier_placements(
    decided: SchedulingResult, groups: Iterable[PodGroup], nodes: Sequence[ExistingNode]
) -> dict[PodKey, ExistingNode]:
    """Return the node on which ``decided`` placed each pod of the groups, if it is still among ``nodes``."""
    pod_keys: set[PodKey] = set()
    for group in groups:
        pod_keys.update(group.keys)
    # A placement refers to a planned launch by its id, and to a Node or NodeClaim by its name.
    node_by_launch_id = {node.launch: node for node in nodes if node.launch is not None}
    node_by_name = {node.name: node for node in nodes if node.launch is None}

    node_by_pod = {}
    for placement in decided.placements:
        if placement.launch is not None:
            node = node_by_launch_id.get(placement.launch)
        else:
            node = node_by_name.get(placement.node or placement.claim or "")
        if node is not None and placement.pod in pod_keys:
            node_by_pod[placement.pod] = node
    return node_by_pod


def _place_on_promised_nodes(placer: PodPlacer, nominations: Mapping[PodKey, str]) -> None:
    """Place each waiting pod on the node that was launched for it, while that node is still set aside for the pod.

    That is while the node is starting, while it is booked for a ProvisioningRequest, or while ``nominations`` names
    it as the pod's nominated node, which means that kube-scheduler is about to bind the pod there.

    This runs before other pods can take that capacity. The node's resources, labels and taints are checked. Rules
    about other pods are not.
    """
    group_by_pod = _group_by_waiting_pod(placer)
    for node in placer.nodes:
        is_set_aside = node.stage is not NodeStage.INITIALIZED or node.is_booked
        for key in node.intended_pods:
            is_waiting = key in group_by_pod and key not in placer.placed
            if not is_waiting or not (is_set_aside or nominations.get(key) == node.name):
                continue
            group_index = group_by_pod[key]
            group = placer.groups[group_index]
            if node.accepts(group.rules, group.required_level) and node.count_fitting(group, NO_HOST_RULE, 1):
                placer.place_pod(group_index, node, key)


def _place_on_replacement_nodes(placer: PodPlacer, moving_pods: Collection[PodKey]) -> None:
    """Place each of these pods on the initialized node that was launched for it, if all its required rules hold.

    ``moving_pods`` still run on another node. Unlike in ``_place_on_promised_nodes``, their new node is no longer
    set aside for them, and rules about other pods are checked too.
    """
    group_by_pod = _group_by_waiting_pod(placer)
    for node in placer.nodes:
        for key in node.intended_pods:
            if key not in moving_pods or key not in group_by_pod or key in placer.placed:
                continue
            group_index = group_by_pod[key]
            group = placer.groups[group_index]
            level = placer.last_level(group_index)
            rules = placer.topology_rules(group_index, level)
            if not node.accepts(group.rules, group.required_level):
                continue
            if not node.count_fitting(group, group.host_rules[level], 1):
                continue
            node_domain = tuple(map(node.domain, rules.keys))
            if rules.allows(node_domain, Thresholds(rules.global_minimums(), waived_selectors=frozenset())):
                placer.place_pod(group_index, node, key)


def _group_by_waiting_pod(placer: PodPlacer) -> dict[PodKey, int]:
    return {key: group_index for group_index, keys in placer.waiting.items() for key in keys}
