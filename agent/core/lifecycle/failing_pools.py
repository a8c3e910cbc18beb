"""Records the NodePools whose new nodes fail to join, so that users hear of it before a pod needs such a node.

After a typo in userData, the old nodes keep working, and only the occasional replacement fails. Hours can pass between
two attempts, and there may be no further one. So the failure is stored in the cluster until a node of the pool joins,
or until an edit changes what the pool launches. This *record* is a ``Backoff`` only because back-offs are stored across
restarts; it delays nothing. Its ``failed_at`` is the time of the last failure, ``joined`` is True if that node joined
but never became ready, and ``revision`` identifies what the pool launched at the time.

A *test node* runs no workloads. It is launched by `joinery try`, or to test a baked image (an AMI that Joinery built).
"""

import hashlib
from datetime import datetime

import msgspec
from msgspec.structs import replace

from agent.core.lifecycle.failed_launches import FailedLaunch, detect_failed_launch
from agent.core.lifecycle.pod_network import network_test
from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind, kind_of
from agent.core.state.backoffs import Backoffs
from agent.core.state.cluster import ClusterState
from agent.core.state.pool_versions import hash_annotations
from agent.model import names
from agent.model.ec2 import NodeClass
from agent.model.inputs.stored_state import Backoff
from agent.model.kubernetes import NodeClaim, NodePool
from agent.model.messages.quoting import shell_quote
from agent.model.reasons import Reason

_KIND = BackoffKind.FAILING_POOL


def with_failing_pools(cluster: ClusterState, current: Backoffs) -> Backoffs:
    """Return a copy of ``current`` with an up-to-date record for each pool whose new nodes fail."""
    records = backoffs.of_kind(current, _KIND)
    updated = {key: backoff for key, backoff in current.items() if kind_of(key, backoff) is not _KIND}
    failures_by_pool = _failures_by_pool(cluster)
    for pool in cluster.snapshot.pools:
        record = records.get(pool.name)
        failures = failures_by_pool.get(pool.name, [])
        if record is not None or failures:
            record = _next_record(cluster, pool, record, failures)
        if record is not None:
            updated[_KIND.key(pool.name)] = record
    return updated


def describe(pool_name: str, record: Backoff) -> str:
    """Return the message for a record, as `joinery status` and `joinery check` print it. It ends with the fix."""
    singular = "launch" if record.joined else "join"
    plural = "launches" if record.joined else "joins"
    last_attempts = singular if record.tries == 1 else f"{record.tries} {plural}"
    return (
        f"the last {last_attempts} of NodePool {pool_name} failed: {record.reason.message}; "
        f"to test a new node, which clears this problem if it works: `joinery try {shell_quote(pool_name)}`"
    )


def _failures_by_pool(cluster: ClusterState) -> dict[str, list[FailedLaunch]]:
    """Return the launches that produced no ready node, including those of test nodes."""
    failures_by_pool: dict[str, list[FailedLaunch]] = {}
    for claim in cluster.snapshot.claims:
        if claim.pool is None or claim.is_true("Initialized"):
            continue
        failure = detect_failed_launch(cluster, claim)
        if failure is not None:
            failures_by_pool.setdefault(claim.pool, []).append(failure)
    return failures_by_pool


def _next_record(
    cluster: ClusterState, pool: NodePool, stored: Backoff | None, failures: list[FailedLaunch]
) -> Backoff | None:
    """Return the pool's record after these failures, or None if nothing suggests that its next node will fail."""
    node_class = cluster.node_classes_by_name.get(pool.node_class)
    if node_class is None or node_class.resolving or not node_class.ready:
        # Its images are unknown, as after a restart of the daemon, so an edit cannot be detected yet.
        return stored
    revision = _revision(pool, node_class)
    record = stored if stored is not None and _still_applies(cluster, pool, stored, revision) else None

    counted = [failure for failure in failures if _counts_as_failure(cluster, pool, node_class, failure)]
    for failure in sorted(counted, key=lambda failure: (failure.ended_at, failure.claim.name)):
        if backoffs.is_new_failure(record, failure.claim, failure.ended_at):
            record = _with_failure(cluster, record, failure, revision)
    return record


def _still_applies(cluster: ClusterState, pool: NodePool, record: Backoff, revision: str) -> bool:
    if record.revision != revision:
        return False
    return not _has_worked_since(cluster, pool, record.failed_at, must_be_ready=record.joined)


