"""Forecasts the replacement of some fixed workers (nodes that Joinery did not launch), for `joinery replace`.

It combines ``pod_destinations`` and ``replacement_blockers``, and adds what the pods would lose on their new nodes.
Messages have no capital letter or period, because reports embed them in sentences.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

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

_FUTURE_NODE: Final = Node(Meta(""))
"""Stands for a node that does not exist yet, and whose labels are therefore not known."""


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
    cluster = ClusterState.of(snapshot)
    destinations = predict_destinations(cluster, node_names)
    labeled = ClusterState.of(with_replace_labels(snapshot, node_names))
    return ReplacementForecast(
        **msgspec.structs.asdict(destinations),
        load_balancer_blockers=load_balancer_blockers(cluster, node_names),  # it skips labeled nodes
        unmovable=unmovable_pods(labeled, moving_pods_of(labeled, node_names)),
        data_blockers=data_blockers(labeled, node_names),
        pods_losing_spread=_pods_losing_spread(labeled, destinations.placements),
        drawbacks=describe_drawbacks(snapshot, node_names, destinations),
    )


def describe_drawbacks(
    snapshot: Snapshot, node_names: Collection[str], destinations: PodDestinations
) -> tuple[str, ...]:
    """Return warnings about the pods' new nodes: spot or burstable, shut down at times, or below a memory limit."""
    labeled = ClusterState.of(with_replace_labels(snapshot, node_names))
    pods = moving_pods_of(labeled, node_names)
    placements, launches = destinations.placements, destinations.launches
    messages = (
        *instance_warnings(labeled, node_names, pods, launches),
        _closing_time_warning(labeled.snapshot, placements, launches),
        describe_limit_above_node_memory(pods, node_memory_by_pod(labeled.snapshot, placements, launches)),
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


def _pods_losing_spread(cluster: ClusterState, placements: Sequence[Placement]) -> tuple[str, ...]:
    """Unlike ``spread_check``, this ignores zones, and does not look for a better placement than the plan's."""
    tainted_nodes = nodes_tainted_during_moves(ClusterState.of(with_used_memory(cluster.snapshot)), placements)
    nodes = cluster.once(nodes_by_name)
    target_by_pod: dict[str, str] = {placement.pod: _target_name(placement) for placement in placements}

    pod_keys: list[str] = []
    for replicas in replicas_of_each_workload(cluster):
        current_nodes = {pod.node_name for pod in replicas}
        if len(current_nodes) > 1 and len(_likely_targets(replicas, target_by_pod, nodes, tainted_nodes)) == 1:
            pod_keys.append(min(pod.key for pod in replicas))
    return tuple(sorted(pod_keys))


def _target_name(placement: Placement) -> str:
    """Return a name for the pod's future node, which may so far be only a NodeClaim or a launch."""
    return placement.node or placement.claim or f"launch {placement.launch}"


def _likely_targets(
    replicas: Sequence[Pod],
    target_by_pod: Mapping[str, str],
    nodes: Mapping[str | None, Node],
    tainted_nodes: Collection[str],
) -> set[str]:
    """Return the names of the nodes on which one workload's replicas would probably run.

    The daemon gives nodes whose memory is full a PreferNoSchedule taint. A replica that is planned for such a node may
    join the other replicas instead, and then its planned node does not count.
    """
    planned = [(pod, target_by_pod.get(pod.key, pod.node_name or "")) for pod in replicas]
    untainted = [nodes.get(target, _FUTURE_NODE) for _, target in planned if target not in tainted_nodes]
    likely_targets: set[str] = set()
    for pod, target in planned:
        moves_to_tainted_node = pod.key in target_by_pod and target in tainted_nodes
        is_repelled = moves_to_tainted_node and any(prefers_untainted(pod, nodes[target], node) for node in untainted)
        if not is_repelled:
            likely_targets.add(target)
    return likely_targets
