"""Places the pods that already have a target node, before other pods can take that capacity.

A plan may have several scheduling runs, and a pod keeps the node that an earlier run has chosen. A pod also keeps the
node that was launched for it.
"""

from collections.abc import Iterable, Sequence

from agent.core.provisioning.node_or_zone_choice import PodPlacer
from agent.core.scheduling.equivalent_pods import PodGroup
from agent.core.scheduling.existing_nodes import ExistingNode
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.model.kubernetes import Pod
from agent.model.names import PodKey


def place_on_known_targets(
    placer: PodPlacer, pods: Sequence[Pod], nodes: Sequence[ExistingNode], decided: SchedulingResult
) -> None:
    """Place those of the placer's ``pods`` that have a target node. ``decided`` is the result of the earlier runs."""
    placer.place_unchecked(_earlier_placements(decided, placer.groups, nodes))

    nominations = {pod.key: pod.nominated_node for pod in pods if pod.nominated_node is not None}
    placer.place_on_promised_nodes(nominations)

    # Headroom is spare capacity, which is kept free by placeholder pods. If evicted pods took it instead of their
    # replacement node, the headroom would be launched again, and the replacement would be removed as empty.
    has_headroom = any(pod.placeholder_for is not None and pod.placeholder_for.is_headroom for pod in pods)
    if has_headroom:
        placer.place_on_replacement_nodes({pod.key for pod in pods if pod.node_name is not None})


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