def _with_failure(cluster: ClusterState, record: Backoff | None, failure: FailedLaunch, revision: str) -> Backoff:
    # The pool is not passed, because then any edit of the pool, even of its limits, would clear the record.
    updated = backoffs.after_failure(cluster, _KIND, record, _failure_reason(failure), failed_at=failure.ended_at)
    return replace(updated, joined=failure.claim.is_true("Registered"), revision=revision)


def _counts_as_failure(cluster: ClusterState, pool: NodePool, node_class: NodeClass, failure: FailedLaunch) -> bool:
    """Return whether the failure suggests that the pool's next node will fail too."""
    claim = failure.claim
    if not _may_be_due_to_configuration(cluster, failure):
        return False
    if claim.is_test_node and not _is_representative_test(claim, node_class):
        return False
    if _is_outdated(cluster, pool, claim):
        return False
    launched_at = claim.meta.created_at or failure.ended_at
    return not _has_worked_since(cluster, pool, launched_at, must_be_ready=claim.is_true("Registered"))


def _may_be_due_to_configuration(cluster: ClusterState, failure: FailedLaunch) -> bool:
    """Return whether the pool or its class may be to blame, and not EC2 or a user who terminated the instance."""
    if failure.is_ended_by_ec2:
        return False
    instance = cluster.instance_of_claim(failure.claim)
    state_reason = instance.state_reason if instance is not None else ""
    # "Client." means that the cause lies in the account. For example, EC2 terminates an instance at once if it
    # cannot use the KMS key of a disk.
    is_misconfigured = state_reason.startswith("Client.") and "UserInitiated" not in state_reason
    return bool(failure.failed_to_start or is_misconfigured or network_test.recorded_failure_of(failure.claim))


def _is_representative_test(claim: NodeClaim, node_class: NodeClass) -> bool:
    """Return whether a real node would have failed as this test node did."""
    if claim.is_true("Registered"):
        return False  # its taint may have kept off a DaemonSet that it needed in order to become ready
    # Only a test of the class's own image counts. A baked image that fails is simply not used. The node of
    # `joinery try` has no ``tested_image``, and its user sees the result.
    return claim.tested_image in {image.id for image in node_class.images}


def _revision(pool: NodePool, node_class: NodeClass) -> str:
    """Return a digest of what the pool launches. Unlike its generation, that ignores edits of limits or budgets.

    The digest is stored in the records, so changing how it is computed clears them all.
    """
    image_ids = sorted(image.id for image in node_class.images)
    inputs = (pool.hash, pool.requirements, node_class.meta.uid, node_class.meta.generation, image_ids)
    return hashlib.sha256(msgspec.json.encode(inputs)).hexdigest()[:12]


def _is_outdated(cluster: ClusterState, pool: NodePool, claim: NodeClaim) -> bool:
    """Return whether the pool's template or its class has been edited since the NodeClaim was created.

    A NodeClaim has no ``_revision``, so this compares the hashes that it was given for drift detection.
    """
    current_hashes = hash_annotations(pool, cluster.node_classes_by_name.get(pool.node_class))
    # A hash that the NodeClaim lacks counts as unchanged.
    return any(claim.meta.annotations.get(key, current) != current for key, current in current_hashes.items())


def _has_worked_since(cluster: ClusterState, pool: NodePool, since: datetime, *, must_be_ready: bool) -> bool:
    """Return whether a node of the pool has joined after ``since`` or, with ``must_be_ready``, has become ready."""
    condition = "Initialized" if must_be_ready else "Registered"
    for claim in cluster.snapshot.claims:
        if claim.pool != pool.name or not claim.is_true(condition):
            continue
        # An adopted NodeClaim was rebuilt for a running instance, so its conditions are new but its node may be old.
        is_adopted = names.ADOPTED_INSTANCE in claim.meta.annotations
        is_recent = (claim.changed_at(condition) or since) > since
        if is_recent and not is_adopted and not _is_outdated(cluster, pool, claim):
            return True
    return False


def _failure_reason(failure: FailedLaunch) -> Reason:
    instance_id = (failure.claim.provider_id or "").rpartition("/")[2] or failure.claim.name
    outcome = "joined, but did not become ready" if failure.claim.is_true("Registered") else "did not join"
    message = (
        f"instance {instance_id} {outcome} ({failure.ended_at:%Y-%m-%d %H:%M} UTC); "
        f"to see why: `joinery logs {shell_quote(instance_id)}`"
    )
    return Reason(_KIND.code, message)
