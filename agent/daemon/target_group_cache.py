"""Keeps a view of the target groups that the node classes name, or that nodes are still in.

Elastic Load Balancing shows a change only after some seconds, so this process's own changes are overlaid until then.
"""

import threading
from collections.abc import Callable, Iterable
from datetime import datetime, timedelta
from typing import Final

from msgspec.structs import replace

from agent.aws.errors import AwsError, Gone
from agent.aws.target_groups import TargetGroups
from agent.manifests import ParsedNodeClass
from agent.model.kubernetes import NodeClaim
from agent.model.names import InstanceId
from agent.model.target_groups import TargetGroup, target_groups_in

TARGETS_SECONDS: Final = 15.0
"""The time between two readings of a group while instances join or leave it, or EC2 is about to take one."""
AT_REST: Final = timedelta(minutes=1)
"""The same while none do."""
SHOWN_WITHIN: Final = timedelta(seconds=10)
TRUSTED_FOR: Final = timedelta(minutes=5)
"""How long the last reading of a group counts while it cannot be read."""


class Targets:
    """The instances in the target groups. Any thread may use it."""

    def __init__(
        self,
        api: TargetGroups,
        naming: Callable[[], Iterable[ParsedNodeClass | NodeClaim]],
        clock: Callable[[], datetime],
    ) -> None:
        self._api = api
        self._naming = naming
        """Returns the classes and claims, whose annotations name groups."""
        self._clock = clock
        self._lock = threading.Lock()
        self._read: dict[str, tuple[datetime, TargetGroup]] = {}
        self._written: dict[tuple[str, InstanceId], tuple[datetime, bool]] = {}
        """By group and instance: when this process registered it (True) or deregistered it (False)."""

    def view(self) -> dict[str, TargetGroup]:
        """Return the groups that have been read, by ARN, with this process's recent changes."""
        with self._lock:
            return {arn: self._overlaid(arn, group) for arn, (_, group) in self._read.items()}

    def refresh(self) -> bool:
        """Read the groups that are due, and return whether the view has changed."""
        before = self.view()
        naming = list(self._naming())
        named = sorted({arn for one in naming for arn in target_groups_in(one.meta)})
        interrupted = (one for one in naming if isinstance(one, NodeClaim) and one.interruption is not None)
        urgent = {arn for claim in interrupted for arn in target_groups_in(claim.meta)}
        read = {arn: self._reading(arn, is_urgent=arn in urgent) for arn in named}
        with self._lock:
            self._read = read
            self._written = {
                (arn, instance): (at, joins)
                for (arn, instance), (at, joins) in self._written.items()
                if arn in read and read[arn][0] < at + SHOWN_WITHIN
            }
        return self.view() != before

    def change(self, arn: str, instance: InstanceId, *, joins: bool) -> None:
        """Register the instance in the group, or deregister it. Raises ``AwsError``."""
        (self._api.register if joins else self._api.deregister)(arn, instance)
        with self._lock:
            self._written[arn, instance] = (self._clock(), joins)

    def _reading(self, arn: str, *, is_urgent: bool) -> tuple[datetime, TargetGroup]:
        """Return the time and the result of the group's latest reading, after a new one if that is due."""
        now = self._clock()
        with self._lock:
            last, is_changing = self._read.get(arn), any(group == arn for group, _ in self._written)
        if last is not None and now - last[0] < AT_REST and not (is_urgent or is_changing or last[1].draining):
            return last
        try:
            return now, self._api.targets(arn)
        except AwsError as error:
            is_gone = isinstance(error, Gone)
            if last is not None and not last[1].fault and not is_gone and now - last[0] < TRUSTED_FOR:
                return last
            return now, TargetGroup(fault=str(error), is_gone=is_gone)

    def _overlaid(self, arn: str, group: TargetGroup) -> TargetGroup:
        changes = {instance: joins for (of, instance), (_, joins) in self._written.items() if of == arn}
        if not changes:
            return group
        states = dict.fromkeys(group.draining, False) | dict.fromkeys(group.registered, True) | changes
        registered, draining = (tuple(sorted(i for i, state in states.items() if state == s)) for s in (True, False))
        healthy = tuple(instance for instance in group.healthy if instance not in changes)
        unhealthy = tuple(instance for instance in group.unhealthy if instance not in changes)
        return replace(group, registered=registered, draining=draining, healthy=healthy, unhealthy=unhealthy)
