"""Finds the containers that may use more memory than their machine has. Nodes are chosen by requests alone."""

from collections.abc import Iterable, Mapping

from agent.model.actions import Launch
from agent.model.kubernetes import Pod
from agent.model.plan import Placement, Snapshot
from agent.model.quantity import format_rounded
from agent.model.resources import MEMORY


def machine_memory(snapshot: Snapshot, placements: Iterable[Placement], launches: Iterable[Launch]) -> dict[str, int]:
    """Return, by pod, the memory in bytes of the machine that it is placed on; 0 if that is not known."""
    machines: dict[object, int] = {claim.name: claim.capacity.memory_bytes for claim in snapshot.claims}
    machines |= {node.name: node.capacity.memory_bytes for node in snapshot.nodes}
    machines |= {launch.id: launch.capacity.memory_bytes for launch in launches}
    by_pod = dict[str, int]()
    for placement in placements:
        machine = placement.node or placement.claim or placement.launch
        by_pod[placement.pod] = machines.get(machine, 0)
    return by_pod


def limit_above_machine(pods: Iterable[Pod], memory_bytes: Mapping[str, int]) -> str:
    """Return a clause that names the container whose limit exceeds its machine most, or "" if none does.

    ``memory_bytes`` has the memory of each pod's machine.
    """
    clauses = list[tuple[int, str]]()
    for pod in pods:
        if pod.memory_limit is None:
            continue
        container, limit = pod.memory_limit
        machine = memory_bytes.get(pod.key, 0)
        if 0 < machine < limit:
            headroom = machine - limit  # negative, so the least is the worst
            sizes = f"{format_rounded(MEMORY, limit)}, and its machine has {format_rounded(MEMORY, machine)}"
            clauses.append((headroom, f"container {container} of pod {pod.key} has a memory limit of {sizes}"))
    if not clauses:
        return ""
    _, clause = min(clauses)
    if len(clauses) > 1:
        clause += f" ({len(clauses) - 1} more like it)"
    return clause
