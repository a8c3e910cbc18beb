"""Checks that replicas remain on several nodes, or in several zones, once some fixed workers are removed.

A fixed worker is a node that Joinery did not launch. The daemon's plan packs pods, whereas kube-scheduler spreads them.
So this moves replicas apart in a ``placement_simulation``, and objects only where that fails. A *target* is a node that
would remain or be launched, and a *domain* is a node or a zone. The daemon's *memory taint* is PreferNoSchedule, and
marks a worker whose memory is full.
"""

from collections.abc import Collection, Iterable

from agent.core.forecast.fixed_workers.node_topology import UNKNOWN_ZONE, workloads_on_several_nodes
from agent.core.forecast.fixed_workers.placement_simulation import Simulation, Target
from agent.core.scheduling.full_node_avoidance import is_candidate_node, prefers_untainted
from agent.model import names
from agent.model.kubernetes import Pod


def why_spread_is_lost(simulation: Simulation, removed_nodes: Collection[str]) -> str:
    """Return a message about the first workload that cannot remain spread, or "" if all can."""
    # All workloads share one fork, so that free capacity is not used twice.
    fork = simulation.fork()
    for topology_key, replicas in simulation.initial_capacity.cluster.once(workloads_on_several_nodes):
        is_affected = any(pod.node_name in removed_nodes for pod in replicas)
        if is_affected and not _try_to_spread(fork, topology_key, replicas):
            location = "in one zone" if topology_key == names.ZONE else "on one node"
            return (
                f"pod {min(pod.key for pod in replicas)} and all other replicas of its workload could end up {location}"
            )
    return ""


def _try_to_spread(simulation: Simulation, topology_key: str, replicas: list[Pod]) -> bool:
    """Reassign moving replicas until the workload is in two domains of the key. Return False if that fails."""
    moving_replicas = [pod for pod in replicas if pod.key in simulation.target_name_by_pod]
    if not moving_replicas:
        return True  # the removal changes nothing for this workload
    for pod in moving_replicas:
        if len(_domains_of(simulation, replicas, topology_key)) > 1:
            return True
        other_replicas = (other for other in replicas if other is not pod)
        # An unknown zone may turn out to be that of the other replicas, so it counts as taken.
        taken_domains = _domains_of(simulation, other_replicas, topology_key) | {UNKNOWN_ZONE}
        planned_target = simulation.target_of(pod)
        is_domain_taken = planned_target.domain(topology_key) in taken_domains
        if is_domain_taken or _is_repelled_by_taint(simulation, pod, planned_target):
            alternatives = (
                target
                for target in simulation.targets.values()
                if target.domain(topology_key) not in taken_domains
                and not _is_repelled_by_taint(simulation, pod, target)
            )
            simulation.try_to_reassign(pod, alternatives)
    return len(_domains_of(simulation, replicas, topology_key)) > 1


def _domains_of(simulation: Simulation, pods: Iterable[Pod], topology_key: str) -> set[str]:
    """Return the topology domains in which these pods would run.

    An unknown zone does not count. Nor does a target whose taint repels the pod, because the pod may land elsewhere.
    """
    domains: set[str] = set()
    for pod in pods:
        if pod.key in simulation.target_name_by_pod:
            target = simulation.target_of(pod)
            if not _is_repelled_by_taint(simulation, pod, target):
                domains.add(target.domain(topology_key))
        elif pod.node_name in simulation.targets:
            domains.add(simulation.targets[pod.node_name].domain(topology_key))
    return domains - {UNKNOWN_ZONE}


def _is_repelled_by_taint(simulation: Simulation, pod: Pod, target: Target) -> bool:
    """Return whether the target has the memory taint, and kube-scheduler would prefer another node for the pod."""
    if target.node.name not in simulation.tainted_nodes:
        return False
    untainted_nodes = (
        other.node for other in simulation.targets.values() if other.node.name not in simulation.tainted_nodes
    )
    return any(
        is_candidate_node(simulation.initial_capacity.cluster, pod, node) and prefers_untainted(pod, target.node, node)
        for node in untainted_nodes
        if node.ready == "True" and not node.unschedulable
    )
