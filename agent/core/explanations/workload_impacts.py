"""Lists the workloads that the removal of a node would harm, for `joinery explain`."""

from collections.abc import Iterable

import msgspec

from agent.core.disruption.effects_on_pods import DRIFT, predict_move_effect
from agent.core.draining.workloads.disposable_pods import mark_disposable_commands
from agent.core.draining.workloads.pod_storage import loses_data_on_eviction, sign_of_data
from agent.core.draining.workloads.workload_names import WorkloadName, workload_name
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Meta, NodeClaim, NodePool, Pod


class WorkloadImpact(msgspec.Struct, frozen=True):
    """A workload that would be down, or would lose data, if its pod were rescheduled."""

    workload: WorkloadName
    message: str
    """A message that explains the downtime or the data loss."""


def workloads_with_downtime(cluster: ClusterState, claim: NodeClaim, pods: Iterable[Pod]) -> tuple[WorkloadImpact, ...]:
    """Return the workloads of these pods that would be down if the node were replaced, sorted."""
    # If the NodePool is gone, one with default settings stands in for it.
    pool = cluster.pool_of(claim) or NodePool(Meta(""), claim.node_class)
    by_workload: dict[WorkloadName, WorkloadImpact] = {}
    for pod in pods:
        effect = predict_move_effect(cluster, pod, pool, DRIFT)
        if effect.causes_downtime:
            workload = workload_name(cluster, pod)
            by_workload[workload] = WorkloadImpact(workload, effect.cause.explanation)
    return tuple(by_workload[workload] for workload in sorted(by_workload))


def workloads_losing_data(cluster: ClusterState, pods: Iterable[Pod]) -> tuple[WorkloadImpact, ...]:
    """Return the workloads of these pods that would lose data if the node were removed, sorted."""
    by_workload: dict[WorkloadName, WorkloadImpact] = {}
    for pod in pods:
        if loses_data_on_eviction(cluster, pod):
            workload = workload_name(cluster, pod)
            message = (
                f"it has {sign_of_data(cluster, pod)}; to allow the loss of this data: "
                f"{mark_disposable_commands(cluster, [pod])}"
            )
            by_workload[workload] = WorkloadImpact(workload, message)
    return tuple(by_workload[workload] for workload in sorted(by_workload))
