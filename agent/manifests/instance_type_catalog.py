"""InstanceTypeCatalog: instance types and prices from a file, which ``joinery plan --catalog`` uses instead of AWS."""

from typing import Annotated, Any, Final, Literal

import msgspec
from pydantic import AllowInfNan, Field, Strict

from agent.core.scheduling.requirements import normalize_label_key
from agent.manifests.kinds.requirements_and_taints import Requirement as WrittenRequirement
from agent.manifests.validation.base_models import CrossFieldRule, SpecModel
from agent.manifests.validation.error_messages import ManifestError, path_text
from agent.manifests.validation.string_formats import Between, Flag, NonEmpty, Quantity, Whole
from agent.manifests.validation.validator import examine
from agent.manifests.yaml_documents import ParsedFile
from agent.model import names
from agent.model.ec2 import InstanceType, Offering
from agent.model.names import InstanceTypeName, Zone
from agent.model.quantity import QuantityError, parse_resources
from agent.model.resources import ZERO, Resources
from agent.model.scheduling_constraints import Requirement

KIND: Final = "InstanceTypeCatalog"
_NANO: Final = 1_000_000_000
_MAX_PRICE: Final = 1_000_000
_MAX_PLACES: Final = 1_000_000
Dollars = Annotated[float, Strict(), AllowInfNan(False), Between(0, _MAX_PRICE)]


def _names_one_reservation(offering: Any) -> bool:  # noqa: ANN401  a WrittenOffering, defined below
    """Return whether the offering's capacity reservation is valid, or absent.

    An offering with a reservation must name exactly one ID and have the capacity type ``reserved``.
    """
    named = [r for r in offering.requirements if r.key == names.RESERVATION]
    if not named:
        return True
    one = len(named) == 1 and named[0].operator == "In" and len(named[0].values) == 1
    return one and offering.capacity_type == "reserved"


class WrittenOffering(SpecModel):
    """One way to buy a type."""

    zone: NonEmpty
    """Availability zone."""
    capacity_type: Literal["on-demand", "spot", "reserved"]
    """on-demand, spot or reserved."""
    price: Dollars
    """US dollars per hour."""
    available: Flag = True
    """Whether it can be bought now."""
    requirements: tuple[WrittenRequirement, ...] = ()
    """Labels that only this offering has; of a reserved one karpenter.k8s.aws/capacity-reservation-id."""
    reservation_capacity: Annotated[Whole, Between(0, _MAX_PLACES)] | None = None
    """Instances that the capacity reservation still has room for; as many as are asked for when it is not given."""

    RULES = (
        CrossFieldRule(
            "an offering in a capacity reservation must have the capacity type reserved and one reservation ID "
            f"({names.RESERVATION})",
            holds=_names_one_reservation,
            reads=("capacityType", "requirements"),
            at="requirements",
        ),
        CrossFieldRule(
            f"reservationCapacity needs a requirement that names the reservation ({names.RESERVATION})",
            holds=lambda o: o.reservation_capacity is None or any(r.key == names.RESERVATION for r in o.requirements),
            reads=("requirements", "reservationCapacity"),
            at="reservationCapacity",
        ),
    )


class WrittenType(SpecModel):
    """One instance type."""

    name: NonEmpty
    """Its name, the value of node.kubernetes.io/instance-type."""
    capacity: dict[str, Quantity]
    """What a node of it has, by resource."""
    overhead: dict[str, Quantity] = Field(default_factory=dict)
    """What of it pods cannot have."""
    requirements: tuple[WrittenRequirement, ...] = ()
    """The labels that its nodes can have."""
    offerings: tuple[WrittenOffering, ...] = ()
    """Zones, capacity types and prices."""


class CatalogManifest(SpecModel):
    """Instance types with their prices."""

    api_version: Literal["joinery.sh/v1alpha1"]
    """joinery.sh/v1alpha1."""
    kind: Literal["InstanceTypeCatalog"]
    """InstanceTypeCatalog."""
    metadata: dict[str, Any] = Field(default_factory=dict)
    """Ignored."""
    instance_types: tuple[WrittenType, ...]
    """The types; no name twice."""

    RULES = (
        CrossFieldRule(
            "names must be unique",
            holds=lambda c: len({t.name for t in c.instance_types}) == len(c.instance_types),
            reads=("instanceTypes",),
            at="instanceTypes",
        ),
    )


class ParsedCatalog(msgspec.Struct, frozen=True):
    """A parsed catalogue: its instance types, sorted by name, and its faults."""

    types: tuple[InstanceType, ...] = ()
    faults: tuple[ManifestError, ...] = ()


def parse_catalog(file: ParsedFile, source: str) -> ParsedCatalog:
    """Return the instance types in a catalogue file, together with all its faults."""
    if file.faults:
        return ParsedCatalog(faults=file.faults)
    if len(file.documents) != 1:
        text = f"must contain exactly one {KIND}, not {len(file.documents)} objects"
        return ParsedCatalog(faults=(ManifestError(source, KIND, "", "", text),))
    examined = examine(CatalogManifest, file.documents[0].obj)
    faults = [ManifestError(source, KIND, "", path_text(place), text) for place, text in examined.faults]
    types = []
    for number, kind in enumerate(examined.value.instance_types if examined.value is not None else ()):
        try:
            types.append(_instance_type(kind))
        except QuantityError as error:
            faults.append(ManifestError(source, KIND, "", f"instanceTypes[{number}]", str(error)))
    return ParsedCatalog(tuple(sorted(types, key=lambda t: t.name)), tuple(faults))


def _instance_type(kind: WrittenType) -> InstanceType:
    """Convert a catalogue entry to the model's type. Raises ``QuantityError`` if an amount is too large."""
    return InstanceType(
        name=InstanceTypeName(kind.name),
        capacity=_resources(kind.capacity),
        overhead=_resources(kind.overhead),
        requirements=_requirements(kind.requirements),
        offerings=tuple(map(_offering, kind.offerings)),
    )


def _offering(written: WrittenOffering) -> Offering:
    return Offering(
        zone=Zone(written.zone),
        capacity_type=written.capacity_type,
        price_nano_usd=round(written.price * _NANO),
        available=written.available,
        requirements=_requirements(written.requirements),
        reservation_capacity=written.reservation_capacity,
    )


def _resources(amounts: dict[str, str]) -> Resources:
    return parse_resources(amounts) if amounts else ZERO


def _requirements(written: tuple[WrittenRequirement, ...]) -> tuple[Requirement, ...]:
    return tuple(Requirement(normalize_label_key(r.key), r.operator, r.values) for r in written)
