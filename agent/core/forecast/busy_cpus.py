"""Checks that the nodes which remain after `joinery replace` have the CPUs that the moving pods use.

The daemon buys by CPU requests. A pod that gets too little CPU is not pending, so nothing else would tell.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable
from typing import Final

from agent.core.cluster import ClusterState
from agent.core.forecast.outlook import Outlook
from agent.core.forecast.safe_places import Measured, launched_node
from agent.core.scheduling.node_fit import suits
from agent.core.scheduling.pods import is_reschedulable
from agent.model.kubernetes import Node, Pod
from agent.model.names import NodeName

MOST_BUSY: Final = 0.7
"""The share of the unrequested CPUs that pods may use now. One reading is rarely that of the busiest hour."""


def too_few_cpus(cluster: ClusterState, going: Collection[str], ahead: Outlook, measured: Measured) -> str:
    """Return a clause if the pods of these nodes would lack CPUs on the nodes that they may run on, or else "".

    Pods that get as many CPUs as they leave lose nothing, however busy they are.
    """
    moving = [pod for pod in cluster.bound if pod.node_name in going and is_reschedulable(pod)]
    if not moving or not measured.cpu:
        return ""
    launched = {node.name: node for node in map(launched_node, ahead.launches)}
    staying = (node for node in cluster.snapshot.nodes if node.name not in going and not node.unschedulable)
    targets = launched | {node.name: node for node in staying if node.ready == "True"}
    for places, pods in _by_places(cluster, moving, targets.values()).items():
        hosts = {pod.node_name for pod in pods}
        left = [node for node in cluster.snapshot.nodes if node.name in hosts]
        if sum(_cpu_milli(launched[name]) for name in places & launched.keys()) >= sum(map(_cpu_milli, left)):
            continue
        there = {name: [pod for pod in cluster.pods_on.get(name, ()) if not pod.is_finished] for name in places}
        # A new node's DaemonSets use what they use on the nodes that go.
        daemons = [pod for pod in cluster.pods_on.get(left[0].name, ()) if pod.goes_with_node]
        there |= dict.fromkeys(places & launched.keys(), daemons)
        spare = sum(max(0, _cpu_milli(targets[name]) - _needed_milli(there[name], measured)) for name in places)
        if _needed_milli(pods, measured) > spare:
            everywhere = (*pods, *(pod for name in places for pod in there[name]))
            used = sum(measured.cpu.get(pod.key, pod.requests.cpu_milli) for pod in everywhere)
            offered = sum(_cpu_milli(targets[name]) for name in places)
            return (
                f"pods that use {used / 1000:.1f} vCPUs now would share {offered / 1000:.0f}, which leaves too little "
                "for a busy hour; give them CPU requests, so that Joinery buys enough"
            )
    return ""


def _by_places(
    cluster: ClusterState, pods: Iterable[Pod], nodes: Collection[Node]
) -> dict[frozenset[NodeName], list[Pod]]:
    """Return, for each set of nodes that suits some workload, the pods that can run on no others."""
    by_owner = defaultdict[str, list[Pod]](list)
    for pod in pods:
        by_owner[pod.key if pod.claims else pod.owner_uid or pod.key].append(pod)
    exactly = defaultdict[frozenset[NodeName], list[Pod]](list)
    for replicas in by_owner.values():
        exactly[frozenset(node.name for node in nodes if suits(cluster, replicas[0], node))] += replicas
    exactly.pop(frozenset(), None)  # the outlook tells of pods without a place
    return {places: [pod for some, its in exactly.items() if some <= places for pod in its] for places in exactly}


def _needed_milli(pods: Iterable[Pod], measured: Measured) -> float:
    """Return what these pods use, with a margin on what exceeds their requests. One not measured uses its request."""
    needed = 0.0
    for pod in pods:
        requested = pod.requests.cpu_milli
        used = measured.cpu.get(pod.key, requested)
        needed += min(used, requested) + max(0, used - requested) / MOST_BUSY
    return needed


def _cpu_milli(node: Node) -> int:
    """Return all of a node's CPUs, since pods may use the reserved ones too while those are idle."""
    return max(node.capacity.cpu_milli, node.allocatable.cpu_milli)
