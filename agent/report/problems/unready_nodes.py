"""Finds the nodes that are not ready. Each is a trouble at once, and says more once pods are stuck on it."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from datetime import timedelta
from typing import Final

import msgspec

from agent.core.disruption.methods.repair import tripped_circuit_breakers
from agent.core.disruption_blockers.blocking_rules import find_data_blocker
from agent.core.disruption_blockers.nodepool_budgets import allowed_disruptions
from agent.core.draining.fixed_workers import is_drained_fixed_worker
from agent.core.scheduling.pod_classification import is_expendable
from agent.core.state import node_health
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.commands import delete_node_command
from agent.model.kubernetes import Node, NodeClaim, Pod
from agent.model.plan import Plan
from agent.model.reasons import format_duration, pluralize
from agent.model.user_messages import shell_quote
from agent.report.formatting.money_and_units import format_clock_time
from agent.report.problems.pods_not_starting import and_others, node_trouble, pool_of
from agent.report.status_document import Problem

AWAITS_REPAIR: Final = "NodeAwaitsRepair"
"""The code of a node that Joinery replaces unless it recovers. It is in the headline, but calls nobody."""
LONGER_THAN_A_REBOOT: Final = timedelta(minutes=5)
REPLACED_WITHIN: Final = timedelta(minutes=6)
"""Kubernetes deletes the pods of a node that is not ready after five minutes, and most then start elsewhere."""


def unready_nodes(cluster: ClusterState, plan: Plan) -> Iterator[Problem]:
    """Yield a trouble for each fixed node that is not ready, and for each pool with such nodes.

    A node that its data keeps has a warning of its own. So has one that never became ready, or whose drain hangs.
    """
    kept = {notice.name for notice in plan.notices if notice.reason.code == "NodeKept"}
    hanging = defaultdict[str, list[tuple[Node, list[Pod]]]](list)
    unready = defaultdict[tuple[str, str], list[Node]](list)
    for node in cluster.snapshot.nodes:
        if node.ready == "True" or node.ready_since is None:
            continue
        is_control_plane = names.CONTROL_PLANE in node.meta.labels
        if is_control_plane:
            yield _control_plane_trouble(cluster, node)
        claim, group = cluster.claim_of(node.name), pool_of(cluster, node.name) or node.name
        if node.name in kept or (claim is not None and (not claim.is_true("Initialized") or claim.meta.deleted_at)):
            continue
        if stuck := _stuck_pods(cluster, node, cluster.snapshot.now - node.ready_since):
            hanging[group].append((node, stuck))
        elif claim is None and names.TERMINATION_FINALIZER in node.meta.finalizers:
            continue  # it has lost its NodeClaim, and gets a new one or the warning TagsLost
        elif not (
            is_control_plane or is_drained_fixed_worker(node)
        ):  # its owner is meant to switch an emptied machine off
            unready[group, AWAITS_REPAIR if _is_left_to_repair(cluster, claim, node) else "NodeNotReady"].append(node)

    for group, entries in sorted(hanging.items()):
        node, stuck = min(entries, key=lambda entry: entry[0].name)
        title = f"pods are stuck on {and_others(node.name, len(entries) - 1)}"
        yield node_trouble(cluster, node.name, title, _state_and_advice(cluster, node, stuck), f"not ready/{group}")
    for (group, code), nodes in sorted(unready.items()):
        node = min(nodes, key=lambda one: one.name)
        title = f"node {and_others(node.name, len(nodes) - 1)} {'is' if len(nodes) == 1 else 'are'} not ready"
        rest = _state_and_advice(cluster, node, _stuck_pods(cluster, node, LONGER_THAN_A_REBOOT))
        yield msgspec.structs.replace(node_trouble(cluster, node.name, title, rest, f"not ready/{group}"), code=code)


def _control_plane_trouble(cluster: ClusterState, node: Node) -> Problem:
    """Return the trouble of a control-plane node. The loss of another one may cost etcd its majority."""
    nodes = [one for one in cluster.snapshot.nodes if names.CONTROL_PLANE in one.meta.labels]
    title = f"control-plane node {node.name} is not ready"
    message = (
        f"{title}; this has lasted {_unready_for(cluster, node)}, and leaves "
        f"{sum(one.ready == 'True' for one in nodes)} of {pluralize(len(nodes), 'control-plane node')} ready; "
        "Joinery does not repair it, so restart or replace its machine; "
        f"to see its last report: `kubectl describe node {shell_quote(node.name)}`"
    )
    return Problem("Node", node.name, "ControlPlaneNotReady", message, title)


def _unready_for(cluster: ClusterState, node: Node) -> str:
    now = cluster.snapshot.now
    return format_duration((now - (node.ready_since or now)).total_seconds())


def _is_left_to_repair(cluster: ClusterState, claim: NodeClaim | None, node: Node) -> bool:
    """Return whether repair applies to the node. What then holds the repair up is a trouble of its own."""
    if claim is None or node_health.has_do_not_repair(claim, node):
        return False
    return bool(node_health.unhealthy_conditions(node, cluster.snapshot.settings))


def _stuck_pods(cluster: ClusterState, node: Node, unready_for: timedelta) -> list[Pod]:
    """Return the pods whose place nothing takes once their node has not been ready for that long.

    The pod of a StatefulSet, or one with a volume, is not replaced until its kubelet confirms that it has ended.
    """

    def is_stuck(pod: Pod) -> bool:
        if pod.is_finished or pod.is_tied_to_node or is_expendable(cluster.snapshot, pod):
            return False
        if pod.owner_kind == "StatefulSet" or pod.claims:
            return unready_for >= LONGER_THAN_A_REBOOT
        return pod.meta.deleted_at is None and unready_for >= REPLACED_WITHIN

    return list(filter(is_stuck, cluster.pods_by_node.get(node.name, ())))


def _state_and_advice(cluster: ClusterState, node: Node, stuck: Sequence[Pod]) -> str:
    """Return clauses on how long the node has hung, which pods are stuck there, and what can be done."""
    claim = cluster.claim_of(node.name)
    why = "its kubelet does not report" if node.ready == "Unknown" else "its kubelet reports a fault"
    clauses = [f"the node has not been ready for {_unready_for(cluster, node)} ({why})"]
    if stuck:
        first = min(stuck, key=lambda pod: (not pod.claims, pod.key))
        more = f" and {len(stuck) - 1} more" if len(stuck) > 1 else ""
        clauses[0] += f", and pod {first.key}{more} cannot start elsewhere meanwhile"
    instance = cluster.instance_id_of_node(node.name)
    # A kubelet on a cloned disk may report the instance of another node.
    if instance and cluster.once(_nodes_per_instance)[instance] == 1:
        region = cluster.snapshot.cluster.region
        reboot = f"`aws ec2 reboot-instances --region {shell_quote(region)} --instance-ids {shell_quote(instance)}`"
        clauses.append(f"to restart its machine: {reboot}")
    else:
        clauses.append("restart its machine")
    if claim is None and stuck:
        taint = (
            f"`kubectl taint node {shell_quote(node.name)} node.kubernetes.io/out-of-service=nodeshutdown:NoExecute`"
        )
        clauses.append(f"to free its pods, only once the machine is surely off: {taint}")
    elif claim is None:
        clauses.append(f"only if the machine is gone for good: `kubectl delete node {shell_quote(node.name)}`")
    elif find_data_blocker(cluster, node) is None:
        clauses += _repair_outlook(cluster, claim, node)
        clauses.append(f"to replace the node now: {delete_node_command('nodeclaim', claim.name)}")
    return "; ".join(clauses)


def _nodes_per_instance(cluster: ClusterState) -> Counter[str | None]:
    return Counter(cluster.instance_id_of_node(node.name) for node in cluster.snapshot.nodes)


def _repair_outlook(cluster: ClusterState, claim: NodeClaim, node: Node) -> list[str]:
    """Return a clause on when the node's repair is due, or on the budget or brake that forbids it; else nothing."""
    now, pool = cluster.snapshot.now, cluster.pool_of(claim)
    problems = node_health.unhealthy_conditions(node, cluster.snapshot.settings)
    if pool is None or not problems or node_health.has_do_not_repair(claim, node):
        return []
    due = problems[0].due_at
    allowed, budget = allowed_disruptions(pool, node_health.UNHEALTHY, max(due, now), total=1, used_count=0)
    if not allowed:
        return [f"it is not repaired while {budget}"]
    if brake := cluster.once(tripped_circuit_breakers).get(pool.name):
        return [brake.message]
    return [f"its repair is due at {format_clock_time(due, now)} UTC"] if due > now else []
