"""Reports nodes that are not Ready, with the commands that restart or replace them.

Such a node is reported at once, under one of these codes:

* ``ControlPlaneNotReady`` for a control-plane node;
* ``PodsCannotStart`` once pods are stuck on it, which means that Kubernetes does not replace them elsewhere;
* ``NodeAwaitsRepair`` if Joinery will replace the node unless it recovers;
* ``NodeNotReady`` otherwise.

The nodes of a NodePool share one problem. A fixed worker (a node that Joinery did not launch) gets its own.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from datetime import timedelta
from typing import Final

import msgspec

from agent.core.disruption.methods.repair import tripped_circuit_breakers
from agent.core.disruption_blockers.data_blockers import find_data_blocker
from agent.core.disruption_blockers.nodepool_budgets import allowed_disruptions
from agent.core.scheduling.pod_classification import is_expendable
from agent.core.state import node_health
from agent.core.state.cluster import ClusterState
from agent.core.state.drained_workers import is_drained_fixed_worker
from agent.model import names
from agent.model.commands import delete_node_command
from agent.model.kubernetes import Node, NodeClaim, Pod
from agent.model.messages.quoting import shell_quote
from agent.model.plan import Plan
from agent.model.reasons import format_duration, pluralize
from agent.report.formatting.money_and_units import format_clock_time
from agent.report.problems.node_problem_parts import build_node_problem, format_node_and_others, pool_name_of_node
from agent.report.status_document import Problem

AWAITS_REPAIR_CODE: Final = "NodeAwaitsRepair"
"""The code for a node that Joinery will replace. It appears in the status headline, but the webhook does not get it."""
STATEFUL_POD_STUCK_AFTER: Final = timedelta(minutes=5)
"""Longer than a reboot takes."""
STATELESS_POD_STUCK_AFTER: Final = timedelta(minutes=6)
"""Kubernetes deletes the pods of a node that is not Ready after five minutes, and most then start elsewhere."""


def find_unready_node_problems(cluster: ClusterState, plan: Plan) -> Iterator[Problem]:
    """Yield a problem for each fixed worker that is not Ready, and for each NodePool with such nodes."""
    nodes_with_blocked_removal = {notice.name for notice in plan.notices if notice.reason.code == "NodeKept"}
    # A group is the name of a NodePool, or the node's own name if it has no pool.
    stuck_by_group: dict[str, list[tuple[Node, list[Pod]]]] = defaultdict(list)
    unready_by_group_and_code: dict[tuple[str, str], list[Node]] = defaultdict(list)

    for node in cluster.snapshot.nodes:
        # `ready_since` is when the Ready condition last changed, so here it is when the node became unready.
        if node.ready == "True" or node.ready_since is None:
            continue
        is_control_plane = names.CONTROL_PLANE in node.meta.labels
        if is_control_plane:
            yield _control_plane_problem(cluster, node)  # and go on, because pods may be stuck on it too

        claim = cluster.claim_of(node.name)
        is_starting_or_deleted = claim is not None and (
            not claim.is_true("Initialized") or claim.meta.deleted_at is not None
        )
        if node.name in nodes_with_blocked_removal or is_starting_or_deleted:
            continue  # each of these cases has a warning of its own

        group = pool_name_of_node(cluster, node.name) or node.name
        if stuck_pods := _stuck_pods(cluster, node, unready_for=cluster.snapshot.now - node.ready_since):
            stuck_by_group[group].append((node, stuck_pods))
        elif claim is None and names.TERMINATION_FINALIZER in node.meta.finalizers:
            continue  # it has lost its NodeClaim, and gets a new one or the warning TagsLost
        elif is_control_plane or is_drained_fixed_worker(node):
            continue  # reported above, or drained by `joinery replace` and meant to be switched off
        else:
            code = AWAITS_REPAIR_CODE if _is_repairable(cluster, claim, node) else "NodeNotReady"
            unready_by_group_and_code[group, code].append(node)

    for group, nodes_and_pods in sorted(stuck_by_group.items()):
        yield _stuck_pods_problem(cluster, group, nodes_and_pods)
    for (group, code), nodes in sorted(unready_by_group_and_code.items()):
        yield _not_ready_problem(cluster, group, code, nodes)


def _stuck_pods_problem(cluster: ClusterState, group: str, nodes_and_pods: Sequence[tuple[Node, list[Pod]]]) -> Problem:
    node, stuck_pods = min(nodes_and_pods, key=lambda node_and_pods: node_and_pods[0].name)
    title = f"pods are stuck on {format_node_and_others(node.name, len(nodes_and_pods) - 1)}"
    details = _state_and_advice(cluster, node, stuck_pods)
    return build_node_problem(cluster, node.name, title, details, topic=f"not ready/{group}")


def _not_ready_problem(cluster: ClusterState, group: str, code: str, nodes: Sequence[Node]) -> Problem:
    node = min(nodes, key=lambda node: node.name)
    verb = "is" if len(nodes) == 1 else "are"
    title = f"node {format_node_and_others(node.name, len(nodes) - 1)} {verb} not ready"
    # No pod counts as stuck yet, but the message already names the stateful ones, which cannot start elsewhere. This
    # selects only those because ``STATEFUL_POD_STUCK_AFTER`` is less than ``STATELESS_POD_STUCK_AFTER``.
    stateful_pods = _stuck_pods(cluster, node, unready_for=STATEFUL_POD_STUCK_AFTER)
    details = _state_and_advice(cluster, node, stateful_pods)
    problem = build_node_problem(cluster, node.name, title, details, topic=f"not ready/{group}")
    return msgspec.structs.replace(problem, code=code)


def _control_plane_problem(cluster: ClusterState, node: Node) -> Problem:
    """Return a problem that counts the remaining control-plane nodes, as losing another may cost etcd its quorum."""
    control_plane = [member for member in cluster.snapshot.nodes if names.CONTROL_PLANE in member.meta.labels]
    ready_count = sum(member.ready == "True" for member in control_plane)
    title = f"control-plane node {node.name} is not ready"
    message = (
        f"{title}; this has lasted {_format_unready_time(cluster, node)}, and leaves {ready_count} of "
        f"{pluralize(len(control_plane), 'control-plane node')} ready; Joinery does not repair control-plane nodes, "
        "so restart or replace the instance; to see the node's last status: `kubectl describe node "
        f"{shell_quote(node.name)}`"
    )
    return Problem("Node", node.name, "ControlPlaneNotReady", message, title)


def _format_unready_time(cluster: ClusterState, node: Node) -> str:
    now = cluster.snapshot.now
    unready_since = node.ready_since or now
    return format_duration((now - unready_since).total_seconds())


def _is_repairable(cluster: ClusterState, claim: NodeClaim | None, node: Node) -> bool:
    """Return whether node repair applies to the node. If something blocks the repair, that is reported separately."""
    if claim is None or node_health.has_do_not_repair(claim, node):
        return False
    return bool(node_health.unhealthy_conditions(node, cluster.snapshot.settings))


def _stuck_pods(cluster: ClusterState, node: Node, unready_for: timedelta) -> list[Pod]:
    """Return the node's pods that have no replacement elsewhere after the node has been unready for this long."""

    def is_stuck(pod: Pod) -> bool:
        if pod.is_finished or pod.is_tied_to_node or is_expendable(cluster.snapshot, pod):
            return False
        # A pod of a StatefulSet, or one with a PVC, is not replaced until its kubelet confirms that it has stopped.
        if pod.owner_kind == "StatefulSet" or pod.claims:
            return unready_for >= STATEFUL_POD_STUCK_AFTER
        return pod.meta.deleted_at is None and unready_for >= STATELESS_POD_STUCK_AFTER

    return [pod for pod in cluster.pods_by_node.get(node.name, ()) if is_stuck(pod)]


