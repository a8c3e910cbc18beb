"""Forecasts the replacement of some fixed workers (nodes that Joinery did not launch), for `joinery replace`.

It combines ``pod_destinations`` and ``replacement_blockers``, and adds what the pods would lose on their new nodes.

The command starts a replacement by giving each worker the *replace label*. The daemon's rules then treat the worker as
leaving, so that it is no target for pods. Most of the forecast therefore looks at the cluster as if it had the labels.

Messages have no capital letter or period, because reports embed them in sentences.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

import msgspec

from agent.core.draining.full_node_taints import nodes_tainted_during_moves
from agent.core.forecast.fixed_workers.node_topology import replicas_of_each_workload
from agent.core.forecast.fixed_workers.pod_destinations import (
    PodDestinations,
    moving_pods_of,
    predict_destinations,
    with_replace_labels,
)
from agent.core.forecast.fixed_workers.replacement_blockers import (
    UnmovablePod,
    data_blockers,
    load_balancer_blockers,
    unmovable_pods,
)
from agent.core.forecast.fixed_workers.spot_and_burstable_warnings import instance_warnings
from agent.core.forecast.limits_above_node_memory import describe_limit_above_node_memory, node_memory_by_pod
from agent.core.memory_usage.effective_requests import with_used_memory
from agent.core.scheduling.full_node_avoidance import prefers_untainted
from agent.core.state.cluster import ClusterState, nodes_by_name
from agent.model import names
from agent.model.actions import Launch
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Meta, Node, Pod
from agent.model.plan import Placement


class ReplacementForecast(PodDestinations, frozen=True):
    """Where the pods would run, what blocks their move, and what they would lose."""

    unmovable: tuple[UnmovablePod, ...]
    data_blockers: dict[str, str]
    """For each node whose data blocks its removal, a message that names the data and says what the user can do."""
    load_balancer_blockers: dict[str, str]
    """A message for each node whose pods might be rescheduled to where their load balancer does not reach them."""
    pods_losing_spread: tuple[str, ...]
    """The key of one pod of each workload whose replicas are on several nodes now, and could all be on one."""
    drawbacks: tuple[str, ...]
    """The warnings about the pods' new nodes."""


def forecast_replacement(snapshot: Snapshot, node_names: Collection[str]) -> ReplacementForecast:
    """Return the forecast for replacing these nodes. Raises ``PlanInvalid`` as ``decide`` does."""
    before_labeling = ClusterState.of(snapshot)
    destinations = predict_destinations(before_labeling, node_names)  # it adds the labels itself
    as_if_replacing = ClusterState.of(with_replace_labels(snapshot, node_names))
    return ReplacementForecast(
        **msgspec.structs.asdict(destinations),
        # This check only applies before a replacement starts, so it would find nothing on labeled nodes.
        load_balancer_blockers=load_balancer_blockers(before_labeling, node_names),
        unmovable=unmovable_pods(as_if_replacing, moving_pods_of(as_if_replacing, node_names)),
        data_blockers=data_blockers(as_if_replacing, node_names),
        pods_losing_spread=_pods_losing_spread(as_if_replacing, destinations.placements),
        drawbacks=describe_drawbacks(snapshot, node_names, destinations),
    )


def describe_drawbacks(
    snapshot: Snapshot, node_names: Collection[str], destinations: PodDestinations
) -> tuple[str, ...]:
    """Return warnings about the pods' new nodes: spot or burstable, shut down at times, or below a memory limit."""
    as_if_replacing = ClusterState.of(with_replace_labels(snapshot, node_names))
    pods = moving_pods_of(as_if_replacing, node_names)
    placements, launches = destinations.placements, destinations.launches
    messages = (
        *instance_warnings(as_if_replacing, node_names, pods, launches),
        _closing_time_warning(as_if_replacing.snapshot, placements, launches),
        describe_limit_above_node_memory(pods, node_memory_by_pod(as_if_replacing.snapshot, placements, launches)),
    )
    return tuple(message for message in messages if message)


def _closing_time_warning(snapshot: Snapshot, placements: Sequence[Placement], launches: Iterable[Launch]) -> str:
    """Return a message if these placements lead into pools that have no nodes at certain hours, else ""."""
    target_node_names = {placement.node for placement in placements}
    claim_names = {placement.claim for placement in placements}
    launch_ids = {placement.launch for placement in placements}
    target_pools = {node.meta.labels.get(names.NODEPOOL) for node in snapshot.nodes if node.name in target_node_names}
    target_pools |= {claim.pool for claim in snapshot.claims if claim.name in claim_names}
    target_pools |= {launch.draft.pool for launch in launches if launch.id in launch_ids}

    closing_pools = ", ".join(sorted(pool.name for pool in snapshot.pools if pool.closed and pool.name in target_pools))
    if not closing_pools:
        return ""
    return (
        f"pods run in NodePool {closing_pools}, and may be down during that NodePool's scheduled shutdown "
        f"({names.CLOSED_WINDOWS})"
    )


class _Target(NamedTuple):
    """A replica, and the node on which it would run after the replacement."""

    pod: Pod
    is_moving: bool
    node_name: str
    node: Node
    """A blank one, without labels, if the node does not exist yet."""
    has_memory_taint: bool
    """Whether the daemon would taint it PreferNoSchedule because its memory is full."""


def _pods_losing_spread(cluster: ClusterState, placements: Sequence[Placement]) -> tuple[str, ...]:
    """Return the key of one pod of each workload that is on several nodes now, and would probably end up on one.

    Unlike ``spread_check``, this ignores zones, and does not look for a better placement than the plan's.
    """
    # Whether a node is full depends on what its pods use, which ``with_used_memory`` adds to their requests.
    tainted_nodes = nodes_tainted_during_moves(ClusterState.of(with_used_memory(cluster.snapshot)), placements)
    nodes = cluster.once(nodes_by_name)
    target_name_by_pod = {placement.pod: _target_name(placement) for placement in placements}
    blank_node = Node(Meta(""))

    def target_of(pod: Pod) -> _Target:
        name = target_name_by_pod.get(pod.key, str(pod.node_name))
        node = nodes.get(names.NodeName(name), blank_node)
        return _Target(pod, pod.key in target_name_by_pod, name, node, has_memory_taint=name in tainted_nodes)

    pod_keys: list[str] = []
    for replicas in replicas_of_each_workload(cluster):
        if len({pod.node_name for pod in replicas}) <= 1:
            continue
        targets = [target_of(pod) for pod in replicas]
        # A replica that joins another one adds no node of its own.
        occupied_nodes = {target.node_name for target in targets if not _may_join_other_replicas(target, targets)}
        if len(occupied_nodes) == 1:
            pod_keys.append(min(pod.key for pod in replicas))
    return tuple(sorted(pod_keys))


def _target_name(placement: Placement) -> str:
    """Return a name for the pod's future node, which may so far be only a NodeClaim or a launch."""
    return placement.node or placement.claim or f"launch {placement.launch}"


def _may_join_other_replicas(target: _Target, workload_targets: Iterable[_Target]) -> bool:
    """Return whether the replica moves, and its target's taint makes kube-scheduler prefer another replica's node."""
    if not target.is_moving or not target.has_memory_taint:
        return False
    untainted_nodes = (other.node for other in workload_targets if not other.has_memory_taint)
    return any(prefers_untainted(target.pod, target.node, node) for node in untainted_nodes)
