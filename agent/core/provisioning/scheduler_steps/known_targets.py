"""Places the pods that already have one of three kinds of target node, before other pods can take that capacity.

1. The node that an earlier scheduling run of the same plan has chosen.
2. The node that was launched for the pod (``intended_pods``), while it is set aside for the pod.
3. That node afterward, if the pod has yet to move there and there is headroom to protect.

Rules about other pods, such as anti-affinity, were checked when the target was chosen. Only kind 3 checks them again.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from agent.core.provisioning.pod_assignment.placer import PodPlacer
from agent.core.scheduling.equivalent_pods import PodGroup
from agent.core.scheduling.existing_nodes.node import ExistingNode, NodeStage
from agent.core.scheduling.hostname_constraints import NO_HOST_RULE
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.scheduling.topology.rules import Thresholds, TopologyRules
from agent.model.kubernetes import Pod
from agent.model.names import PodKey


def place_on_known_targets(
    placer: PodPlacer, pods: Sequence[Pod], nodes: Sequence[ExistingNode], decided: SchedulingResult
) -> None:
    """Place those of the placer's ``pods`` that have a target node. ``decided`` is the result of the earlier runs."""
    placer.record_known_placements(_earlier_placements(decided, placer.groups, nodes))

    nominations = {pod.key: pod.nominated_node for pod in pods if pod.nominated_node is not None}
    _place_on_set_aside_nodes(placer, nominations)

    # Headroom is spare capacity, which is kept free by placeholder pods. If evicted pods took it instead of their
    # replacement node, the headroom would be launched again, and the replacement would be removed as empty.
    # Without headroom, they are scheduled like any other pod.
    has_headroom = any(pod.placeholder_for is not None and pod.placeholder_for.is_headroom for pod in pods)
    if has_headroom:
        _place_on_replacement_nodes(placer, moving_pods={pod.key for pod in pods if pod.node_name is not None})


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


def _place_on_set_aside_nodes(placer: PodPlacer, nominations: Mapping[PodKey, str]) -> None:
    """Place each waiting pod on the node that was launched for it, while that node is still set aside for the pod.

    That is while the node is starting, while it is booked for a ProvisioningRequest, or while ``nominations`` names
    it as the pod's nominated node, which means that kube-scheduler is about to bind the pod there.
    """
    for node, key, group_index in _waiting_intended_pods(placer):
        is_set_aside = node.stage is not NodeStage.INITIALIZED or node.is_booked or nominations.get(key) == node.name
        if is_set_aside and _fits_ignoring_other_pods(placer.groups[group_index], node):
            placer.place_pod(group_index, node, key)


def _place_on_replacement_nodes(placer: PodPlacer, moving_pods: Collection[PodKey]) -> None:
    """Place each of these pods, which still run elsewhere, on the node launched for it, even if not set aside."""
    for node, key, group_index in _waiting_intended_pods(placer):
        if key in moving_pods and _fits_with_required_rules(placer, group_index, node):
            placer.place_pod(group_index, node, key)


def _waiting_intended_pods(placer: PodPlacer) -> Iterator[tuple[ExistingNode, PodKey, int]]:
    """Yield each node, a pod that it was launched for, and the pod's group index. Pods placed meanwhile are skipped."""
    group_by_pod = {key: group_index for group_index, keys in placer.waiting.items() for key in keys}
    for node in placer.nodes:
        for key in node.intended_pods:
            if key in group_by_pod and key not in placer.placed:
                yield node, key, group_by_pod[key]


def _fits_ignoring_other_pods(group: PodGroup, node: ExistingNode) -> bool:
    """Return whether the node has the labels, taints and free resources that a pod of the group requires."""
    return node.accepts(group.rules, group.required_level) and node.count_fitting(group, NO_HOST_RULE, limit=1) > 0


def _fits_with_required_rules(placer: PodPlacer, group_index: int, node: ExistingNode) -> bool:
    """Return whether a pod of the group fits, and its required rules about other pods allow the node too."""
    group = placer.groups[group_index]
    level_without_preferences = placer.last_level(group_index)
    host_rule = group.host_rules[level_without_preferences]
    topology_rules = placer.topology_rules(group_index, level_without_preferences)
    fits_on_host = _fits_ignoring_other_pods(group, node) and node.count_fitting(group, host_rule, limit=1) > 0
    return fits_on_host and _topology_allows(topology_rules, node)


def _topology_allows(rules: TopologyRules, node: ExistingNode) -> bool:
    # No affinity is waived: the pods that it selects must be in the node's domains, such as its zone, already.
    thresholds = Thresholds(rules.global_minimums(), waived_selectors=frozenset())
    return rules.allows(tuple(map(node.domain, rules.keys)), thresholds)
