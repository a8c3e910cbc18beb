"""Decides when a draining node's pod may be evicted, and when it is deleted instead.

Pods are removed through the Eviction API, so that PodDisruptionBudgets (PDBs) apply. Only a deadline overrides a PDB:
shortly before it, the remaining pods are deleted.
"""

from collections.abc import Iterable, Iterator, Sequence
from datetime import MAXYEAR, datetime, timedelta

from agent.core.draining.drain_state import Drain
from agent.core.draining.evictions.returning_pods import (
    TIMESTAMP_PRECISION,
    arrived_despite_cordon,
    arrived_during_drain,
    earliest_eviction,
)
from agent.core.scheduling.eviction_rules import protected_until
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.node_disruptions import NodeDisruption
from agent.model.actions import Action, DeletePod, EvictPod, object_ref
from agent.model.kubernetes import Pod
from agent.model.reasons import Reason

STUCK_AFTER = timedelta(minutes=1)
"""A pod this long past its deletionTimestamp is stuck, and the drain no longer waits for it."""
EVICTION_DURATION = timedelta(seconds=5)
"""The time reserved before a deadline for one cycle and the eviction, before the pod's grace period."""
_VOLUME_DETACH_DURATION = timedelta(seconds=20)
"""The time reserved before a deadline for unmounting and detaching a pod's volumes, after its grace period."""


def removal_actions(drain: Drain, pods_to_evict: Iterable[Pod], now: datetime) -> list[Action]:
    """Return the deletions that the deadline calls for, and an eviction for each of the pods that is evictable now."""
    actions: list[Action] = list(_forced_deletions(drain, now))
    reason = Reason("ClaimDeleted", f"node {drain.node.name} is being drained")
    for pod in pods_to_evict:
        if is_evictable(drain, pod, now):
            actions.append(EvictPod(reason, object_ref(pod.meta), drain.node.name, drain.claim_name))
    return actions


def _forced_deletions(drain: Drain, now: datetime) -> Iterator[DeletePod]:
    """Yield a deletion for each pod whose ``deletion_time`` has come, with a grace period that ends at the deadline."""
    deadline = drain.disruption.deadline
    if deadline is None:
        return
    message = (
        f"the pod is deleted regardless of PodDisruptionBudgets, because NodeClaim {drain.claim_name} has a "
        f"termination deadline of {deadline:%H:%M:%S} UTC"
    )
    reason = Reason("ClaimDeleted", message)
    for pod in sorted(drain.pods_to_wait_for, key=lambda pod: pod.key):
        delete_at = deletion_time(drain.disruption, pod)
        if delete_at is None or now < delete_at or pod in drain.spared_pods:
            continue
        grace_ends_at = pod.meta.deleted_at
        if grace_ends_at is not None and grace_ends_at <= max(deadline, now + TIMESTAMP_PRECISION):
            continue  # it is already terminating, and ends by the deadline or within a second
        # For a pod that is already terminating, Kubernetes counts a new grace period from the first deletion.
        seconds_to_deadline = int((deadline - deletion_requested_at(pod, now)).total_seconds())
        # Zero would remove the object at once, and a StatefulSet would start a second copy beside the running one.
        grace_seconds = max(1, seconds_to_deadline)
        yield DeletePod(reason, object_ref(pod.meta), drain.node.name, drain.claim_name, grace_seconds)


def is_evictable(drain: Drain, pod: Pod, now: datetime) -> bool:
    """Return whether the pod may be evicted now, if it is its turn. PDBs are left to the API server."""
    if pod in drain.finishing_pods or pod.meta.deleted_at is not None or protected_until(pod, now) is not None:
        return False
    if arrived_despite_cordon(drain.disruption, pod) and not pod.is_tied_to_node:
        return False  # an eviction would only restart it on this node
    not_before = earliest_eviction(drain.disruption, pod)
    if not_before is not None and now < not_before:
        return False
    # From its deletion time on, the pod is deleted instead.
    delete_at = deletion_time(drain.disruption, pod)
    return delete_at is None or now < delete_at


def recheck_times(disruption: NodeDisruption, pods: Sequence[Pod], now: datetime) -> Iterator[datetime | None]:
    """Yield the times at which ``is_evictable`` changes for a pod, or it is deleted or stuck. Some may be None."""
    yield disruption.deadline
    for pod in pods:
        yield deletion_time(disruption, pod)
        yield earliest_eviction(disruption, pod)
        if pod.meta.deleted_at is not None:
            yield pod.meta.deleted_at + STUCK_AFTER
        protection_ends_at = protected_until(pod, now)
        # ``protected_until`` returns ``datetime.max`` for a protection that never ends.
        if protection_ends_at is not None and protection_ends_at.year < MAXYEAR:
            yield protection_ends_at


def deletion_time(disruption: NodeDisruption, pod: Pod) -> datetime | None:
    """Return when the pod will be deleted regardless of PDBs, or None if it never is.

    That is normally its ``shutdown_time`` before the deadline.
    """
    deadline = disruption.deadline
    if deadline is None:
        return None
    if pod.belongs_to_node or (is_active(pod) and arrived_during_drain(disruption, pod)):
        return None  # its replacement would come back
    lead_time = shutdown_time(pod)
    if disruption.drain_started_at is not None:
        # PDBs apply for at least the first half of the drain. Otherwise, replicas with a long grace period would all be
        # deleted at once.
        drain_duration = max(deadline - disruption.drain_started_at, timedelta())
        lead_time = min(lead_time, drain_duration / 2)
    return deadline - lead_time


def shutdown_time(pod: Pod) -> timedelta:
    """Return how long the pod needs to stop: its grace period, plus the time to detach its volumes."""
    grace_period = timedelta(seconds=pod.termination_grace_seconds or 0)
    return grace_period + _VOLUME_DETACH_DURATION if pod.claims else grace_period


def deletion_requested_at(pod: Pod, now: datetime) -> datetime:
    """Return when the pod's deletion was requested, or ``now`` if it is not terminating."""
    if pod.meta.deleted_at is None:
        return now
    # A pod's deletionTimestamp is the end of its grace period, not the time of the request.
    grace_seconds = pod.meta.deletion_grace_seconds
    if grace_seconds is None:
        grace_seconds = pod.termination_grace_seconds or 0
    return pod.meta.deleted_at - timedelta(seconds=grace_seconds)
