"""Steers new pods away from nodes that should stay empty, with a soft (PreferNoSchedule) taint: the *idle* taint.

kube-scheduler prefers the emptiest node, which works against Joinery in three cases:

* An empty node waits out its consolidateAfter. Each new pod would land there, and keep it running.
* A node provides headroom (spare capacity that the user has asked for). Pods would take it, and it would be launched
  again.
* A drifted or expiring node waits for its turn. Pods that are evicted elsewhere would land there, and move twice.

The taint is soft, so such a node still takes a pod that fits nowhere else. An empty node is also taken out of its load
balancers shortly before its consolidateAfter ends, so that its removal need not wait for them.

This runs after all disruption methods. A node that is not chosen again loses its taint and its exclusion.
"""

from datetime import datetime, timedelta

from agent.core.disruption.methods.drift import DriftMethod
from agent.core.disruption.methods.emptiness import EmptinessMethod, empty_nodes_to_be_removed
from agent.core.disruption.methods.expiration import ExpirationMethod, expires_soon
from agent.core.disruption.nodes_awaiting_pods import pods_yet_to_move
from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption_blockers.blocker import START_DELAYING_KINDS
from agent.core.disruption_blockers.candidates import as_candidate
from agent.core.disruption_blockers.node_blockers import find_blockers
from agent.core.draining.crowded_out.planning import crowded_out_pods_to_plan
from agent.core.draining.load_balancers.targets import is_load_balancer_target, why_last_target
from agent.core.draining.workloads.awaited_replacements import consolidation_paused_until
from agent.core.scheduling.pod_classification import pods_launched_for
from agent.model import names
from agent.model.actions import SetIdle, object_ref
from agent.model.reasons import Reason


def idle_taint_actions(plan: DisruptionPlanBuilder) -> tuple[SetIdle, ...]:
    """Return an action for each node whose idle taint or exclusion from load balancers has to change.

    Also requests a cycle for each later exclusion.
    """
    empty_nodes = _empty_nodes(plan)
    idle_nodes = empty_nodes | _headroom_nodes(plan) | _outdated_nodes(plan)
    excluded_nodes, exclusion_times = _nodes_to_exclude_from_load_balancers(plan, empty_nodes)
    plan.findings.recheck_times += exclusion_times

    actions: list[SetIdle] = []
    for claim, node in plan.taintable_nodes():
        should_be_idle = node.name in idle_nodes
        should_be_excluded = node.name in excluded_nodes
        # The label's value shows that this module has set it, and not a user or a drain.
        is_excluded = node.meta.labels.get(names.EXCLUDE_FROM_LOAD_BALANCERS) == names.EXCLUDED_AS_IDLE
        if should_be_idle != node.is_idle or should_be_excluded != is_excluded:
            state = (
                "is tainted as idle, so that it accepts pods only if no other node has free capacity"
                if should_be_idle
                else "is needed again"
            )
            reason = Reason("StatusChanged", f"node {node.name} {state}")
            actions.append(
                SetIdle(reason, object_ref(claim.meta), object_ref(node.meta), should_be_idle, should_be_excluded)
            )
    return tuple(actions)


def _empty_nodes(plan: DisruptionPlanBuilder) -> set[str]:
    """Return the names of the empty nodes that will be removed soon."""
    if plan.cluster.snapshot.configmap.paused:
        return set()
    nodes = empty_nodes_to_be_removed(plan)
    if plan.cluster.once(consolidation_paused_until) is not None:
        # An evicted pod's replacement is not created yet, and may need an empty node. So no further node is tainted.
        nodes = [c for c in nodes if c.node.is_idle]
    return {c.node.name for c in nodes}


def _headroom_nodes(plan: DisruptionPlanBuilder) -> set[str]:
    """Return the names of the nodes that provide headroom, and either are empty or could attract an evicted pod."""
    moving_pods = pods_yet_to_move(plan.cluster)  # by earlier disruptions, whereas `plan.actions` begin new ones
    are_pods_moving = bool(moving_pods or plan.actions)
    # The capacity for a pod that runs out of memory elsewhere counts as headroom, but that pod must be able to use it.
    out_of_memory_pods = {pod.key for pod in crowded_out_pods_to_plan(plan.cluster)}
    node_names: set[str] = set()
    for candidate in plan.candidates:
        if not candidate.headroom:
            continue
        was_launched_for_moving_pod = not moving_pods.isdisjoint(pods_launched_for(candidate.claim))
        if was_launched_for_moving_pod or not out_of_memory_pods.isdisjoint(candidate.headroom):
            continue  # the taint would turn away the very pod that the capacity is for
        if are_pods_moving or not candidate.pods:
            node_names.add(candidate.node.name)
    return node_names


def _outdated_nodes(plan: DisruptionPlanBuilder) -> set[str]:
    """Return the names of the drifted and expiring nodes that only wait for their turn. Empty unless pods move."""
    cluster = plan.cluster
    are_pods_moving = bool(plan.actions or pods_yet_to_move(cluster))
    if not are_pods_moving:
        return set()
    node_names: set[str] = set()
    # `plan.candidates` would not do, because it lacks the nodes that are about to receive pods.
    for claim in cluster.snapshot.claims:
        node = cluster.node_of(claim)
        pool = cluster.pool_of(claim)
        if node is None or pool is None or not claim.is_true("Initialized"):
            continue
        candidate = as_candidate(cluster, claim, node, pool)
        if expires_soon(cluster, candidate):
            reason = ExpirationMethod.reason
        elif DriftMethod().why_disrupt(cluster, candidate) and plan.budgets.size(pool, DriftMethod.reason) > 0:
            reason = DriftMethod.reason
        else:
            continue
        # With a blocker that does more than delay the disruption, the node stays, and may as well be used.
        if all(blocker.kind in START_DELAYING_KINDS for blocker in find_blockers(cluster, candidate, reason)):
            node_names.add(node.name)
    return node_names


def _nodes_to_exclude_from_load_balancers(
    plan: DisruptionPlanBuilder, empty_nodes: set[str]
) -> tuple[set[str], list[datetime]]:
    """Return those ``empty_nodes`` that may be removed within loadBalancerSeconds, but never the last target.

    Also returns the times at which the exclusions begin, including those that lie ahead.
    """
    cluster = plan.cluster
    now = cluster.snapshot.now
    lead_time = timedelta(seconds=cluster.snapshot.settings.load_balancer_seconds)
    # The disrupted nodes and those excluded so far, so that two nodes cannot each count on the other to stay a target.
    departing_targets = set(plan.disrupted)
    exclusion_times: list[datetime] = []
    for candidate in plan.candidates:
        node = candidate.node
        if node.name not in empty_nodes or not is_load_balancer_target(cluster, candidate.claim, node):
            continue
        blocker_ends = [blocker.until for blocker in find_blockers(cluster, candidate, EmptinessMethod.reason)]
        is_blocked_indefinitely = None in blocker_ends
        if is_blocked_indefinitely or why_last_target(cluster, node, departing_targets):
            continue
        removable_at = max((end for end in blocker_ends if end is not None), default=now)
        exclude_at = removable_at - lead_time
        exclusion_times.append(exclude_at)
        if exclude_at <= now:
            departing_targets.add(node.name)
    excluded_nodes = departing_targets & empty_nodes  # without the disrupted nodes, which are never in `empty_nodes`
    return excluded_nodes, exclusion_times
