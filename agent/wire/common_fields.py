"""Decodes and encodes the parts that objects share: metadata, conditions, taints, quantities and selectors.

The structs here mirror Kubernetes' JSON, and their field names are its keys. Every field may be None, because a JSON
null means the same as a missing field. Each ``model`` method fills in the defaults, and returns a value of
``agent.model``. The functions at the end go the other way, and format model values for the API server.
"""

from datetime import datetime
from functools import lru_cache
from typing import Final, get_args

import msgspec

from agent.model.kubernetes import Condition, Meta, Status, Taint
from agent.model.quantity import QuantityError, format_resources, parse_resources
from agent.model.resources import ZERO, Resources
from agent.model.scheduling_constraints import Operator, Requirement
from agent.model.times import rfc3339


class WireDecodeError(ValueError):
    """Raised if an object cannot be decoded. The message names the field and the reason."""

    @classmethod
    def at(cls, path: str, problem: str) -> WireDecodeError:
        """Return an error for the field at ``path``, worded like msgspec's, so that one parser finds both paths."""
        return cls(f"{problem} - at `$.{path}`")


StringMap = dict[str, str | None]
"""A map of strings, such as labels or annotations. The API server stores no null values, but they count as unset."""


def without_nulls(entries: StringMap | None) -> dict[str, str]:
    """Return the entries whose value is not null."""
    return {key: value for key, value in entries.items() if value is not None} if entries else {}


_MAX_GRACE_SECONDS: Final = 2**63 // 10**9
"""Go's longest duration, 292 years. The API server accepts any 64-bit number of seconds."""


def clamp_grace_seconds(seconds: int | None) -> int | None:
    """Return a grace period, limited so that adding it to a ``datetime`` cannot overflow. None remains None."""
    if seconds is None:
        return None
    return min(max(seconds, 0), _MAX_GRACE_SECONDS)


class OwnerReference(msgspec.Struct, gc=False, rename="camel"):
    kind: str | None = None
    uid: str | None = None
    controller: bool | None = None
    block_owner_deletion: bool | None = None
    name: str | None = None


class WireMeta(msgspec.Struct, gc=False, rename="camel"):
    """``metadata``."""

    name: str | None = None
    generate_name: str | None = None
    namespace: str | None = None
    uid: str | None = None
    resource_version: str | None = None
    generation: int | None = None
    creation_timestamp: datetime | None = None
    deletion_timestamp: datetime | None = None
    deletion_grace_period_seconds: int | None = None
    labels: StringMap | None = None
    annotations: StringMap | None = None
    finalizers: tuple[str, ...] | None = None
    owner_references: tuple[OwnerReference, ...] | None = None

    def model(self, keep: frozenset[str] | None = None) -> Meta:
        """Convert the metadata to its model.

        ``keep`` has the keys of the annotations to keep, because annotations can be large. None keeps all of them, and
        an empty set keeps none.
        """
        annotations = without_nulls(self.annotations)
        if keep is not None and annotations:
            annotations = {key: value for key, value in annotations.items() if key in keep}
        return Meta(
            name=self.name or "",
            namespace=self.namespace or "",
            uid=self.uid or "",
            resource_version=self.resource_version or "",
            generation=self.generation or 0,
            created_at=self.creation_timestamp,
            deleted_at=self.deletion_timestamp,
            deletion_grace_seconds=clamp_grace_seconds(self.deletion_grace_period_seconds),
            labels=without_nulls(self.labels),
            annotations=annotations,
            finalizers=self.finalizers or (),
        )

    @property
    def controller(self) -> OwnerReference | None:
        """The owner reference with ``controller: true``, or None if there is none."""
        return next((owner for owner in self.owner_references or () if owner.controller), None)


class WireCondition(msgspec.Struct, gc=False, rename="camel"):
    """An entry of ``status.conditions``."""

    type: str | None = None
    status: str | None = None
    reason: str | None = None
    message: str | None = None
    last_transition_time: datetime | None = None
    observed_generation: int | None = None

    def model(self) -> Condition:
        """Convert the condition to its model. A status other than True or False becomes Unknown."""
        status: Status = "Unknown"
        if self.status == "True":
            status = "True"
        elif self.status == "False":
            status = "False"
        return Condition(
            type=self.type or "",
            status=status,
            reason=self.reason or "",
            message=self.message or "",
            last_transition=self.last_transition_time,
            observed_generation=self.observed_generation or 0,
        )


class WireTaint(msgspec.Struct, gc=False):
    """An entry of ``spec.taints``."""

    key: str | None = None
    effect: str | None = None
    value: str | None = None

    def model(self) -> Taint:
        return Taint(self.key or "", self.effect or "", self.value or "")


_OPERATORS: Final[dict[str, Operator]] = {name: name for name in get_args(Operator)}
"""Maps each known operator to itself, so that a lookup both validates a string and narrows its type."""


