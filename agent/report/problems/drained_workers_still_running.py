"""Reports fixed workers that `joinery replace` has drained, but that are still part of the cluster.

A fixed worker is a node that Joinery did not launch. `joinery replace` moves its pods to Joinery's nodes, but leaves
its instance running so that the user can roll back. The bill only falls once the user terminates that instance. So a
drained ("emptied") worker is first mentioned with its cost, and after two days it becomes a warning, unless the user
has annotated it with do-not-disrupt.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import timedelta
from typing import Final

from agent.core.state.drained_workers import drain_completion_time, is_drained_fixed_worker, is_uncordoned_after_drain
from agent.model import names
from agent.model.commands import protect_nodes
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Node
from agent.model.messages.quoting import shell_quote
from agent.model.reasons import pluralize
from agent.report.status_document import HOURS_PER_MONTH, FleetNode, Problem

ROLLBACK_PERIOD: Final = timedelta(days=2)
"""How long a drained worker is assumed to be kept for a rollback. After that, it is reported as forgotten."""
MAX_NODES_IN_COMMAND: Final = 12
"""The maximum number of node names in one command, so that the command fits into a chat message."""

type _HourlyPrices = Mapping[str, float | None]
"""Dollars per hour by node name. None means that the price is not known."""


def find_running_drained_workers(snapshot: Snapshot) -> list[Node]:
    """Return the drained fixed workers whose instances are known to be running."""
    return [node for node in snapshot.nodes if is_drained_fixed_worker(node) and _is_running(snapshot, node)]


def _is_running(snapshot: Snapshot, node: Node) -> bool:
    """Return whether EC2 lists the drained node's instance as running or, failing that, its kubelet is Ready."""
    running_instances = snapshot.fixed_instances
    if node.name in running_instances:
        return True
    # A Node stays Ready for most of a minute after its instance has stopped. So readiness is ignored if EC2 listed the
    # instance at the time of the drain (which the annotation records), and now lists only other instances.
    has_stopped = bool(running_instances) and names.DRAINED_INSTANCE in node.meta.annotations
    return node.ready == "True" and not has_stopped


def find_drained_worker_problems(snapshot: Snapshot, fleet_nodes: Iterable[FleetNode]) -> Iterator[Problem]:
    """Yield up to three problems: for the drained workers that still run, that are kept on purpose, and that are off.

    Each covers all workers of its group, so that a team gets one warning. Only the first can need action.
    ``fleet_nodes`` must have a row for every drained worker.
    """
    drained_nodes = sorted(filter(is_drained_fixed_worker, snapshot.nodes), key=lambda node: node.name)
    if not drained_nodes:
        return
    prices = {node.name: node.price_per_hour for node in fleet_nodes}
    running_names = {node.name for node in find_running_drained_workers(snapshot)}

    running_nodes: list[Node] = []
    retained_nodes: list[Node] = []
    stopped_nodes: list[Node] = []
    for node in drained_nodes:
        if node.name not in running_names:
            stopped_nodes.append(node)
        elif node.meta.annotations.get(names.DO_NOT_DISRUPT) == "true":
            retained_nodes.append(node)
        else:
            running_nodes.append(node)

    if running_nodes:
        yield _running_workers_problem(snapshot, running_nodes, prices)
    if retained_nodes:
        yield _retained_workers_problem(snapshot, retained_nodes, prices)
    if stopped_nodes:
        yield _stopped_workers_problem(snapshot, stopped_nodes, prices)


def _running_workers_problem(snapshot: Snapshot, nodes: Sequence[Node], prices: _HourlyPrices) -> Problem:
    """Return a reminder to terminate the workers. It needs action once any of them is past ``ROLLBACK_PERIOD``."""
    now = snapshot.now
    are_all_recent = all(now - (drain_completion_time(node) or now) < ROLLBACK_PERIOD for node in nodes)
    if are_all_recent:
        state = _singular_or_plural(nodes, "still runs", "still run")
    else:
        state = _singular_or_plural(nodes, "seems", "seem") + " forgotten"
    title = f"{pluralize(len(nodes), 'drained instance')} {state}, {_describe_monthly_cost(nodes, prices)}"
    pronoun = _singular_or_plural(nodes, "it", "them")
    message = (
        f"{title}; Joinery has drained {_describe_nodes(nodes)}, but leaves termination to you; "
        f"{_termination_advice(nodes)}; "
        f"to keep {pronoun} for rollback and silence this warning: "
        f"{protect_nodes(*_names_for_command(nodes))}"
    )
    # `joinery cost` shows the first command in this message as the next one to run (``advice_text._next_command``).
    return Problem("Cluster", snapshot.cluster.name, "MachinesEmptied", message, title, handled=are_all_recent)