def _state_and_advice(cluster: ClusterState, node: Node, stuck_pods: Sequence[Pod]) -> str:
    """Return how long the node has been unready, which pods are stuck on it, and what the user can do."""
    cause = "has stopped reporting" if node.ready == "Unknown" else "reports an error"
    state = f"the kubelet on {node.name} {cause} (NotReady for {_format_unready_time(cluster, node)})"
    if stuck_pods:
        example = min(stuck_pods, key=lambda pod: (not pod.claims, pod.key))  # preferably one with a PVC
        and_more = f" and {len(stuck_pods) - 1} more" if len(stuck_pods) > 1 else ""
        state += f", and pod {example.key}{and_more} cannot start elsewhere meanwhile"
    parts = [state, _reboot_advice(cluster, node)]

    claim = cluster.claim_of(node.name)  # None for a fixed node
    if claim is None and stuck_pods:
        command = (
            f"`kubectl taint node {shell_quote(node.name)} node.kubernetes.io/out-of-service=nodeshutdown:NoExecute`"
        )
        parts.append(
            f"to let its pods start on other nodes, run this only if you are sure that the instance is off: {command}"
        )
    elif claim is None:
        parts.append(
            "delete the Node object only if the instance is permanently gone: `kubectl delete node "
            f"{shell_quote(node.name)}`"
        )
    elif find_data_blocker(cluster, node) is None:  # nothing, such as local data, blocks the node's removal
        if outlook := _repair_outlook(cluster, claim, node):
            parts.append(outlook)
        parts.append(f"to replace the node now: {delete_node_command('nodeclaim', claim.name)}")
    return "; ".join(parts)


def _reboot_advice(cluster: ClusterState, node: Node) -> str:
    instance_id = cluster.instance_id_of_node(node.name)
    # A kubelet on a cloned disk may report another node's instance, and the command would reboot that one.
    if not instance_id or cluster.once(_count_nodes_by_instance)[instance_id] != 1:
        return "restart its instance"
    region = cluster.snapshot.cluster.region
    command = f"`aws ec2 reboot-instances --region {shell_quote(region)} --instance-ids {shell_quote(instance_id)}`"
    return f"to restart its instance: {command}"


def _count_nodes_by_instance(cluster: ClusterState) -> Counter[str | None]:
    return Counter(cluster.instance_id_of_node(node.name) for node in cluster.snapshot.nodes)


def _repair_outlook(cluster: ClusterState, claim: NodeClaim, node: Node) -> str:
    """Return when the node will be repaired, or what forbids that. Returns "" if no repair applies or it is due now."""
    now = cluster.snapshot.now
    pool = cluster.pool_of(claim)
    health_problems = node_health.unhealthy_conditions(node, cluster.snapshot.settings)
    if pool is None or not health_problems or node_health.has_do_not_repair(claim, node):
        return ""

    due_at = health_problems[0].due_at
    # Asks whether the pool's budgets would allow even a single disruption when the repair is due.
    allowed, budget = allowed_disruptions(pool, node_health.UNHEALTHY, max(due_at, now), total=1, used_count=0)
    if not allowed:
        return f"Joinery does not replace the node while {budget}"
    if circuit_breaker := cluster.once(tripped_circuit_breakers).get(pool.name):
        return circuit_breaker.message
    if due_at <= now:
        return ""
    return f"unless the node recovers, Joinery is due to replace it at {format_clock_time(due_at, now)} UTC"
