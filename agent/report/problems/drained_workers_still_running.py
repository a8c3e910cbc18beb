"""Tells of the fixed machines that `joinery replace` has emptied. Only giving them back lowers the bill."""

from collections.abc import Iterable, Iterator, Sequence
from datetime import timedelta
from typing import Final

from agent.core.draining.fixed_workers import drain_completion_time, is_drained_fixed_worker, is_uncordoned_after_drain
from agent.model import names
from agent.model.commands import protect_nodes
from agent.model.kubernetes import Node
from agent.model.plan import Snapshot
from agent.model.reasons import pluralize
from agent.model.user_messages import shell_quote
from agent.report.status_document import HOURS_PER_MONTH, FleetNode, Problem

WAY_BACK_FOR: Final = timedelta(days=2)
"""How long an emptied machine counts as the way back. After that, it seems forgotten."""
MOST_NAMES: Final = 12
"""The most nodes in one command, so that it fits into a chat's message."""


def running_emptied_nodes(snapshot: Snapshot) -> list[Node]:
    """Return the emptied nodes whose machines are known to run: EC2 says so, or else their kubelets report.

    A Node stays ready for most of a minute after its machine's end. So readiness does not count for one whose instance
    EC2 listed when it was emptied, and now leaves out of the cluster's running machines.
    """
    running = snapshot.fixed_instances

    def has_ended(node: Node) -> bool:
        return bool(running) and names.DRAINED_INSTANCE in node.meta.annotations

    emptied = filter(is_drained_fixed_worker, snapshot.nodes)
    return [node for node in emptied if node.name in running or (node.ready == "True" and not has_ended(node))]


def emptied_troubles(snapshot: Snapshot, fleet_nodes: Iterable[FleetNode]) -> Iterator[Problem]:
    """Yield at most one trouble each for the emptied machines that run, that are kept on purpose, and that are off.

    Only the first kind ever needs somebody. All of them are then named, so that a team gets one warning.
    """
    emptied = sorted(filter(is_drained_fixed_worker, snapshot.nodes), key=lambda node: node.name)
    if not emptied:
        return
    prices = {node.name: node.price_per_hour for node in fleet_nodes}
    running = {node.name for node in running_emptied_nodes(snapshot)}
    kept = {node.name for node in emptied if node.meta.annotations.get(names.DO_NOT_DISRUPT) == "true"}
    cluster = snapshot.cluster.name

    if nodes := [node for node in emptied if node.name in running and node.name not in kept]:
        is_recent = all(snapshot.now - (drain_completion_time(node) or snapshot.now) < WAY_BACK_FOR for node in nodes)
        state = (
            _agreeing(nodes, "still runs", "still run")
            if is_recent
            else _agreeing(nodes, "seems", "seem") + " forgotten"
        )
        title = f"{pluralize(len(nodes), 'emptied machine')} {state}, {_cost(nodes, prices)}"
        them = _agreeing(nodes, "it", "them")
        message = (
            f"{title}; the bill falls only when you terminate {them}; {_give_back(nodes)}; "
            f"to keep {them} as your way back, without a warning: "
            f"{protect_nodes(*_names(nodes))}"
        )
        yield Problem("Cluster", cluster, "MachinesEmptied", message, title, handled=is_recent)
    if nodes := [node for node in emptied if node.name in running and node.name in kept]:
        title = f"you keep {pluralize(len(nodes), 'emptied machine')} as your way back, {_cost(nodes, prices)}"
        yield Problem("Cluster", cluster, "MachinesKept", f"{title}; {_give_back(nodes)}", title, handled=True)
    if nodes := [node for node in emptied if node.name not in running]:
        title = f"{pluralize(len(nodes), 'emptied machine')} {_agreeing(nodes, 'seems', 'seem')} to be stopped or terminated"
        counted = "; the cluster's cost counts a machine until its Node is deleted"
        message = (
            f"{title}; a stopped machine still costs its disks{counted * any(prices[node.name] for node in nodes)}; "
            f"once {_agreeing(nodes, 'it is', 'they are')} terminated: `kubectl delete node {shell_quote(*_names(nodes))}`"
        )
        yield Problem("Cluster", cluster, "MachinesOff", message, title, handled=True)


def uncordoned_worker_troubles(snapshot: Snapshot) -> Iterator[Problem]:
    """Yield a warning for each drained worker that a user, or a program such as kured, has uncordoned."""
    for node in snapshot.nodes:
        if is_uncordoned_after_drain(node) and node.ready == "True":
            title = f"node {node.name} is no longer safe to terminate"
            message = (
                f"{title}; it was uncordoned after Joinery had drained it, so pods can run there again; "
                f"to drain it again: `joinery replace {shell_quote(node.name)}`; "
                f"to keep it, and end this warning: `joinery replace --undo {shell_quote(node.name)}`"
            )
            yield Problem("Node", node.name, "WorkerUncordoned", message, title)


def _cost(nodes: Sequence[Node], prices: dict[str, float | None]) -> str:
    """Return a phrase for what these machines cost a month, without their disks."""
    known = [price for node in nodes if (price := prices[node.name])]
    if not known:
        return "at a price that is not known"
    return f"for {'more than ' * (len(known) < len(nodes))}${sum(known) * HOURS_PER_MONTH:,.0f} a month"


def _give_back(nodes: Sequence[Node]) -> str:
    which = _agreeing(nodes, "it", "them") if len(nodes) <= MOST_NAMES else f"the first {MOST_NAMES}"
    return f"to print the commands that give {which} back: `joinery replace {shell_quote(*_names(nodes))}`"


def _names(nodes: Sequence[Node]) -> list[str]:
    return [node.name for node in nodes[:MOST_NAMES]]


def _agreeing(nodes: Sequence[Node], singular: str, plural: str) -> str:
    return singular if len(nodes) == 1 else plural
