"""Builds the scheduler's input from the cluster, for provisioning and for the simulations of disruption.

The scheduler sees only a ``SchedulingInput``. Its pods and nodes are copies that carry Joinery's own rules; see
``input_preparation``. The two entry points differ in which existing nodes may take pods.
"""

from collections.abc import Collection, Iterable
from datetime import datetime

from msgspec.structs import replace

from agent.core.lifecycle import failed_joins, unexpected_daemonsets
from agent.core.lifecycle.observed_allocatable.corrections import corrected_types
from agent.core.lifecycle.protected_mode import protected_mode_of
from agent.core.provisioning.input_preparation.nodes import (
    nodes_unusable_for_provisioning,
    nodes_unusable_for_simulation,
    prepare_nodes,
)
from agent.core.provisioning.input_preparation.pods import prepare_pods
from agent.core.provisioning.limit_inputs import recent_launch_times, stand_in_claims
from agent.core.provisioning.provisioning_requests.bookings import with_bookings
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.scheduling.offerings import capacity_errors_with_full_zones
from agent.core.scheduling.volume_limits import VolumeLimits
from agent.core.scheduling.volumes import StorageIndex
from agent.core.state.cluster import ClusterState
from agent.model.ec2 import InstanceType
from agent.model.kubernetes import Pod
from agent.model.names import ClassName, PoolName


def build_scheduling_input(
    cluster: ClusterState,
    pods: Iterable[Pod],
    *,
    removed_nodes: Collection[str] = (),
    excluded_nodes: Collection[str] = (),
    may_launch: bool = True,
) -> SchedulingInput:
    """Build the input for simulating where ``pods`` would run. Nodes that are starting or unhealthy take none.

    Args:
        cluster: The current state.
        pods: The pods to place, as they are in the snapshot.
        removed_nodes: Names of nodes and NodeClaims to treat as gone.
        excluded_nodes: Names of further nodes that take none of these pods.
        may_launch: Whether new nodes may be launched.
    """
    return replace(
        _build_input(cluster, pods),
        removed_nodes=frozenset(removed_nodes),
        excluded_nodes=frozenset(excluded_nodes) | nodes_unusable_for_simulation(cluster),
        may_launch=may_launch,
    )


def build_provisioning_input(
    cluster: ClusterState, pods: Iterable[Pod], *, is_rescheduling: bool, may_launch: bool
) -> SchedulingInput:
    """Build the input for pods that need a node anyway. Unlike in a simulation, they may wait for a starting node.

    ``is_rescheduling`` says whether some of the pods still run on nodes that are being removed.
    """
    return replace(
        _build_input(cluster, pods),
        excluded_nodes=nodes_unusable_for_provisioning(cluster, is_rescheduling=is_rescheduling),
        may_launch=may_launch,
    )


def _build_input(cluster: ClusterState, pods: Iterable[Pod]) -> SchedulingInput:
    """Build an input in which no node is excluded or treated as gone."""
    snapshot = cluster.snapshot
    storage = StorageIndex.of(snapshot)
    prepared_pods = prepare_pods(cluster, storage, tuple(pods))
    volume_limits = VolumeLimits.of(snapshot, storage, prepared_pods.to_place)

    inputs = SchedulingInput(
        now=snapshot.now,
        pods=prepared_pods.to_place,
        bound=prepared_pods.bound,
        known_unschedulable=prepared_pods.known_unschedulable,
        excluded_pools=prepared_pods.excluded_pools,
        nodes=prepare_nodes(cluster, volume_limits),
        stand_in_claims=tuple(stand_in_claims(cluster)),
        pending_deletions=cluster.removals.pending_deletions,
        pools=snapshot.pools,
        protected_pools=_protected_pools(cluster),
        classes=snapshot.classes,
        instance_types=_instance_types(cluster, volume_limits),
        daemonsets=unexpected_daemonsets.expected_daemonsets(cluster),
        capacity_errors=capacity_errors_with_full_zones(cluster),
        avoided=failed_joins.list_avoided_capacity(cluster),
        settings=snapshot.settings,
        launch_times=recent_launch_times(snapshot),
        reservations_at=snapshot.reservations_at,
        namespaces=snapshot.namespaces,
        seed=snapshot.seed,
        join_version=snapshot.join_version,
        running_prices=snapshot.running_prices,
    )
    # A node that is booked for a ProvisioningRequest gets a taint that only the pods of that request tolerate.
    return with_bookings(cluster, inputs)


def _instance_types(cluster: ClusterState, volume_limits: VolumeLimits) -> dict[ClassName, tuple[InstanceType, ...]]:
    """Return the types of each EC2NodeClass, corrected by what real nodes report, and with their volume limits."""
    return {
        class_name: volume_limits.add_to_types(class_name, instance_types)
        for class_name, instance_types in cluster.once(corrected_types).items()
    }


def _protected_pools(cluster: ClusterState) -> dict[PoolName, datetime]:
    """Return the pools that launch one node at a time after failed joins, each with the time of its next launch."""
    next_launch_by_pool: dict[PoolName, datetime] = {}
    for pool in cluster.snapshot.pools:
        protected_mode = protected_mode_of(cluster, pool)
        if protected_mode is not None:
            next_launch_by_pool[pool.name] = protected_mode.until
    return next_launch_by_pool
