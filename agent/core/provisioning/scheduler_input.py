"""Builds the scheduler's input from the cluster, for provisioning and for the simulations of disruption.

The scheduler only sees a ``SchedulingInput``. So Joinery's own rules are expressed here as extra constraints and
tolerations on copies of the pods.

Such a rule restricts a pod through ``Pod.extra_node_terms``, a list of alternative node requirements, even if it has
nothing to do with volumes. A node affinity would also change which domains count for the pod's topology spread.
"""

from collections.abc import Collection, Iterable
from datetime import datetime

from msgspec.structs import replace

from agent.core.draining.out_of_memory_pods import crowded_nodes
from agent.core.draining.workloads.pod_storage import DataLocation, data_location_of
from agent.core.lifecycle import failed_joins, unexpected_daemonsets
from agent.core.lifecycle.observed_allocatable import corrected_types
from agent.core.lifecycle.pod_network_readiness import nodes_with_broken_network
from agent.core.lifecycle.protected_mode import protected_mode_of
from agent.core.lifecycle.scheduler_disagreements import LaunchRetry, pods_to_retry
from agent.core.provisioning import dedicated_job_nodes, worker_directories
from agent.core.provisioning.consolidation_tolerations import with_consolidation_tolerations
from agent.core.provisioning.gang_placement import with_gang_constraints
from agent.core.provisioning.limit_inputs import recent_launch_times, stand_in_claims
from agent.core.provisioning.provisioning_requests import with_bookings
from agent.core.provisioning.runaway_launches import find_blocked_pods
from agent.core.scheduling.daemonset_affinity import with_daemonset_affinity_resolved
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.scheduling.offerings import capacity_errors_with_full_zones
from agent.core.scheduling.pod_classification import is_expendable
from agent.core.scheduling.taints import awaits_taint_removal, has_just_joined, is_about_to_be_removed
from agent.core.scheduling.volume_limits import VolumeLimits
from agent.core.scheduling.volumes import ANYWHERE, StorageIndex
from agent.core.state.cluster import ClusterState, StateNode
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod
from agent.model.names import PodKey, PoolName
from agent.model.reasons import Reason
from agent.model.scheduling_constraints import Requirement


def build_scheduling_input(
    cluster: ClusterState,
    pods: Iterable[Pod],
    *,
    removed_nodes: Collection[str] = (),
    excluded_nodes: Collection[str] = (),
    unusable_nodes: frozenset[str] | None = None,
    launch: bool = True,
) -> SchedulingInput:
    """Build the scheduler's input for placing ``pods`` in this cluster.

    Args:
        cluster: The current state.
        pods: The pods to place, as they are in the snapshot.
        removed_nodes: Names of nodes and NodeClaims to treat as gone.
        excluded_nodes: Names of nodes that take none of these pods.
        unusable_nodes: Names of further such nodes. By default, these are the nodes that are starting, unreachable,
            without a pod network, or short of memory. Provisioning passes ``nodes_unusable_for_provisioning``.
        launch: Whether new nodes may be launched.
    """
    snapshot = cluster.snapshot
    protected_pools = _protected_pools(cluster)
    storage = StorageIndex.of(snapshot)
    pods = tuple(pods)
    rescheduled_keys = {pod.key for pod in pods if pod.node_name is not None}
    bound_pods = tuple(pod for pod in cluster.bound_pods if pod.key not in rescheduled_keys)

    # The volumes of a rescheduled pod have to be attached again, wherever they are now.
    pods, volume_problems = storage.with_volume_needs(pods, bound_pods)
    retries = pods_to_retry(cluster)
    if retries:
        pods = tuple(_without_rejected_nodes(pod, retries[pod.key]) if pod.key in retries else pod for pod in pods)
    pods, excluded_pools = worker_directories.restricted_to_nodes_with_directory(cluster, pods)
    pods = with_consolidation_tolerations(cluster, pods)
    pods = _with_data_off_spot(cluster, pods)
    # This must precede ``with_gang_constraints``: it resolves a pod's affinity only if all terms are by host name.
    pods = with_daemonset_affinity_resolved(cluster, pods)
    pods = dedicated_job_nodes.with_tolerations(cluster, pods)
    pods, bound_pods = with_gang_constraints(snapshot, pods, bound_pods)

    volume_limits = VolumeLimits.of(snapshot, storage, pods)
    # A starting node loses its startup taints here, so that it can take pods unless it is in ``unusable_nodes``.
    starting_nodes = frozenset(node.name for node in snapshot.nodes if awaits_taint_removal(node, snapshot.now))
    state_nodes = (_without_startup_taints(state_node, starting_nodes) for state_node in cluster.state_nodes())
    if unusable_nodes is None:
        broken_nodes = _unreachable_nodes(snapshot) | cluster.once(nodes_with_broken_network)
        unusable_nodes = starting_nodes | broken_nodes | crowded_nodes(cluster)

    inputs = SchedulingInput(
        now=snapshot.now,
        pods=pods,
        bound=bound_pods,
        strays=tuple(stand_in_claims(cluster)),
        nodes=tuple(_with_volume_limits(cluster, state_node, volume_limits) for state_node in state_nodes),
        pools=snapshot.pools,
        classes=snapshot.classes,
        instance_types={
            class_name: volume_limits.add_to_types(class_name, instance_types)
            for class_name, instance_types in cluster.once(corrected_types).items()
        },
        daemonsets=unexpected_daemonsets.expected_daemonsets(cluster),
        capacity_errors=capacity_errors_with_full_zones(cluster),
        avoided=failed_joins.list_avoided_capacity(cluster),
        settings=snapshot.settings,
        launch_times=recent_launch_times(snapshot),
        reservations_at=snapshot.reservations_at,
        removed_nodes=frozenset(removed_nodes),
        excluded_nodes=frozenset(excluded_nodes) | unusable_nodes,
        pending_deletions=cluster.pending_deletions,
        protected_pools=protected_pools,
        namespaces=snapshot.namespaces,
        seed=snapshot.seed,
        join_version=snapshot.join_version,
        running_prices=snapshot.running_prices,
        may_launch=launch,
        # If a pod has several of these reasons, the last one is reported.
        known_unschedulable=volume_problems
        | find_blocked_pods(cluster, pods, retries)
        | _expendable_pod_reasons(snapshot, pods),
        excluded_pools=excluded_pools,
    )
    return with_bookings(cluster, inputs)


