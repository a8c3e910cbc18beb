"""Plans the routine writes for NodeClaims: disk retention, finalizers, annotations and informational conditions.

Each is planned only where something differs, so an idle cluster causes no writes. The daemon calls
``plan_nodeclaim_updates`` as part of its housekeeping, separately from the main decision.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final

from agent.core.draining.disk_retention import disk_retention_action
from agent.core.draining.workloads.local_data_tracking import update_data_records
from agent.core.nodeclaim_conditions import status_write
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import Action, AddFinalizer, StampClaim, object_ref
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import NodeClaim
from agent.model.reasons import Reason

MAX_WRITES_PER_CYCLE: Final = 50
"""The limit per cycle. When a thousand nodes drift at once, evictions must not queue behind their status updates."""


def plan_nodeclaim_updates(snapshot: Snapshot) -> tuple[Action, ...]:
    """Return the updates that are due: up to ``MAX_WRITES_PER_CYCLE`` for disks, and as many for NodeClaims.

    A disk update decides whether an instance's EBS volumes outlive it, which they must while they hold data.
    """
    cluster = ClusterState.of(snapshot)
    # Disks have a limit of their own. EC2 may reject their updates forever, which must not starve the other writes.
    disk_writes = islice(_disk_writes(cluster), MAX_WRITES_PER_CYCLE)
    nodeclaim_writes = islice(_nodeclaim_writes(cluster), MAX_WRITES_PER_CYCLE)
    return (*disk_writes, *nodeclaim_writes)


def _disk_writes(cluster: ClusterState) -> Iterator[Action]:
    for claim in cluster.snapshot.claims:
        if (write := disk_retention_action(cluster, claim)) is not None:
            yield write


def _nodeclaim_writes(cluster: ClusterState) -> Iterator[Action]:
    """Yield the writes that are due. Finalizers and annotations come first, so the limit cuts off conditions first."""
    snapshot = cluster.snapshot
    # A busy NodeClaim still has an action of an earlier cycle in progress.
    claims = [claim for claim in snapshot.claims if claim.uid and claim.name not in snapshot.busy]
    for claim in claims:
        if (write := _metadata_write(cluster, claim)) is not None:
            yield write
    for claim in claims:
        if (write := status_write(cluster, claim)) is not None:
            yield write


def _metadata_write(cluster: ClusterState, claim: NodeClaim) -> Action | None:
    """Return the first update that is due: of the finalizer, the record of the node's data, or the drift hashes."""
    if claim.meta.deleted_at is None and names.TERMINATION_FINALIZER not in claim.meta.finalizers:
        reason = Reason("StatusChanged", f"NodeClaim {claim.name} lacks {names.TERMINATION_FINALIZER}")
        return AddFinalizer(reason, object_ref(claim.meta))
    if (data_record_write := update_data_records(cluster, claim)) is not None:
        return data_record_write
    if not claim.is_being_removed and (annotations := _migrated_hashes(cluster, claim)):
        reason = Reason("StatusChanged", f"NodeClaim {claim.name} has hashes of version {names.FORMER_HASH_VERSION}")
        return StampClaim(reason, object_ref(claim.meta), annotations)
    return None


def _migrated_hashes(cluster: ClusterState, claim: NodeClaim) -> dict[str, str]:
    """Return the annotations that move the NodeClaim's NodePool and EC2NodeClass hashes to the current hash version.

    A hash is migrated only while it still matches. Otherwise the migration would hide that the node has drifted.
    """
    annotations = claim.meta.annotations
    pool = cluster.pools_by_name.get(claim.pool) if claim.pool is not None else None
    node_class = cluster.node_classes_by_name.get(claim.node_class)
    owners = (
        (pool, names.NODEPOOL_HASH, names.NODEPOOL_HASH_VERSION),
        (node_class, names.NODECLASS_HASH, names.NODECLASS_HASH_VERSION),
    )
    migrated: dict[str, str] = {}
    for owner, hash_key, version_key in owners:
        # An invalid owner is parsed only in part. In a plan from files, its annotations may give it the former version.
        if owner is None or owner.faults or owner.hash_version == names.FORMER_HASH_VERSION:
            continue
        has_former_version = annotations.get(version_key) == names.FORMER_HASH_VERSION
        if has_former_version and annotations.get(hash_key) == owner.former_hash:
            migrated[hash_key] = owner.hash
            migrated[version_key] = owner.hash_version
    return migrated
