"""Checks that the nodes which remain after `joinery replace` have the CPUs that the moving pods use.

The daemon buys by CPU requests. A pod that gets too little CPU is not pending, so nothing else would tell.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from agent.core.forecast.fixed_workers.memory_and_spread_check import Measured, launched_node
from agent.core.forecast.fixed_workers.pod_destinations import Outlook
from agent.core.forecast.fixed_workers.spot_and_burstable_warnings import instance_type_of
from agent.core.scheduling.node_fit import suits
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.core.state.cluster import ClusterState
from agent.model.actions import Launch
from agent.model.burstable import t2_baseline
from agent.model.kubernetes import Node, Pod
from agent.model.names import NodeName

MOST_BUSY: Final = 0.7
"""The share of the unrequested CPUs that pods may use now. One reading is rarely that of the busiest hour."""


def too_few_cpus(cluster: ClusterState, going: Collection[str], ahead: Outlook, measured: Measured) -> str:
    """Return a clause if the pods of these nodes would lack CPUs on the nodes that they may run on, or else "".

    Pods that get as many CPUs as they leave lose nothing, however busy they are. A T2 instance counts for its baseline.
    """
    moving = [pod for pod in cluster.bound if pod.node_name in going and is_reschedulable(pod)]
    if not moving:
        return ""
    snapshot = cluster.snapshot
    launched = {launched_node(launch).name: launch for launch in ahead.launches}
    staying = (node for node in snapshot.nodes if node.name not in going and not node.unschedulable)
    ready = (node for node in staying if node.ready == "True")
    targets = {node.name: node for node in (*map(launched_node, ahead.launches), *ready)}
    types = {node.name: instance_type_of(snapshot, node) for node in snapshot.nodes}
    types |= {name: launch.instance_type for name, launch in launched.items()}
    t2 = {name for name, node in targets.items() if t2_baseline(types[name]) and not cluster.is_control_plane(node)}
    if not measured.cpu and not t2:
        return ""  # the plan has room for the requests

    def lasting_milli(node: Node) -> float:
        return _cpu_milli(node) * (t2_baseline(types[node.name]) or 100) / 100

    for places, pods in _by_places(cluster, moving, targets.values()).items():
        hosts = {pod.node_name for pod in pods}
        left = [node for node in snapshot.nodes if node.name in hosts]
        new = [targets[name] for name in places & launched.keys()]
        if all(sum(map(milli, new)) >= sum(map(milli, left)) for milli in (_cpu_milli, lasting_milli)):
            continue
        there = {name: [pod for pod in cluster.pods_on.get(name, ()) if not pod.is_finished] for name in places}
        # A new node's DaemonSets use what they use on the nodes that go.
        daemons = [pod for pod in cluster.pods_on.get(left[0].name, ()) if pod.goes_with_node]
        there |= dict.fromkeys(places & launched.keys(), daemons)
        spare = sum(max(0, lasting_milli(targets[name]) - _needed_milli(there[name], measured)) for name in places)
        if _needed_milli(pods, measured) > spare and (measured.cpu or places & t2):
            everywhere = (*pods, *(pod for name in places for pod in there[name]))
            used = sum(measured.cpu.get(pod.key, pod.requests.cpu_milli) for pod in everywhere) / 1000
            offered = sum(lasting_milli(targets[name]) for name in places) / 1000
            need = f"use {used:.1f} vCPUs now" if measured.cpu else f"request {used:.1f} vCPUs"
            return f"pods that {need} would share {round(offered, 1):g}, {_why_and_advice(places & t2, launched)}"
    return ""


def _why_and_advice(t2_nodes: Collection[NodeName], launched: Mapping[NodeName, Launch]) -> str:
    """Return the end of the clause on a lack of CPUs. Requests do not help on T2, whose nodes offer all their CPUs."""
    if not t2_nodes:
        return "which leaves too little for a busy hour; give them CPU requests, so that Joinery buys enough"
    pools = sorted({launched[name].draft.pool for name in t2_nodes if name in launched})
    advice = f"let NodePool {', '.join(pools)} buy T3 instead"
    if not pools:
        advice = f"replace {', '.join(sorted(t2_nodes))} too, through a NodePool that buys T3"
    return f"because a T2 instance gives only its baseline once its CPU credits are spent; {advice}"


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
