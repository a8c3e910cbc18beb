"""Checks that no node runs out of memory once some fixed workers (nodes that Joinery did not launch) are removed.

Pods may use more memory than they request, so it is not enough that their requests fit. This examines a
``placement_simulation``, which assigns each moving pod to a *target*: a node that would remain or be launched.

A pod's *excess* (``Pod.unrequested_memory_bytes``) is the memory that it uses beyond its request. ``Pod.requests``
includes the excess that the daemon knows. The daemon's *memory taint* keeps pods off a worker that is full of excess. A
pod is *underestimated* if it has more excess than the daemon knows, or has any while the daemon sets no such taints.

Take a target with 8 GiB for pods. Its one pod requests 1 GiB and uses 4 GiB, of which the daemon knows 3 GiB::

    needed_bytes(pod)      4 GiB    its request and its whole excess
    target.unused_bytes    4 GiB    free by ``needed_bytes``: what the node really has left
    target.unrequested     5 GiB    free by ``Pod.requests``: what the daemon sees
    plus known excess      7 GiB    free by the manifests: what kube-scheduler sees

All pods here carry the known excess. Only the copies in ``underestimated_pods``, which are returned, carry the whole.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable

from agent.core.forecast.fixed_workers.measured_usage import MeasuredUsage
from agent.core.forecast.fixed_workers.placement_simulation import FreeCapacity, Simulation, Target
from agent.core.forecast.fixed_workers.pod_destinations import PodDestinations
from agent.core.memory_usage.effective_requests import describe_effective_request
from agent.core.memory_usage.full_nodes import find_full_nodes
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod
from agent.model.resources import Resources


def find_pods_that_could_overfill(
    snapshot: Snapshot, removed_nodes: Collection[str], forecast: PodDestinations, measured: MeasuredUsage
) -> list[Pod]:
    """Return underestimated pods that could overfill a node once these nodes are removed, the largest excess first."""
    return _risky_pods_of_first_node(Simulation(FreeCapacity(snapshot, measured), removed_nodes, forecast))


def why_short_of_memory(simulation: Simulation) -> str:
    """Return a message about a node that could run out of memory, or "" if there is none."""
    if risky_pods := _risky_pods_of_first_node(simulation):
        worst = risky_pods[0]
        return f"pod {worst.key} could end up on a node with too little memory: {describe_effective_request(worst)}"
    for pod, target in simulation.assignments():
        if target.is_overfull:
            return (
                f"the node that would take pod {pod.key} has too little memory for the measured usage of its pods and "
                "system processes"
            )
    return ""


def _risky_pods_of_first_node(simulation: Simulation) -> list[Pod]:
    """Return the underestimated pods of the first node that could run out of memory, the largest excess first.

    Nothing tells kube-scheduler to keep underestimated pods apart. So this assumes the worst case for each node in
    turn: it receives every moving underestimated pod that kube-scheduler may put there.
    """
    initial = simulation.initial_capacity
    if not initial.underestimated_pods:
        return []
    untainted_full_nodes = () if initial.measured.daemon_taints_full_workers else initial.cluster.once(find_full_nodes)
    all_assignments = simulation.assignments()
    underestimated_assignments = [
        assignment for assignment in all_assignments if assignment.pod.key in initial.underestimated_pods
    ]
    moving_bytes = sum(initial.needed_bytes(pod) for pod, _ in all_assignments)
    assigned_pods_by_node: dict[str, list[Pod]] = defaultdict(list)
    for pod, target in all_assignments:
        assigned_pods_by_node[target.node.name].append(pod)

    for target in simulation.targets.values():
        if moving_bytes <= target.unused_bytes:
            continue  # even all moving pods together would fit
        # Any pod may land on a full worker that lacks the memory taint. Only the daemon's plan avoids that worker.
        assignments = all_assignments if target.node.name in untainted_full_nodes else underestimated_assignments
        possible_strays = [pod for pod, planned_target in assignments if planned_target is not target]
        if risky_pods := _risky_pods_on(simulation, target, assigned_pods_by_node[target.node.name], possible_strays):
            return risky_pods
    return []


def _risky_pods_on(
    simulation: Simulation, target: Target, assigned_pods: list[Pod], possible_strays: Iterable[Pod]
) -> list[Pod]:
    """Return the underestimated pods on the target, if there are any and stray pods could overfill it.

    A stray pod is assigned elsewhere, but kube-scheduler may put it here. The ``assigned_pods`` are already subtracted
    from the target's free capacity.

    An untainted full worker passes too if none of these pods is underestimated. Without the taint, that means that no
    reschedulable pod among them has any excess, so their requests tell kube-scheduler the truth.
    """
    resident_pods = (*assigned_pods, *simulation.initial_capacity.cluster.pods_by_node.get(target.node.name, ()))
    known_resident_excess = sum(pod.unrequested_memory_bytes for pod in resident_pods)
    stray_pods = [
        pod for pod in possible_strays if _fits_for_kube_scheduler(simulation, pod, target, known_resident_excess)
    ]
    if not stray_pods and not assigned_pods:
        return []  # the removal changes nothing on this node
    if sum(map(simulation.initial_capacity.needed_bytes, stray_pods)) <= target.unused_bytes:
        return []
    underestimated = simulation.initial_capacity.underestimated_pods
    risky_pods = [underestimated[pod.key] for pod in (*stray_pods, *resident_pods) if pod.key in underestimated]
    return sorted(risky_pods, key=lambda pod: (-pod.unrequested_memory_bytes, pod.key))


def _fits_for_kube_scheduler(simulation: Simulation, pod: Pod, target: Target, known_resident_excess: int) -> bool:
    """Return whether the pod fits by the requests in the manifests, which include no excess.

    The residents' known excess was subtracted from ``target.unrequested`` with their requests, so it is added back.
    Adding the pod's own cancels the excess in the ``pod.requests`` that ``may_schedule`` compares.
    """
    invisible = Resources(memory_bytes=known_resident_excess + pod.unrequested_memory_bytes)
    return simulation.may_schedule(pod, target.node, target.unrequested + invisible)
