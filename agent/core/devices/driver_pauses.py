"""Pauses a NodePool's launches for the DRA devices that one of its nodes did not get.

``driver_failures`` finds such nodes. A *pause* is stored as a launch back-off, so it outlasts the node and a restart.
Its key is ``pool/resource``, where the resource names the devices, such as ``devices.joinery.sh/gpu.nvidia.com``.
The back-off kind's prefix is added only when it is stored.

* A pause *ends* at its ``until``, or earlier if the pool's nodes show that the driver works again.
* It is kept for at least another hour, so that the same failure does not pause the pool twice.
* It is *forgotten* after that, or as soon as its NodePool or EC2NodeClass is edited or deleted. `joinery resume`
  removes it too.

Here, ``claim`` is a NodeClaim.
"""

from collections.abc import Iterable, Sequence
from datetime import timedelta
from typing import Final

from msgspec.structs import replace

from agent.core.devices.device_needs import DeviceChecker
from agent.core.devices.driver_failures import DriverFailure, DriverFailures, RegisteredNode
from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.inputs.stored_state import Backoff
from agent.model.kubernetes import NodeClaim, NodePool
from agent.model.names import PoolName
from agent.model.reasons import Reason

_SHORT_PAUSE: Final = BackoffKind.MISSING_DEVICES.first_delay
"""How long a pool pauses (an hour) if another of its nodes shows that the driver can work."""
_INDEFINITE_PAUSE: Final = timedelta(days=3650)
"""In effect, until the user runs `joinery resume`, or edits the NodePool or its EC2NodeClass."""


def updated_pauses(
    cluster: ClusterState, nodes: Iterable[RegisteredNode], failures: DriverFailures, checker: DeviceChecker
) -> dict[str, Backoff]:
    """Return the active and the ended pauses by key. ``checker`` registers the ResourceClaims that it has to check."""
    now = cluster.snapshot.now
    nodes_by_pool = _up_to_date_nodes_by_pool(cluster, nodes)
    # This drops the pauses of deleted pools, so every remaining pause's pool is in `nodes_by_pool`.
    remembered = backoffs.without_forgotten(cluster, backoffs.including_unwritten(cluster.snapshot))
    pauses = backoffs.of_kind(remembered, BackoffKind.MISSING_DEVICES)

    # Start a pause for each new failure.
    for failure in (*failures.overdue, *failures.mismatched):
        pool = _pool_if_up_to_date(cluster, failure.claim)
        if pool is None:
            continue  # an edit of the pool or its class may have fixed the problem
        key = _pause_key(pool.name, failure.need.resource)
        if key in pauses and pauses[key].failed_at >= failure.failed_at:
            continue  # already recorded
        has_working_node = any(checker.is_met_on(failure.need, other.node) for other in nodes_by_pool[pool.name])
        is_short_pause_over = has_working_node and now >= failure.failed_at + _SHORT_PAUSE
        if not is_short_pause_over:
            pauses[key] = _new_pause(cluster, pool, failure, has_working_node=has_working_node)

    # End the active pauses whose driver works again.
    for key, pause in pauses.items():
        if pause.until > now and _has_recovered(key, pause, nodes_by_pool[pause.pool], checker):
            pauses[key] = replace(pause, until=now)
    return pauses


def _pause_key(pool_name: PoolName, resource: str) -> str:
    return f"{pool_name}/{resource}"


def resource_of_pause_key(key: str) -> str:
    """Return the resource from a pause's key, ``pool/resource``."""
    return key.partition("/")[2]


def _new_pause(cluster: ClusterState, pool: NodePool, failure: DriverFailure, *, has_working_node: bool) -> Backoff:
    """Return the pool's pause after the failure. It is short if another node of the pool has the devices."""
    if has_working_node:
        until = failure.failed_at + _SHORT_PAUSE
        how_to_resume = f" until {until:%H:%M} UTC. To resume sooner,"
    else:
        until = failure.failed_at + _INDEFINITE_PAUSE
        how_to_resume = ". To resume, edit the NodePool or its EC2NodeClass, or"
    message = (
        f"{failure.message}. NodePool {pool.name} has stopped launching nodes for these devices{how_to_resume} wait "
        "until that node is gone and run `joinery resume`"
    )
    kind = BackoffKind.MISSING_DEVICES
    reason = Reason(kind.code, message)
    backoff = backoffs.after_failure(
        cluster, kind, previous=None, reason=reason, pool=pool, claim=failure.claim.name, failed_at=failure.failed_at
    )
    return replace(backoff, until=until)  # in place of the back-off's usual delay


def _has_recovered(key: str, pause: Backoff, pool_nodes: Sequence[RegisteredNode], checker: DeviceChecker) -> bool:
    """Return whether the failed node has got its devices after all, or a node that joined later has them."""
    if not pool_nodes:
        return False
    need = checker.register_resource(resource_of_pause_key(key))  # the devices that the pause is about
    working_nodes = [registered for registered in pool_nodes if checker.is_met_on(need, registered.node)]
    return any(
        working.claim.name == pause.claim or working.registered_at > pause.failed_at for working in working_nodes
    )


def _up_to_date_nodes_by_pool(
    cluster: ClusterState, nodes: Iterable[RegisteredNode]
) -> dict[PoolName, list[RegisteredNode]]:
    """Return a list for every pool. Only these nodes show what the pool's next node would get."""
    nodes_by_pool: dict[PoolName, list[RegisteredNode]] = {pool.name: [] for pool in cluster.snapshot.pools}
    for registered in nodes:
        if (pool := _pool_if_up_to_date(cluster, registered.claim)) is not None:
            nodes_by_pool[pool.name].append(registered)
    return nodes_by_pool


def _pool_if_up_to_date(cluster: ClusterState, claim: NodeClaim) -> NodePool | None:
    """Return the NodeClaim's pool, or None if that is gone, or if it or its EC2NodeClass has changed since the launch.

    A hash that is missing on either side counts as unchanged.
    """
    pool = cluster.pool_of(claim)
    if pool is None:
        return None
    node_class = cluster.node_classes_by_name.get(pool.node_class)
    current_hashes = {
        names.NODEPOOL_HASH: pool.hash,
        names.NODECLASS_HASH: node_class.hash if node_class else "",
    }
    for annotation, current_hash in current_hashes.items():
        if current_hash and claim.meta.annotations.get(annotation, current_hash) != current_hash:
            return None
    return pool
