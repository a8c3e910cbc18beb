"""ProvisioningRequests, by which a job queue such as Kueue asks for capacity for all pods of a job before they exist.

The API is Cluster Autoscaler's. Joinery accepts a request, and schedules a *placeholder* pod, which exists only in the
plan, for each requested pod. Once the capacity is there, it sets the condition Provisioned, and reserves (*books*) the
capacity for the job's real pods. The request ends with the condition Failed or BookingExpired.
"""

from datetime import datetime, timedelta
from typing import Final

import msgspec

from agent.model.kubernetes import Condition, Meta, Pod
from agent.model.reasons import Reason

ATOMIC: Final = "best-effort-atomic-scale-up.autoscaling.x-k8s.io"
"""The provisioning class that launches the missing nodes, either all of them or none."""
CHECK_CAPACITY: Final = "check-capacity.autoscaling.x-k8s.io"
"""The provisioning class that only checks for free capacity on the existing nodes."""
ACCEPTED: Final = Condition("Accepted", "True", "AcceptedByJoinery", "Joinery handles this request")
"""Joinery's Accepted condition. Its reason distinguishes it from that of another autoscaler."""
BOOKING_DURATION: Final = timedelta(minutes=10)
"""How long the capacity of a provisioned request is reserved for its pods, as in Cluster Autoscaler."""
_PLACEHOLDER_PREFIX: Final = "provisioning-request:"
"""The prefix of a placeholder pod's name. No real pod's name can contain a colon."""


class PodSet(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A number of identical pods."""

    template: str
    """The name of their PodTemplate."""
    count: int
    pod: Pod | None = None
    """A sample of the pods, or None if the template is unknown."""


class ProvisioningRequest(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A ProvisioningRequest (``autoscaling.x-k8s.io/v1``)."""

    meta: Meta
    provisioning_class: str = ATOMIC
    """Empty if the request is left to another autoscaler, because of its class or parameter ``processorInstance``."""
    pod_sets: tuple[PodSet, ...] = ()
    valid_seconds: int | None = None
    """The parameter ``ValidUntilSeconds``: the request fails if it is not provisioned this long after its creation."""
    no_retry: bool = False
    """The parameter ``noRetry``: a check-capacity request fails at once if the capacity is not there."""
    conditions: tuple[Condition, ...] = ()
    fault: Reason | None = None
    """Why its pods could not be determined, or None if they could."""

    @property
    def key(self) -> str:
        """``namespace/name``."""
        return f"{self.meta.namespace}/{self.meta.name}"

    @property
    def count(self) -> int:
        """The number of pods in all its pod sets."""
        return sum(pod_set.count for pod_set in self.pod_sets)

    @property
    def is_accepted(self) -> bool:
        """Whether Joinery has accepted it."""
        accepted = self.condition("Accepted")
        return accepted is not None and accepted.reason == ACCEPTED.reason

    @property
    def is_handled_elsewhere(self) -> bool:
        """Whether another autoscaler has begun to handle it: it has conditions, but Joinery has not accepted it.

        This is independent of ``provisioning_class``, which says whether the request is meant for Joinery at all.
        """
        return bool(self.conditions) and not self.is_accepted

    @property
    def is_finished(self) -> bool:
        """Whether it has failed, its booking is over, or it is being deleted."""
        return self.is_true("Failed") or self.is_true("BookingExpired") or self.meta.deleted_at is not None

    @property
    def deadline(self) -> datetime | None:
        """When its booking ends if it is provisioned, or else when it fails. None if there is no such time."""
        provisioned = self.condition("Provisioned")
        if provisioned is not None and provisioned.status == "True":
            if provisioned.last_transition is None:
                return None
            return provisioned.last_transition + BOOKING_DURATION
        if self.valid_seconds is None or self.meta.created_at is None:
            return None
        return self.meta.created_at + timedelta(seconds=self.valid_seconds)

    def condition(self, condition_type: str) -> Condition | None:
        """Return the condition of this type, or None if it was never set."""
        return next((condition for condition in self.conditions if condition.type == condition_type), None)

    def is_true(self, condition_type: str) -> bool:
        """Return whether the condition of this type is True."""
        condition = self.condition(condition_type)
        return condition is not None and condition.status == "True"

    def placeholder_name(self, number: int) -> str:
        """Return the name of the placeholder for the request's pod with this number.

        ``request_key_of_placeholder`` is the inverse.
        """
        return f"{_PLACEHOLDER_PREFIX}{self.meta.name}:{number}"


def request_key_of_placeholder(pod_key: str) -> str:
    """Return ``namespace/name`` of the request that a placeholder pod belongs to, or "" for any other pod.

    For example, the pod key "ml/provisioning-request:train:3" gives "ml/train".
    """
    namespace, _, name_and_number = pod_key.partition(f"/{_PLACEHOLDER_PREFIX}")
    if not name_and_number:
        return ""
    request_name, _, _ = name_and_number.rpartition(":")
    return f"{namespace}/{request_name}"
