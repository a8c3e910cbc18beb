"""Finds what counts against the limits besides the NodeClaims: recent launches, and instances without a NodeClaim.

``scheduler_input`` puts both into the scheduler's input, where ``limits`` reads them.
"""

from collections.abc import Iterator
from datetime import datetime
from typing import Final

from agent.core.lifecycle.image_bakes.builder_capacity import list_builders
from agent.core.lifecycle.orphaned_instances import find_orphans, untagged_nodes
from agent.core.provisioning.limits import LAUNCH_RATE_WINDOW
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Meta, NodeClaim
from agent.model.names import ClassName, PoolName
from agent.model.scheduling_constraints import Requirement

_INSTANCE_LABELS: Final = (names.INSTANCE_TYPE, names.ZONE, names.CAPACITY_TYPE)
"""The labels that determine what an instance costs and how much it counts against limits."""


def recent_launch_times(snapshot: Snapshot) -> tuple[datetime, ...]:
    """Return the times of the last minute's launches, for the setting launchesPerMinute.

    There are two incomplete sources, and the one with more launches is used. The in-process state lacks the launches of
    an earlier daemon, and those whose response was lost. The NodeClaims lack those that have been deleted.
    """
    now = snapshot.now
    from_claims = []
    being_written = []  # NodeClaims without a UID, which the in-process state does not have yet
    for claim in snapshot.claims:
        created_at = claim.meta.created_at
        is_launch = names.LAUNCHED_FOR_PODS in claim.meta.annotations  # set even on a launch without pods
        if is_launch and created_at is not None and created_at <= now and now - created_at < LAUNCH_RATE_WINDOW:
            from_claims.append(created_at)
            if not claim.uid:
                being_written.append(created_at)

    from_process = [time for time in snapshot.in_process_state.launch_times if now - time < LAUNCH_RATE_WINDOW]
    launch_times = max(from_process + being_written, from_claims, key=len)
    return tuple(launch_times)


def stand_in_claims(cluster: ClusterState) -> Iterator[NodeClaim]:
    """Yield a made-up NodeClaim for each of Joinery's instances that has none, so that it counts against limits.

    These are orphaned instances, the builders of baked images, and nodes whose instance lacks Joinery's tags.
    """
    for instance in (*find_orphans(cluster), *list_builders(cluster)):
        labels = {
            names.INSTANCE_TYPE: str(instance.instance_type),
            names.ZONE: str(instance.zone),
            names.CAPACITY_TYPE: str(instance.capacity_type),
        }
        yield _stand_in_claim(instance.id, labels, instance.tags.get(names.TAG_CLASS, ""), instance.pool)
    for node in untagged_nodes(cluster):
        pool = cluster.pools_by_name.get(PoolName(node.meta.labels[names.NODEPOOL]))
        # A Node that is not ready may have outlived its instance, and must not block the launch of a replacement.
        if pool is not None and node.ready == "True":
            labels = {key: value for key, value in node.meta.labels.items() if key in _INSTANCE_LABELS}
            yield _stand_in_claim(node.name, labels, pool.node_class, pool.name)


def _stand_in_claim(name: str, labels: dict[str, str], node_class: str, pool: PoolName | None) -> NodeClaim:
    requirements = tuple(Requirement(key, "In", (value,)) for key, value in labels.items())
    return NodeClaim(Meta(name, labels=labels), ClassName(node_class), requirements=requirements, pool=pool)
