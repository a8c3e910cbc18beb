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
from collections.abc import Collection, Iterable, Iterator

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

    A *stray* is a pod that is assigned to one target, but that kube-scheduler puts on another. This assumes the worst
    case for each target in turn: it receives all its possible strays.
    """
    initial = simulation.initial_capacity
    underestimated = initial.underestimated_pods
    if not underestimated:
        return []
    assigned_pods_by_node: dict[str, list[Pod]] = defaultdict(list)
    for pod, target in simulation.assignments():
        assigned_pods_by_node[target.node.name].append(pod)

    for target, possible_strays in _possible_strays_by_target(simulation):
        assigned_pods = assigned_pods_by_node[target.node.name]
        residents = [*assigned_pods, *initial.cluster.pods_by_node.get(target.node.name, ())]
        strays = _pods_that_fit_by_manifests(simulation, possible_strays, target, residents)
        receives_pods = bool(strays or assigned_pods)
        # The residents are already subtracted from ``unused_bytes``.
        if receives_pods and sum(map(initial.needed_bytes, strays)) > target.unused_bytes:
            # Only underestimated pods can mislead kube-scheduler, so a target without any passes.
            risky_pods = [underestimated[pod.key] for pod in (*strays, *residents) if pod.key in underestimated]
            if risky_pods:
                return sorted(risky_pods, key=lambda pod: (-pod.unrequested_memory_bytes, pod.key))
    return []


def _possible_strays_by_target(simulation: Simulation) -> Iterator[tuple[Target, list[Pod]]]:
    """Yield each target that is too small for all moving pods together, with the pods that may stray to it.

    Those are the underestimated pods, because nothing tells kube-scheduler to keep them apart. But any pod may stray
    to a full worker that lacks the memory taint, because only the daemon's plan avoids that worker.
    """
    initial = simulation.initial_capacity
    untainted_full_nodes = () if initial.measured.daemon_taints_full_workers else initial.cluster.once(find_full_nodes)
    all_assignments = simulation.assignments()
    underestimated = [assignment for assignment in all_assignments if assignment.pod.key in initial.underestimated_pods]
    moving_bytes = sum(initial.needed_bytes(pod) for pod, _ in all_assignments)
    for target in simulation.targets.values():
        if moving_bytes > target.unused_bytes:
            assignments = all_assignments if target.node.name in untainted_full_nodes else underestimated
            yield target, [pod for pod, assigned_target in assignments if assigned_target is not target]


def _pods_that_fit_by_manifests(
    simulation: Simulation, pods: Iterable[Pod], target: Target, residents: Iterable[Pod]
) -> list[Pod]:
    """Return the pods that each fit on the target as kube-scheduler sees it, without any excess."""
    # The residents' known excess was subtracted from ``target.unrequested`` with their requests, so it is added back.
    resident_excess = sum(pod.unrequested_memory_bytes for pod in residents)

    def fits(pod: Pod) -> bool:
        # Adding the pod's own excess cancels that in the ``pod.requests`` which ``may_schedule`` compares.
        invisible = Resources(memory_bytes=resident_excess + pod.unrequested_memory_bytes)
        return simulation.may_schedule(pod, target.node, target.unrequested + invisible)

    return [pod for pod in pods if fits(pod)]
