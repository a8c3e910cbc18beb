"""Remembers in which zone and on which instance type machines did not join, so that launches avoid them for a while.

One failure does not tell its cause. The zone is suspected first, unless another machine has joined there meanwhile.
The type is suspected then, or once it has failed in two zones or three times. What is avoided is still used for pods
that can run nowhere else. ``avoided`` and ``notices`` include what ``early_ends`` suspects.
"""

from collections import defaultdict
from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Final

from agent.core import backoffs
from agent.core.backoffs import BackoffKind, Backoffs
from agent.core.cluster import ClusterState
from agent.core.lifecycle import early_ends
from agent.model import names
from agent.model.ec2 import CapacityError
from agent.model.kubernetes import NodeClaim
from agent.model.plan import Backoff, Notice
from agent.model.reasons import Reason

SUSPECT_TRIES: Final = 3
"""After this many failures in one zone, the instance type is avoided too."""
_PLACE: Final = (names.NODEPOOL, names.ZONE, names.INSTANCE_TYPE)


def with_failed_joins(cluster: ClusterState, current: Backoffs) -> Backoffs:
    """Return the back-offs with those of failed joins brought up to date.

    One starts or grows when a claim ends without a ready node. It ends when such a node becomes ready after all.
    """
    updated = dict(current)
    for claim in cluster.snapshot.claims:
        if (ended := claim.meta.deleted_at) is None or not _has_failed(cluster, claim, ended):
            continue
        key = BackoffKind.FAILED_JOIN.key("/".join(_place(claim)))
        before = updated.get(key)
        if backoffs.is_new_failure(before, claim, ended):
            instance = (claim.provider_id or "").rpartition("/")[2]
            what = "joined, but did not become ready" if claim.is_true("Registered") else "did not join"
            reason = Reason(BackoffKind.FAILED_JOIN.code, f"instance {instance} {what}")
            pool = cluster.pool[claim.pool or names.PoolName("")]
            updated[key] = backoffs.after_failure(
                cluster, BackoffKind.FAILED_JOIN, before, reason, pool=pool, failed_at=ended
            )
    for subject, backoff in backoffs.of_kind(updated, BackoffKind.FAILED_JOIN).items():
        if any("/".join(place) == subject for place in _ready_places(cluster, backoff)):
            del updated[BackoffKind.FAILED_JOIN.key(subject)]
    return updated


def avoided(cluster: ClusterState) -> tuple[CapacityError, ...]:
    """Return the zones, instance types and capacity that each pool avoids now, in the form of capacity errors."""
    return tuple(error for error, _ in (*_suspects(cluster), *early_ends.suspects(cluster)))


def notices(cluster: ClusterState) -> Iterator[Notice]:
    """Yield a notice for each pool that avoids something, which says what, until when and why."""
    clauses = defaultdict[str, list[str]](list)
    for error, reason in (*_suspects(cluster), *early_ends.suspects(cluster)):
        what = " in ".join(filter(None, (error.instance_type, error.zone))) or error.capacity_type
        clauses[error.pool].append(f"{what} until {error.until:%H:%M} UTC ({reason})")
    for pool in (pool for pool in cluster.snapshot.pools if pool.name in clauses):
        sentence = f"where its pods allow it, NodePool {pool.name} avoids {', '.join(clauses[pool.name])}"
        yield Notice(
            "NodePool", pool.name, Reason(BackoffKind.FAILED_JOIN.code, sentence), uid=pool.meta.uid, warning=False
        )


def _suspects(cluster: ClusterState) -> list[tuple[CapacityError, Reason]]:
    """Return what is avoided now, each with the failure for which it is avoided longest."""
    failures = backoffs.of_kind(backoffs.stored(cluster.snapshot), BackoffKind.FAILED_JOIN)
    places = {subject: place for subject in failures if len(place := subject.split("/")) == len(_PLACE)}
    found = dict[tuple[str, str, str], Backoff]()
    for subject, (pool, zone, kind) in sorted(places.items(), key=lambda entry: (failures[entry[0]].until, entry[0])):
        backoff = failures[subject]
        if backoff.until <= cluster.snapshot.now:
            continue
        ready = [place for place in _ready_places(cluster, backoff) if place[0] == pool]
        if not (is_zone_well := any(place[1] == zone for place in ready)):
            found[pool, "", zone] = backoff
        zones = sum((place[0], place[2]) == (pool, kind) for place in places.values())
        is_suspect = is_zone_well or zones > 1 or backoff.tries >= SUSPECT_TRIES
        if is_suspect and not any(place[2] == kind for place in ready):
            found[pool, kind, ""] = backoff
    return [
        (CapacityError("", one.until, kind, zone, code=one.reason.code, pool=pool), one.reason)
        for (pool, kind, zone), one in sorted(found.items())
    ]


def _has_failed(cluster: ClusterState, claim: NodeClaim, ended: datetime) -> bool:
    """Return whether the deleted claim's machine had its chance to become a ready node, and did not.

    It had the chance if it ran until the registration timeout, or gave up and powered itself off.
    """
    if claim.is_true("Initialized") or claim.is_trial or claim.pool not in cluster.pool or not all(_place(claim)):
        return False
    machine = cluster.machine_of(claim)
    has_given_up = machine is not None and "InstanceInitiatedShutdown" in machine.state_reason
    return has_given_up or ended - (claim.meta.created_at or ended) >= _timeout(cluster)


def _ready_places(cluster: ClusterState, backoff: Backoff) -> Iterator[tuple[str, ...]]:
    """Yield pool, zone and type of each node that became ready while the failed machine tried to, or later."""
    since = backoff.ended_at - _timeout(cluster)
    for claim in cluster.snapshot.claims:
        if claim.is_true("Initialized") and (claim.changed_at("Initialized") or since) > since:
            yield _place(claim)


def _place(claim: NodeClaim) -> tuple[str, ...]:
    """Return the claim's pool, zone and instance type; each is empty if it is not known."""
    return tuple(claim.meta.labels.get(key, "") for key in _PLACE)


def _timeout(cluster: ClusterState) -> timedelta:
    return timedelta(seconds=cluster.snapshot.settings.registration_timeout_seconds)
