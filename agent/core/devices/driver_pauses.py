"""Pauses a NodePool's launches for the DRA devices that one of its nodes did not get.

``driver_failures`` finds such nodes. A *pause* is stored as a launch back-off, so it outlasts the node and a restart.
Its key is ``pool/resource``, where the resource names the devices, such as ``devices.joinery.sh/gpu.nvidia.com``.
A *working* node is one of the same pool that does have those devices. Here, ``claim`` is a NodeClaim.
"""

from collections.abc import Iterable, Sequence
from datetime import timedelta
from typing import Final

from msgspec.structs import replace

from agent.core.devices.device_needs import DeviceNeeds
from agent.core.devices.driver_failures import DriverFailure, DriverFailures, RegisteredNode
from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.inputs.stored_state import Backoff
from agent.model.kubernetes import NodeClaim, NodePool
from agent.model.reasons import Reason

_SHORT_PAUSE: Final = BackoffKind.MISSING_DEVICES.first_delay
"""How long a pool pauses (an hour) if another of its nodes shows that the driver can work."""
_INDEFINITE_PAUSE: Final = timedelta(days=3650)
"""In effect, until the user runs `joinery resume`, or edits the NodePool or its EC2NodeClass."""


def updated_pauses(
    cluster: ClusterState, nodes: Sequence[RegisteredNode], failures: DriverFailures, needs: DeviceNeeds
) -> dict[str, Backoff]:
    """Return the existing and the new pauses by key. Ended ones are kept, so that no failure pauses twice."""
    remembered = backoffs.without_forgotten(cluster, backoffs.including_unwritten(cluster.snapshot))
    pauses = backoffs.of_kind(remembered, BackoffKind.MISSING_DEVICES)

    for failure in (*failures.overdue, *failures.mismatched):
        key = f"{failure.claim.pool}/{failure.need.resource}"
        is_recorded = key in pauses and pauses[key].failed_at >= failure.failed_at
        if not is_recorded and (pause := _pause_after(cluster, nodes, failure, needs)):
            pauses[key] = pause

    now = cluster.snapshot.now
    for key, pause in pauses.items():
        if pause.until > now and _is_obsolete(cluster, nodes, key, pause, needs):
            pauses[key] = replace(pause, until=now)
    return pauses


def resource_of_pause_key(key: str) -> str:
    """Return the resource from a pause's key, ``pool/resource``."""
    return key.partition("/")[2]


def _pause_after(
    cluster: ClusterState, nodes: Sequence[RegisteredNode], failure: DriverFailure, needs: DeviceNeeds
) -> Backoff | None:
    """Return the pause that the failure calls for, if any."""
    pool = cluster.pools_by_name.get(failure.claim.pool) if failure.claim.pool is not None else None
    # An edit of the pool or its class may have fixed the problem, so a node from before it proves nothing.
    if pool is None or not _is_up_to_date(cluster, failure.claim, pool):
        return None
    has_working_node = any(
        needs.is_met_on(failure.need, other.node) for other in _up_to_date_nodes(cluster, nodes, pool)
    )
    if has_working_node and cluster.snapshot.now >= failure.failed_at + _SHORT_PAUSE:
        return None  # the pause would already be over
    return _new_pause(cluster, pool, failure, has_working_node=has_working_node)


def _new_pause(cluster: ClusterState, pool: NodePool, failure: DriverFailure, *, has_working_node: bool) -> Backoff:
    """Return the pool's pause after the failure. It is short if another node of the pool has the devices."""
    if has_working_node:
        until = failure.failed_at + _SHORT_PAUSE
        until_text = f"{until:%H:%M} UTC"
    else:
        until = failure.failed_at + _INDEFINITE_PAUSE
        until_text = "the NodePool or its EC2NodeClass is changed"
    message = (
        f"{failure.message}. The NodePool launches no more nodes for such devices until {until_text}, or until that "
        "node is gone and you run `joinery resume`"
    )
    kind = BackoffKind.MISSING_DEVICES
    reason = Reason(kind.code, message)
    backoff = backoffs.after_failure(
        cluster, kind, None, reason, pool=pool, claim=failure.claim.name, failed_at=failure.failed_at
    )
    return replace(backoff, until=until)  # in place of the back-off's usual delay


def _is_obsolete(
    cluster: ClusterState, nodes: Sequence[RegisteredNode], key: str, pause: Backoff, needs: DeviceNeeds
) -> bool:
    """Return whether the failed node has got its devices after all, or a node that joined later works."""
    pool_nodes = _up_to_date_nodes(cluster, nodes, cluster.pools_by_name[pause.pool])
    if not pool_nodes:
        return False
    need = needs.register_paused(resource_of_pause_key(key))
    working_nodes = [registered for registered in pool_nodes if needs.is_met_on(need, registered.node)]
    return any(
        working.claim.name == pause.claim or working.registered_at > pause.failed_at for working in working_nodes
    )


def _up_to_date_nodes(cluster: ClusterState, nodes: Iterable[RegisteredNode], pool: NodePool) -> list[RegisteredNode]:
    return [node for node in nodes if node.claim.pool == pool.name and _is_up_to_date(cluster, node.claim, pool)]


def _is_up_to_date(cluster: ClusterState, claim: NodeClaim, pool: NodePool) -> bool:
    """Return whether the NodeClaim was made from the current versions of the pool and its EC2NodeClass.

    A hash that is missing on either side counts as unchanged.
    """
    node_class = cluster.node_classes_by_name.get(pool.node_class)
    current_hashes = {
        names.NODEPOOL_HASH: pool.hash,
        names.NODECLASS_HASH: node_class.hash if node_class else "",
    }
    for annotation, current_hash in current_hashes.items():
        if current_hash and claim.meta.annotations.get(annotation, current_hash) != current_hash:
            return False
    return True
