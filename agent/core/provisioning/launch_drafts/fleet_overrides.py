"""Lists the instance types and subnets that each launch's first CreateFleet request offers to EC2."""

from collections.abc import Iterable

from msgspec.structs import replace

from agent.core.lifecycle import failed_joins
from agent.core.scheduling.offerings import build_overrides
from agent.core.state.cluster import ClusterState
from agent.model.actions import Launch
from agent.model.ec2 import FleetOverride
from agent.model.names import ClassName
from agent.model.scheduling_constraints import Requirement


def with_fleet_overrides(cluster: ClusterState, launches: Iterable[Launch]) -> tuple[Launch, ...]:
    """Return the launches with ``candidates`` filled in: the overrides for each one's first CreateFleet request.

    A launch whose EC2NodeClass does not exist gets none.
    """
    snapshot = cluster.snapshot
    avoided = failed_joins.list_avoided_capacity(cluster)
    # Many launches of one plan are alike, so they share their overrides.
    cache: dict[tuple[ClassName, tuple[Requirement, ...]], tuple[FleetOverride, ...]] = {}
    completed_launches = []
    for launch in launches:
        draft = launch.draft
        cache_key = (draft.node_class, draft.requirements)
        node_class = cluster.node_classes_by_name.get(draft.node_class)
        if cache_key not in cache and node_class is not None:
            instance_types = snapshot.instance_types[draft.node_class]
            capacity_errors = snapshot.in_process_state.capacity_errors
            candidates = build_overrides(
                draft.requirements, node_class, instance_types, capacity_errors, snapshot.now, avoided=avoided
            )
            cache[cache_key] = candidates.overrides
        completed_launches.append(replace(launch, candidates=cache.get(cache_key, ())))
    return tuple(completed_launches)
