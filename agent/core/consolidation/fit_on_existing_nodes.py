"""Finds out quickly which nodes could be drained onto the other existing nodes.

A full scheduling run for each node would be too slow. So the nodes are drained one after the other in one simulation,
a ``PodPlacer``, which respects affinities and topology spread constraints. Each successful drain uses up capacity that
later drains cannot have. A drain in which some pod does not fit is undone.

Pods are handled in *groups* of identical pods. A ``group_index`` is an index into ``PodPlacer.groups``.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from agent.core.disruption_blockers.candidates import Candidate
from agent.core.provisioning.pod_assignment.domain_choice import place_group
from agent.core.provisioning.pod_assignment.placer import DrainOutcome, PodPlacer
from agent.core.provisioning.topology_domains.finder import DomainFinder
from agent.core.scheduling.existing_nodes.node import ExistingNode
from agent.model.names import PodKey

_NO_NEW_NODES: Final = DomainFinder(offering_indexes=(), launchable_masks=())

type _PodsByGroup = dict[int, list[PodKey]]


def simulate_drains(
    placer: PodPlacer, candidates: Sequence[Candidate], *, excluded_nodes: Collection[str] = ()
) -> list[Candidate]:
    """Drain the candidates in the given order, and return those whose pods all fit on the remaining nodes.

    Args:
        placer: A new placer for the candidates' pods. The simulation changes its nodes' free capacity, its topology
            counts and its placements, so it cannot be used again.
        candidates: The nodes to drain.
        excluded_nodes: The names of nodes that are neither drained nor given any pods.
    """
    nodes = sorted((node for node in placer.nodes if node.name not in excluded_nodes), key=_fullest_first)
    placer = replace(placer, nodes=nodes)  # shares everything else with the original
    node_by_name = {node.name: node for node in placer.nodes}
    node_by_candidate = {c: node_by_name[c.node.name] for c in candidates if c.node.name in node_by_name}
    _place_on_current_nodes(placer, node_by_candidate)
    pods_by_node = _placed_pods_by_node(placer)

    drained = []
    for candidate, node in node_by_candidate.items():
        drain = placer.try_drain(node, pods_by_node[node.name], partial(_place_on_existing_nodes, placer))
        _record_arrivals(pods_by_node, drain)
        if drain.succeeded:
            drained.append(candidate)
    return drained


def _record_arrivals(pods_by_node: defaultdict[str, _PodsByGroup], drain: DrainOutcome) -> None:
    """Add the moved pods to their targets, so that they move again if a target is drained later."""
    for move in drain.moves:
        # Even an undone move adds its group, and so affects the order in which the target's groups are placed later.
        # Any order is valid, but another one may find other nodes drainable.
        pods_on_target = pods_by_node[move.node.name].setdefault(move.group_index, [])
        if drain.succeeded:
            pods_on_target.extend(move.keys)


def _fullest_first(node: ExistingNode) -> tuple[int, int, str]:
    return node.free.cpu_milli, node.free.memory_bytes, node.name


def _place_on_current_nodes(placer: PodPlacer, node_by_candidate: Mapping[Candidate, ExistingNode]) -> None:
    """Put each pod where it runs now. In a new placer all pods are waiting, and ``try_drain`` requires that none is."""
    node_by_pod = {pod.key: node for candidate, node in node_by_candidate.items() for pod in candidate.pods}
    placer.record_known_placements(node_by_pod)
    # The pods that are still waiting belong to candidates outside the simulation, and do not move.
    for group_index in placer.waiting:
        placer.waiting[group_index] = []


def _placed_pods_by_node(placer: PodPlacer) -> defaultdict[str, _PodsByGroup]:
    group_by_pod = {key: group_index for group_index, group in enumerate(placer.groups) for key in group.keys}
    pods_by_node: defaultdict[str, _PodsByGroup] = defaultdict(dict)
    for key, node in placer.placed.items():
        pods_by_node[node.name].setdefault(group_by_pod[key], []).append(key)
    return pods_by_node


def _place_on_existing_nodes(placer: PodPlacer, group_index: int) -> None:
    """Place as many of the group's waiting pods as fit."""
    # Level 0 has all of the pods' scheduling preferences, and each further level has fewer.
    for level in range(len(placer.groups[group_index].levels)):
        if placer.waiting[group_index]:
            place_group(placer, group_index, level, _NO_NEW_NODES, assignments=[])  # no pod is assigned a new node