def nodes_unusable_for_provisioning(cluster: ClusterState, *, is_rescheduling: bool) -> frozenset[str]:
    """Return the names of the nodes on which provisioning places no pod.

    Unlike the default of ``build_scheduling_input``, this does not include nodes whose agents are still starting. Pods
    that need a node anyway should wait for those.
    """
    node_names = _unreachable_nodes(cluster.snapshot) | crowded_nodes(cluster)
    # If these were always excluded, each restart of a CNI pod would launch a node for the headroom on its node.
    if is_rescheduling:
        node_names |= _nodes_that_lost_their_network(cluster)
    return node_names


def _protected_pools(cluster: ClusterState) -> dict[PoolName, datetime]:
    """Return the pools that launch one node at a time after failed joins, each with the time of its next launch."""
    next_launch_by_pool: dict[PoolName, datetime] = {}
    for pool in cluster.snapshot.pools:
        protected_mode = protected_mode_of(cluster, pool)
        if protected_mode is not None:
            next_launch_by_pool[pool.name] = protected_mode.until
    return next_launch_by_pool


def _nodes_that_lost_their_network(cluster: ClusterState) -> set[str]:
    """Return the nodes without a pod network, except new ones, whose network may still be starting."""
    snapshot = cluster.snapshot
    broken_nodes = cluster.once(nodes_with_broken_network)
    return {
        node.name for node in snapshot.nodes if node.name in broken_nodes and not has_just_joined(node, snapshot.now)
    }


def _unreachable_nodes(snapshot: Snapshot) -> frozenset[str]:
    """Return the nodes whose kubelet does not report. They would not start a pod that tolerates their taint either."""
    return frozenset(node.name for node in snapshot.nodes if node.has_taint("node.kubernetes.io/unreachable"))


def _without_rejected_nodes(pod: Pod, retry: LaunchRetry) -> Pod:
    """Return a copy of the pod that cannot be placed on the nodes on which kube-scheduler has rejected it."""
    terms = pod.extra_node_terms or ANYWHERE
    return replace(pod, extra_node_terms=tuple((*term, retry.node_exclusion) for term in terms))


def _with_data_off_spot(cluster: ClusterState, pods: tuple[Pod, ...]) -> tuple[Pod, ...]:
    """Return the pods, changed so that those with data on their node get spot only if their pool has nothing else."""
    not_spot = Requirement(names.CAPACITY_TYPE, "NotIn", ("spot",))
    updated_pods = list(pods)
    for index, pod in enumerate(pods):
        if data_location_of(cluster, pod) in {DataLocation.NODE_DISK, DataLocation.EMPTY_DIR, DataLocation.MEMORY}:
            # Alternative terms are tried in order, so each gets a copy in front that rules spot out.
            terms = pod.extra_node_terms or ANYWHERE
            terms_without_spot = tuple((*term, not_spot) for term in terms)
            updated_pods[index] = replace(pod, extra_node_terms=terms_without_spot + terms)
    return tuple(updated_pods)


def _without_startup_taints(state_node: StateNode, starting_nodes: Collection[str]) -> StateNode:
    """Return the node without its startup taints if its name is in ``starting_nodes``, or else unchanged."""
    node = state_node.node
    if node is None or node.meta.name not in starting_nodes:
        return state_node
    lasting_taints = tuple(taint for taint in node.taints if not is_about_to_be_removed(taint, node))
    return StateNode(replace(node, taints=lasting_taints), state_node.claim)


def _expendable_pod_reasons(snapshot: Snapshot, pods: Iterable[Pod]) -> dict[PodKey, Reason]:
    """Return the pods whose priority is too low to launch a node for them, each with a reason that says so."""
    cutoff = snapshot.settings.expendable_pods_priority_cutoff
    rule = f"no node is launched for pods whose priority is below {cutoff} (the setting expendablePodsPriorityCutoff)"
    return {
        pod.key: Reason(
            "FailedScheduling",
            f"its priority is {pod.priority}, and {rule}; the pod waits for free capacity on existing nodes",
        )
        for pod in pods
        if is_expendable(snapshot, pod)
    }


def _with_volume_limits(cluster: ClusterState, state_node: StateNode, limits: VolumeLimits) -> StateNode:
    """Return a copy of the node whose resources include the number of volumes that it can still attach.

    If the node has not joined yet, that number is added to its NodeClaim.
    """
    node = state_node.node
    claim = state_node.claim
    if node is not None:
        instance_type = cluster.instance_type_of(claim) if claim is not None else None
        return StateNode(limits.add_to_node(node, instance_type), claim)
    if claim is not None:
        instance_types = cluster.snapshot.instance_types.get(claim.node_class, ())
        return StateNode(None, limits.add_to_claim(claim, instance_types))
    return state_node
