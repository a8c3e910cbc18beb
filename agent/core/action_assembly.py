"""Lists the actions of a decision's steps in order, and adds those that follow from them, such as cordons.

The daemon starts only one action per object at a time, so of two for the same object, the one that it submits first
wins. That is usually the earlier one here. But ``daemon.act.action_order`` moves some actions to the front, such as
uncordons of new nodes and disruptions that wait for replacements, and makes a replacement's launch wait for the
disruption. Statuses come last, because nothing waits for them.

Each part runs behind the ``barrier``. If a ``guard`` block raises, it adds no actions. If the function of a ``run``
raises, the result is the fallback value: the second argument.
"""

from collections.abc import Sequence

from agent.core.disruption.disrupt import DisruptionPlan
from agent.core.disruption.separation.steps import separation_actions
from agent.core.draining import full_node_taints
from agent.core.draining.crowded_out.eviction import evict_killed_pods
from agent.core.draining.load_balancers import exclusion
from agent.core.draining.rollbacks import rollback_steps
from agent.core.exception_barrier import ExceptionBarrier
from agent.core.existing_nodes import ExistingResult
from agent.core.lifecycle.cordoning import cordons
from agent.core.provisioning import capacity_buffers, node_overlays
from agent.core.provisioning.fair_shares import with_launch_order
from agent.core.provisioning.launch_drafts.fleet_overrides import with_fleet_overrides
from agent.core.provisioning.provisioner import ProvisioningResult
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.state.cluster import ClusterState
from agent.core.state.cordon_annotations import CordonReason
from agent.model.actions import Action


def actions_in_order(
    cluster: ClusterState,
    existing: ExistingResult,
    provisioned: ProvisioningResult,
    disrupted: DisruptionPlan,
    barrier: ExceptionBarrier,
) -> tuple[Action, ...]:
    """Return the actions of one plan. ``disrupted.scheduled`` is the final scheduling result, with all launches."""
    return (
        *_cordon_writes(cluster, existing, disrupted, barrier),
        *existing.actions,
        *_launches(cluster, provisioned, disrupted.scheduled, barrier),
        *_disruptions(cluster, disrupted, barrier),
        *existing.deferred_writes,
        *_status_writes(cluster, disrupted.scheduled, barrier),
    )


def _cordon_writes(
    cluster: ClusterState, existing: ExistingResult, disrupted: DisruptionPlan, barrier: ExceptionBarrier
) -> Sequence[Action]:
    requests = {**existing.cordon_requests, **disrupted.cordon_requests}
    with barrier.guard("pod rollbacks"):
        requests[CordonReason.ROLLBACK] = rollback_steps.rollback_cordons(cluster)
    writes: list[Action] = []
    with barrier.guard("cordons"):
        writes += cordons.plan_cordon_writes(cluster, requests)
    return writes


def _launches(
    cluster: ClusterState, provisioned: ProvisioningResult, scheduled: SchedulingResult, barrier: ExceptionBarrier
) -> Sequence[Action]:
    """Return the launches, each with its priority and with the offerings that EC2 may choose from.

    If listing the offerings raises, nothing is launched, although the plan's placements and price still count on it.
    """
    launches = scheduled.launches
    ordered = barrier.run("the launch order", launches, with_launch_order, launches, provisioned.pods)
    return barrier.run("offerings of launches", (), with_fleet_overrides, cluster, ordered)


def _disruptions(cluster: ClusterState, disrupted: DisruptionPlan, barrier: ExceptionBarrier) -> list[Action]:
    """Return the disruptions of nodes, and the steps that move pods off full nodes or away from their replicas."""
    planned = disrupted.actions
    actions: list[Action] = []
    actions += barrier.run("load balancers", planned, exclusion.with_exclusion_deferred, cluster, planned)
    with barrier.guard("nodes that are short of memory"):
        taint_changes = full_node_taints.update_taints(cluster, disrupted.scheduled.placements)
        actions += [*taint_changes, *evict_killed_pods(cluster, disrupted.scheduled)]
    with barrier.guard("replicas on one node"):
        actions += separation_actions(cluster, disrupted.separation)
    return actions


def _status_writes(cluster: ClusterState, scheduled: SchedulingResult, barrier: ExceptionBarrier) -> list[Action]:
    writes: list[Action] = []
    with barrier.guard("statuses of NodeOverlays"):
        writes += node_overlays.plan_status_updates(cluster)
    with barrier.guard("statuses of CapacityBuffers"):
        writes += capacity_buffers.plan_status_updates(cluster, scheduled)
    return writes
