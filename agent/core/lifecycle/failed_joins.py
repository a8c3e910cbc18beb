"""Makes a NodePool avoid, for a while, the zones and instance types in which its instances failed to join.

If one subnet has no route to the API server, or one instance type cannot boot the image, launching the same offering
again would fail again. So each failure is stored as a back-off for its pool, zone and instance type. One failure does
not show which of the two is at fault, so:

* The zone is avoided, unless another node of the pool has become ready there meanwhile.
* The instance type is avoided if the zone works, or once the type has failed in two zones or three times in one. It is
  not avoided if another node of that type has become ready meanwhile.

This is only a preference: pods that can run nowhere else still get the avoided capacity. ``list_avoided_capacity``
and ``notices`` also cover the capacity that EC2 keeps reclaiming early, which ``short_lived_capacity`` tracks.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from datetime import timedelta
from typing import Final, NamedTuple

from agent.core.lifecycle import short_lived_capacity
from agent.core.lifecycle.failed_launches import failed_launches
from agent.core.lifecycle.pod_network import network_test
from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import Backoffs
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.ec2 import CapacityError
from agent.model.inputs.stored_state import Backoff
from agent.model.kubernetes import NodeClaim
from agent.model.plan import Notice
from agent.model.reasons import Reason

_FAILURES_TO_AVOID_TYPE: Final = 3
"""After this many failures in a row in one zone, the instance type is avoided too."""


class _LaunchTarget(NamedTuple):
    """Where an instance was launched. A field is "" if it is not known."""

    pool: str
    zone: str
    instance_type: str

    @property
    def is_fully_known(self) -> bool:
        return "" not in self

    @property
    def subject(self) -> str:
        """The name under which the back-off is stored. ``_stored_failures`` parses it."""
        return f"{self.pool}/{self.zone}/{self.instance_type}"


class _AvoidedCapacity(NamedTuple):
    """An instance type in every zone, or a zone with every type. As in a ``CapacityError``, "" matches any."""

    pool: str
    instance_type: str = ""
    zone: str = ""


def with_failed_joins(cluster: ClusterState, current: Backoffs) -> Backoffs:
    """Return a copy of ``current`` in which the back-offs for failed joins are up to date.

    A back-off starts or grows when a NodeClaim ends without a ready node. It is removed when a node of the same pool,
    zone and instance type becomes ready.
    """
    kind = BackoffKind.FAILED_JOIN
    updated = dict(current)
    for failure in failed_launches(cluster):
        claim = failure.claim
        network_failure = network_test.recorded_failure_of(claim)
        if not failure.failed_to_start and not network_failure:
            continue
        launch_target = _launch_target(claim)
        if not launch_target.is_fully_known:
            continue
        key = kind.key(launch_target.subject)
        previous = updated.get(key)
        if not backoffs.is_new_failure(previous, claim, failure.ended_at):
            continue

        instance_id = (claim.provider_id or "").rpartition("/")[2]
        outcome = "joined, but did not become ready" if claim.is_true("Registered") else "did not join"
        reason = Reason(kind.code, f"instance {instance_id} {outcome}", quoted=network_failure)
        pool = cluster.pools_by_name[claim.pool or names.PoolName("")]  # failed_launches() checked that it exists
        updated[key] = backoffs.after_failure(cluster, kind, previous, reason, pool=pool, failed_at=failure.ended_at)

    # This must come last: a failed NodeClaim that still exists would otherwise bring back the removed back-off.
    for subject, backoff in backoffs.of_kind(updated, kind).items():
        if any(working.subject == subject for working in _working_targets(cluster, backoff)):
            del updated[kind.key(subject)]
    return updated


def list_avoided_capacity(cluster: ClusterState) -> tuple[CapacityError, ...]:
    """Return the zones, instance types and capacity types that each pool avoids now.

    They are expressed as capacity errors, which is the form in which offerings are filtered elsewhere.
    """
    return tuple(error for error, _ in _all_avoided_capacity(cluster))


def notices(cluster: ClusterState) -> Iterator[Notice]:
    """Yield an informational notice for each pool that avoids something. It says what, until when and why."""
    descriptions_by_pool: dict[str, list[str]] = defaultdict(list)
    for error, reason in _all_avoided_capacity(cluster):
        type_and_zone = [part for part in (error.instance_type, error.zone) if part]
        capacity = " in ".join(type_and_zone) if type_and_zone else error.capacity_type
        descriptions_by_pool[error.pool].append(f"{capacity} until {error.until:%H:%M} UTC, because {reason}")

    for pool in cluster.snapshot.pools:
        if pool.name in descriptions_by_pool:
            descriptions = ", and ".join(descriptions_by_pool[pool.name])
            message = (
                f"NodePool {pool.name} avoids {descriptions}; pods that have no alternative can still get such nodes"
            )
            reason = Reason(BackoffKind.FAILED_JOIN.code, message)
            yield Notice("NodePool", pool.name, reason, uid=pool.meta.uid, warning=False)


def _all_avoided_capacity(cluster: ClusterState) -> list[tuple[CapacityError, Reason]]:
    return [*_avoided_after_failed_joins(cluster), *short_lived_capacity.capacity_to_avoid(cluster)]


def _avoided_after_failed_joins(cluster: ClusterState) -> list[tuple[CapacityError, Reason]]:
    """Return the zones and instance types to avoid now, each with the reason of the back-off that ends last."""
    all_failures = _stored_failures(cluster)
    active = {failed: backoff for failed, backoff in all_failures.items() if backoff.until > cluster.snapshot.now}

    # Back-offs that end later overwrite the others. Expired ones count only as evidence against an instance type.
    backoff_by_capacity: dict[_AvoidedCapacity, Backoff] = {}
    for failed in sorted(active, key=lambda failed: (active[failed].until, failed)):
        backoff = active[failed]
        working = [other for other in _working_targets(cluster, backoff) if other.pool == failed.pool]
        zone_works = any(other.zone == failed.zone for other in working)
        type_works = any(other.instance_type == failed.instance_type for other in working)
        has_ever_failed_elsewhere = _has_failed_in_another_zone(failed, all_failures)
        is_type_suspected = zone_works or has_ever_failed_elsewhere or backoff.tries >= _FAILURES_TO_AVOID_TYPE
        if not zone_works:
            backoff_by_capacity[_AvoidedCapacity(failed.pool, zone=failed.zone)] = backoff
        if is_type_suspected and not type_works:
            backoff_by_capacity[_AvoidedCapacity(failed.pool, instance_type=failed.instance_type)] = backoff

    errors_and_reasons = []
    for capacity, backoff in sorted(backoff_by_capacity.items()):
        error = CapacityError(
            capacity_type="",  # any
            until=backoff.until,
            instance_type=capacity.instance_type,
            zone=capacity.zone,
            code=backoff.reason.code,
            pool=capacity.pool,
        )
        errors_and_reasons.append((error, backoff.reason))
    return errors_and_reasons


def _has_failed_in_another_zone(failed: _LaunchTarget, failures: Iterable[_LaunchTarget]) -> bool:
    return any(
        other.pool == failed.pool and other.instance_type == failed.instance_type and other.zone != failed.zone
        for other in failures
    )


def _stored_failures(cluster: ClusterState) -> dict[_LaunchTarget, Backoff]:
    """Return the stored back-offs for failed joins, including expired ones. Malformed subjects are skipped."""
    failures = {}
    for subject, backoff in backoffs.of_kind(backoffs.stored_in(cluster.snapshot), BackoffKind.FAILED_JOIN).items():
        match subject.split("/"):
            case [pool, zone, instance_type]:
                failures[_LaunchTarget(pool=pool, zone=zone, instance_type=instance_type)] = backoff
    return failures


def _working_targets(cluster: ClusterState, backoff: Backoff) -> Iterator[_LaunchTarget]:
    """Yield the target of each node that became ready while the back-off's instance was trying to join, or later."""
    registration_timeout = timedelta(seconds=cluster.snapshot.settings.registration_timeout_seconds)
    attempt_began_at = backoff.failed_at - registration_timeout
    for claim in cluster.snapshot.claims:
        if not claim.is_true("Initialized"):
            continue
        initialized_at = claim.changed_at("Initialized")
        if initialized_at is not None and initialized_at > attempt_began_at:
            yield _launch_target(claim)


def _launch_target(claim: NodeClaim) -> _LaunchTarget:
    labels = claim.meta.labels
    return _LaunchTarget(
        pool=labels.get(names.NODEPOOL, ""),
        zone=labels.get(names.ZONE, ""),
        instance_type=labels.get(names.INSTANCE_TYPE, ""),
    )