def _retained_workers_problem(snapshot: Snapshot, nodes: Sequence[Node], prices: _HourlyPrices) -> Problem:
    cost = _describe_monthly_cost(nodes, prices)
    verb = _singular_or_plural(nodes, "is", "are")
    title = f"{pluralize(len(nodes), 'drained instance')} {verb} retained for rollback, {cost}"
    message = (
        f"{title}; Joinery has drained {_describe_nodes(nodes)}, but leaves termination to you; "
        f"{_termination_advice(nodes)}; to put {_covered_by_command(nodes)} back into service instead: "
        f"`joinery replace --undo {shell_quote(*_names_for_command(nodes))}`"
    )
    return Problem("Cluster", snapshot.cluster.name, "MachinesKept", message, title, handled=True)


def _stopped_workers_problem(snapshot: Snapshot, nodes: Sequence[Node], prices: _HourlyPrices) -> Problem:
    verb = _singular_or_plural(nodes, "seems", "seem")
    title = f"{pluralize(len(nodes), 'drained instance')} {verb} to be stopped or terminated"
    has_price = any(prices[node.name] for node in nodes)
    cost_effect = " and from Joinery's cost reports" if has_price else ""
    message = (
        f"{title}; check {_describe_nodes(nodes)} in EC2, and terminate any stopped instance, because its disks still "
        f"cost money; then, to remove {_covered_by_command(nodes)} from the cluster{cost_effect}: `kubectl delete node "
        f"{shell_quote(*_names_for_command(nodes))}`"
    )
    return Problem("Cluster", snapshot.cluster.name, "MachinesOff", message, title, handled=True)


def find_uncordoned_worker_problems(snapshot: Snapshot) -> Iterator[Problem]:
    """Yield a warning for each drained worker that a user, or a program such as kured, has uncordoned."""
    for node in snapshot.nodes:
        if is_uncordoned_after_drain(node) and node.ready == "True":
            title = f"node {node.name} is no longer safe to terminate"
            message = (
                f"{title}; the node was uncordoned after Joinery's drain, so pods can run there again; to drain it "
                f"again: `joinery replace {shell_quote(node.name)}`; to keep it, and clear this warning: `joinery "
                f"replace --undo {shell_quote(node.name)}`"
            )
            yield Problem("Node", node.name, "WorkerUncordoned", message, title)


def _describe_monthly_cost(nodes: Sequence[Node], prices: _HourlyPrices) -> str:
    """Return a phrase such as "costing $140 a month". The cost covers the instances, but not their disks."""
    known_prices = [price for node in nodes if (price := prices[node.name])]
    if not known_prices:
        return "at an unknown price"
    more_than = "more than " if len(known_prices) < len(nodes) else ""
    return f"costing {more_than}${sum(known_prices) * HOURS_PER_MONTH:,.0f} a month"


def _termination_advice(nodes: Sequence[Node]) -> str:
    return (
        f"to print the commands that terminate {_covered_by_command(nodes)} (this does not run them): "
        f"`joinery replace {shell_quote(*_names_for_command(nodes))}`"
    )


def _covered_by_command(nodes: Sequence[Node]) -> str:
    if len(nodes) > MAX_NODES_IN_COMMAND:
        return f"the first {MAX_NODES_IN_COMMAND}"
    return _singular_or_plural(nodes, "it", "them")


def _describe_nodes(nodes: Sequence[Node]) -> str:
    others = f" and {len(nodes) - 1} more" if len(nodes) > 1 else ""
    return f"node {nodes[0].name}{others}"


def _names_for_command(nodes: Sequence[Node]) -> list[str]:
    return [node.name for node in nodes[:MAX_NODES_IN_COMMAND]]


def _singular_or_plural(nodes: Sequence[Node], singular: str, plural: str) -> str:
    return singular if len(nodes) == 1 else plural