class WireRequirement(msgspec.Struct, gc=False, rename="camel"):
    """A requirement of a node selector, a label selector or a NodeClaim."""

    key: str | None = None
    operator: str | None = None
    values: tuple[str, ...] | None = None
    min_values: int | None = None

    def model(self) -> Requirement:
        """Convert the requirement to its model. Raises ``WireDecodeError`` for an unknown operator."""
        operator = _OPERATORS.get(self.operator or "")
        if operator is None:
            raise WireDecodeError(
                f"the requirement with key {self.key} has the unknown operator {self.operator}; use a valid one, "
                "such as In, NotIn, Exists or DoesNotExist"
            )
        return Requirement(self.key or "", operator, self.values or (), self.min_values)


class LabelSelector(msgspec.Struct, gc=False, rename="camel"):
    """``metav1.LabelSelector``."""

    match_labels: StringMap | None = None
    match_expressions: tuple[WireRequirement, ...] | None = None

    def model(self) -> tuple[Requirement, ...]:
        """Return the selector as requirements that must all hold; an empty result selects everything."""
        labels = sorted(without_nulls(self.match_labels).items())
        from_labels = tuple(Requirement(key, "In", (value,)) for key, value in labels)
        from_expressions = tuple(entry.model() for entry in self.match_expressions or ())
        return from_labels + from_expressions


Quantities = dict[str, str | int | float | None]
"""A ResourceList. The API server sends strings, but numbers and nulls are accepted too."""


def parse_resource_list(amounts: Quantities | None) -> Resources:
    """Parse a ResourceList. Raises ``WireDecodeError``, naming the quantity, if one is invalid or negative."""
    if not amounts:
        return ZERO
    try:
        return _parse_quantities(tuple(amounts.items()))  # a tuple, so that it can be a cache key
    except QuantityError as error:
        raise WireDecodeError(str(error)) from error


@lru_cache(maxsize=4096)
def _parse_quantities(amounts: tuple[tuple[str, str | int | float | None], ...]) -> Resources:
    """Parse quantities and reject negative ones. Cached, so that the pods of a workload share one value."""
    parsed = parse_resources({name: amount for name, amount in amounts if amount is not None})
    for name, amount in parsed.items():
        if amount < 0:
            original = next(value for key, value in amounts if key == name)
            raise QuantityError(f'{name}: "{original}" is negative')
    return parsed


def quantities(amounts: Resources) -> dict[str, str]:
    """Format resources as a ResourceList for the API server. A negative amount is written as zero."""
    # Allocatable memory is negative if the reserves exceed a small instance type's memory. When the object is
    # read back, ``parse_resource_list`` would reject that.
    return format_resources(amounts.max_with(ZERO))


def taints(items: tuple[Taint, ...]) -> list[dict[str, str]]:
    """Format taints as ``spec.taints`` for the API server."""
    entries = []
    for taint in items:
        entry = {"key": taint.key, "effect": taint.effect}
        if taint.value:
            entry["value"] = taint.value
        entries.append(entry)
    return entries


def conditions(items: tuple[Condition, ...]) -> list[dict[str, object]]:
    """Format conditions as ``status.conditions`` for the API server."""
    entries: list[dict[str, object]] = []
    for condition in items:
        # Kubernetes' standard Condition requires a reason and a time, so both have a fallback.
        changed_at = rfc3339(condition.last_transition) if condition.last_transition else "1970-01-01T00:00:00Z"
        entry: dict[str, object] = {
            "type": condition.type,
            "status": condition.status,
            "reason": condition.reason or condition.type,
            "message": condition.message,
            "lastTransitionTime": changed_at,
        }
        if condition.observed_generation:
            entry["observedGeneration"] = condition.observed_generation
        entries.append(entry)
    return entries


def with_condition(existing: tuple[Condition, ...], new: Condition, now: datetime) -> tuple[Condition, ...]:
    """Return the ``existing`` conditions with ``new`` at the end. An old condition of the same type is dropped.

    If the status is unchanged, the old transition time is kept. Otherwise it is that of ``new``, or else ``now``.
    """
    old = next((condition for condition in existing if condition.type == new.type), None)
    changed_at = new.last_transition
    if old is not None and old.status == new.status:
        changed_at = old.last_transition
    other_conditions = [condition for condition in existing if condition.type != new.type]
    return (*other_conditions, msgspec.structs.replace(new, last_transition=changed_at or now))


def encode_requirements(items: tuple[Requirement, ...]) -> list[dict[str, object]]:
    """Format requirements as ``spec.requirements`` for the API server."""
    entries: list[dict[str, object]] = []
    for requirement in items:
        entry: dict[str, object] = {"key": requirement.key, "operator": requirement.operator}
        if requirement.values:
            entry["values"] = list(requirement.values)
        if requirement.min_values is not None:
            entry["minValues"] = requirement.min_values
        entries.append(entry)
    return entries
