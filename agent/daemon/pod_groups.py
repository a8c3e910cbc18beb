"""PodGroups in the daemon. They are watched only once a pod names a group."""

from typing import Final

import msgspec

from agent.kube import paths
from agent.kube.cache import Cache, Kind
from agent.model.plan import Snapshot
from agent.wire.pod_groups import API_VERSIONS, gang_size, min_counts

POD_GROUP_KINDS: Final = tuple(
    Kind(
        f"podgroups.{version.partition('/')[0]}",
        paths.path_of(version, "podgroups"),
        gang_size,
        is_optional=True,
        is_on_demand=True,
    )
    for version in API_VERSIONS
)


def with_min_counts(snapshot: Snapshot, cache: Cache) -> Snapshot:
    """Return the snapshot with the minimum sizes of its gangs, as last read.

    Starts to watch the PodGroups once a pod names a group. An API that is missing or may not be read adds nothing.
    """
    if not any(pod.gang for pod in snapshot.pods):
        return snapshot
    for kind in POD_GROUP_KINDS:
        cache.demand(kind.name)
    groups = (group for kind in POD_GROUP_KINDS for group in cache.items(kind.name))
    return msgspec.structs.replace(snapshot, min_counts=min_counts(groups))
