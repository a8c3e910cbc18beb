"""Tells the commands whether kube-scheduler is kept off the workers that are full by what their pods use.

The daemon's plan avoids such a worker, but kube-scheduler takes it for empty unless the daemon taints it.
"""

from collections.abc import Collection

from agent.core.draining.untainted_full_workers import spared_workers
from agent.core.forecast.fixed_workers.memory_and_spread_check import Measured, counting_use
from agent.core.memory_usage.effective_requests import with_used_memory
from agent.core.memory_usage.full_nodes import full_nodes
from agent.core.memory_usage.nodes_without_metrics import listed_nodes
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Node
from agent.model.plan import Snapshot


def full_workers(counted: Snapshot) -> list[Node]:
    """Return the full workers that take pods, by name. The snapshot's pods must count for their use."""
    full = full_nodes(ClusterState.of(counted))
    nodes = (node for node in counted.nodes if node.name in full and names.REPLACE not in node.meta.labels)
    return sorted((node for node in nodes if node.ready == "True" and not node.unschedulable), key=lambda n: n.name)


def awaiting_taint(counted: Snapshot, going: Collection[str] = ()) -> list[Node]:
    """Return the full workers that are not ``going``, and lack a taint that a daemon would set now.

    A worker that it spares is not among them, since it gets the taint before pods move that could overfill it.
    """
    spared = _spared(counted)
    return [node for node in full_workers(counted) if not (node.is_full or node.name in spared or node.name in going)]


def _spared(counted: Snapshot, going: Collection[str] = ()) -> set[names.NodeName]:
    cluster = ClusterState.of(counted)
    return spared_workers(cluster, full_nodes(cluster), going)


def why_untainted(
    snapshot: Snapshot,
    measured: Measured,
    no_leader: str = "",
    going: Collection[str] = (),
    *,
    is_preview: bool = False,
) -> str:
    """Return a clause on why the full workers that are not ``going`` do not get the taint, or "" if they do.

    ``no_leader`` is a clause if no daemon leads. In a preview the daemon is yet to start, and will taint the workers
    that it knows to be full. Otherwise the nodes must show it, since a daemon may be too old, or lack a right.
    """
    if not snapshot.settings.count_used_memory:
        return "countUsedMemory is off"
    if not is_preview and (no_leader or not snapshot.pools):
        return no_leader or "there is no NodePool"
    known = {node.name for node in full_workers(with_used_memory(snapshot))}
    counted = counting_use(snapshot, measured)
    full = [node for node in full_workers(counted) if not node.is_full and node.name not in going]
    if unknown := [node.name for node in full if node.name not in known]:
        return f"the daemon cannot measure {listed_nodes(unknown)}"
    late = [] if is_preview else [node.name for node in awaiting_taint(counted, going)]
    return f"the daemon has not tainted {listed_nodes(late)}" if late else ""


def staying_full(snapshot: Snapshot, measured: Measured, going: Collection[str]) -> str:
    """Return a clause that names the full workers that stay, and says whether they are tainted. Empty without any."""
    counted = counting_use(snapshot, measured)
    staying = [node for node in full_workers(counted) if node.name not in going]
    if not staying:
        return ""
    is_one = len(staying) == 1
    full = (
        f"{listed_nodes([node.name for node in staying])} {'is' if is_one else 'are'} full by the memory that pods use"
    )
    is_tainted = all(node.is_full for node in staying)
    if measured.why_untainted and not is_tainted:
        return f"{full}, and no taint keeps further pods away: {measured.why_untainted}"
    clause = f"{full}, and {'' if is_tainted else 'will be '}tainted {names.MEMORY_TAINT} to keep further pods away"
    if spared := sorted(_spared(counted, going)):
        clause += (
            f"; unless Joinery has a node beside it, {listed_nodes(spared)} then goes without the taint, which would "
            "gather all replicas on the only other worker"
        )
    return clause
