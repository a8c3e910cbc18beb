"""Caches which instances are registered in the load balancer target groups that Joinery manages.

An EC2NodeClass names its target groups in an annotation. NodeClaims have the same annotation, so a group is still read
while nodes remain in it.

Elastic Load Balancing shows a change only after some seconds. Until then, this process's own registrations and
deregistrations are overlaid on the last reading, so that the control loop does not repeat them.
"""

import threading
from collections.abc import Callable, Iterable
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent.aws.errors import AwsError, Gone
from agent.aws.target_groups import TargetGroups
from agent.manifests import ParsedNodeClass
from agent.model.kubernetes import NodeClaim
from agent.model.names import InstanceId
from agent.model.target_groups import TargetGroup, target_groups_in

TARGET_GROUPS_POLL_SECONDS: Final = 15.0
"""How often ``TargetGroupCache.refresh`` runs.

A group is read this often while it changes, or while a member is being interrupted.
"""
_IDLE_INTERVAL: Final = timedelta(minutes=1)
"""How often a group is read otherwise."""
_WRITE_VISIBLE_WITHIN: Final = timedelta(seconds=10)
"""A reading that begins this long after a write is assumed to show it."""
_MAX_READING_AGE: Final = timedelta(minutes=5)
"""How long the last reading of a group is still used while the group cannot be read."""


class _Reading(NamedTuple):
    read_at: datetime
    group: TargetGroup


class _Write(NamedTuple):
    written_at: datetime
    is_registration: bool
    """False for a deregistration."""


class TargetGroupCache:
    """The instances in the target groups. Thread-safe."""

    def __init__(
        self,
        api: TargetGroups,
        get_annotated_objects: Callable[[], Iterable[ParsedNodeClass | NodeClaim]],
        clock: Callable[[], datetime],
    ) -> None:
        self._api = api
        self._get_annotated_objects = get_annotated_objects
        """Returns the EC2NodeClasses and NodeClaims, whose annotations name the groups to read."""
        self._clock = clock
        self._lock = threading.Lock()
        self._readings: dict[str, _Reading] = {}
        """The latest reading of each group, by ARN."""
        self._own_writes: dict[tuple[str, InstanceId], _Write] = {}
        """The writes that the readings may not show yet, by group ARN and instance."""

    def view(self) -> dict[str, TargetGroup]:
        """Return the groups that have been read, by ARN, with this process's recent changes."""
        with self._lock:
            return {arn: self._with_own_writes(arn, reading.group) for arn, reading in self._readings.items()}

    def refresh(self) -> bool:
        """Read the groups that are due, and return whether the view has changed."""
        previous_view = self.view()
        arns: set[str] = set()
        urgent_arns: set[str] = set()
        for annotated in self._get_annotated_objects():
            named_arns = target_groups_in(annotated.meta)
            arns.update(named_arns)
            if isinstance(annotated, NodeClaim) and annotated.interruption is not None:
                urgent_arns.update(named_arns)

        readings = {arn: self._read_if_due(arn, is_urgent=arn in urgent_arns) for arn in sorted(arns)}
        with self._lock:
            self._readings = readings
            self._own_writes = {
                (arn, instance): write
                for (arn, instance), write in self._own_writes.items()
                if arn in readings and readings[arn].read_at < write.written_at + _WRITE_VISIBLE_WITHIN
            }
        return self.view() != previous_view

    def change(self, arn: str, instance: InstanceId, *, joins: bool) -> None:
        """Register the instance in the group if ``joins`` is set, otherwise deregister it. Raises ``AwsError``."""
        if joins:
            self._api.register(arn, instance)
        else:
            self._api.deregister(arn, instance)
        with self._lock:
            self._own_writes[arn, instance] = _Write(self._clock(), is_registration=joins)

    def _read_if_due(self, arn: str, *, is_urgent: bool) -> _Reading:
        """Return a new reading of the group if one is due, otherwise the last one."""
        now = self._clock()
        with self._lock:
            last = self._readings.get(arn)
            has_own_writes = any(written_arn == arn for written_arn, _ in self._own_writes)
        if last is not None:
            is_changing = is_urgent or has_own_writes or last.group.draining
            if not is_changing and now - last.read_at < _IDLE_INTERVAL:
                return last

        try:
            return _Reading(now, self._api.targets(arn))
        except AwsError as error:
            is_deleted = isinstance(error, Gone)
            # During a short outage, keep using the last successful reading. A failed reading has ``fault`` set.
            if last is not None and not last.group.fault and not is_deleted and now - last.read_at < _MAX_READING_AGE:
                return last
            return _Reading(now, TargetGroup(fault=str(error), is_gone=is_deleted))

    def _with_own_writes(self, arn: str, group: TargetGroup) -> TargetGroup:
        """Return the group as it will look once it shows this process's writes. The caller holds the lock."""
        changes = {
            instance: write.is_registration
            for (written_arn, instance), write in self._own_writes.items()
            if written_arn == arn
        }
        if not changes:
            return group

        # A deregistered instance is draining, and the health of a changed instance is not known yet.
        is_registered = dict.fromkeys(group.draining, False) | dict.fromkeys(group.registered, True) | changes
        instances = sorted(is_registered)
        return replace(
            group,
            registered=tuple(instance for instance in instances if is_registered[instance]),
            draining=tuple(instance for instance in instances if not is_registered[instance]),
            healthy=tuple(instance for instance in group.healthy if instance not in changes),
            unhealthy=tuple(instance for instance in group.unhealthy if instance not in changes),
        )
