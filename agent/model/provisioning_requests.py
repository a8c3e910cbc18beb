"""ProvisioningRequests, which ask for room for all pods of a job before the job starts."""

from datetime import datetime, timedelta
from typing import Final

import msgspec

from agent.model.kubernetes import Condition, Meta, Pod
from agent.model.reasons import Reason

ATOMIC: Final = "best-effort-atomic-scale-up.autoscaling.x-k8s.io"
"""The class that buys the missing nodes, all of them or none."""
CHECK_CAPACITY: Final = "check-capacity.autoscaling.x-k8s.io"
"""The class that only looks for room on the nodes that exist."""
ACCEPTED: Final = Condition("Accepted", "True", "AcceptedByJoinery", "Joinery answers this request")
"""Joinery's Accepted condition. Its reason tells it from that of another autoscaler."""
BOOKING: Final = timedelta(minutes=10)
"""How long the room of a provisioned request is kept for its pods, as in Cluster Autoscaler."""
_PLACEHOLDER: Final = "provisioning-request:"


class PodSet(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A number of equal pods."""

    template: str
    """The name of their PodTemplate."""
    count: int
    pod: Pod | None = None
    """A sample of the pods, or None if the template is unknown."""


class ProvisioningRequest(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A ProvisioningRequest (``autoscaling.x-k8s.io/v1``)."""

    meta: Meta
    provisioning_class: str = ATOMIC
    """Empty if the request is left to others, because of its class or its parameter ``processorInstance``."""
    pod_sets: tuple[PodSet, ...] = ()
    valid_seconds: int | None = None
    """The parameter ``ValidUntilSeconds``: the request fails if it is not provisioned this long after its creation."""
    no_retry: bool = False
    """The parameter ``noRetry``: a request of the class check-capacity fails if there is no room at once."""
    conditions: tuple[Condition, ...] = ()
    fault: Reason | None = None
    """Why its pods are unknown."""

    @property
    def key(self) -> str:
        """``namespace/name``."""
        return f"{self.meta.namespace}/{self.meta.name}"

    @property
    def count(self) -> int:
        """The number of its pods."""
        return sum(pod_set.count for pod_set in self.pod_sets)

    @property
    def is_accepted(self) -> bool:
        """Whether Joinery has accepted it."""
        return (accepted := self.condition("Accepted")) is not None and accepted.reason == ACCEPTED.reason

    @property
    def is_foreign(self) -> bool:
        """Whether another autoscaler has answered it."""
        return bool(self.conditions) and not self.is_accepted

    @property
    def is_finished(self) -> bool:
        """Whether it has failed, its booking is over, or it is being deleted."""
        return self.is_true("Failed") or self.is_true("BookingExpired") or self.meta.deleted_at is not None

    @property
    def deadline(self) -> datetime | None:
        """When its booking ends if it is provisioned, else when it fails. None: it waits without a limit."""
        if (provisioned := self.condition("Provisioned")) is not None and provisioned.status == "True":
            return provisioned.last_transition and provisioned.last_transition + BOOKING
        if self.valid_seconds is None or self.meta.created_at is None:
            return None
        return self.meta.created_at + timedelta(seconds=self.valid_seconds)

    def condition(self, kind: str) -> Condition | None:
        """Return the condition of this type, or None if it was never set."""
        return next((c for c in self.conditions if c.type == kind), None)

    def is_true(self, kind: str) -> bool:
        """Return whether the condition of this type is True."""
        return (found := self.condition(kind)) is not None and found.status == "True"

    def placeholder_name(self, number: int) -> str:
        """Return the name of the placeholder that stands for one of its pods in plans. No real pod has such a name."""
        return f"{_PLACEHOLDER}{self.meta.name}:{number}"


def request_of(pod: str) -> str:
    """Return ``namespace/name`` of the request that the placeholder with this key stands for; "" for any other pod."""
    namespace, _, name = pod.partition(f"/{_PLACEHOLDER}")
    return f"{namespace}/{name.rpartition(':')[0]}" if name else ""
