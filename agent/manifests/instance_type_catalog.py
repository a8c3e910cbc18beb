"""Reads instance types and prices from a file, so that ``joinery plan --catalog`` can plan without AWS.

The file has one object of the kind InstanceTypeCatalog:

    apiVersion: joinery.sh/v1alpha1
    kind: InstanceTypeCatalog
    instanceTypes:
    - name: m7i.large
      capacity: {cpu: 2, memory: 8Gi, pods: 110}
      offerings:
      - {zone: us-east-1a, capacityType: on-demand, price: 0.1008}

``parse_catalog`` validates it against the models below, and converts it to ``InstanceType`` values.
"""

from typing import Annotated, Any, Final, Literal

import msgspec
from pydantic import AllowInfNan, Field, Strict

from agent.core.scheduling.requirements import normalize_label_key
from agent.manifests.kinds.requirements_and_taints import Requirement as ManifestRequirement
from agent.manifests.validation.base_models import CrossFieldRule, SpecModel
from agent.manifests.validation.error_messages import ManifestError, format_field_path
from agent.manifests.validation.string_formats import Between, Boolean, Integer, NonEmpty, Quantity
from agent.manifests.validation.validator import validate_object
from agent.manifests.yaml_documents import ParsedFile
from agent.model import names
from agent.model.ec2 import InstanceType, Offering
from agent.model.names import InstanceTypeName, Zone
from agent.model.quantity import QuantityError, parse_resources
from agent.model.resources import ZERO, Resources
from agent.model.scheduling_constraints import Requirement

KIND: Final = "InstanceTypeCatalog"
_NANO_USD_PER_USD: Final = 1_000_000_000
_MAX_USD_PER_HOUR: Final = 1_000_000
_MAX_RESERVATION_CAPACITY: Final = 1_000_000
Dollars = Annotated[float, Strict(), AllowInfNan(False), Between(0, _MAX_USD_PER_HOUR)]


def _reservation_requirements(offering: CatalogOffering) -> list[ManifestRequirement]:
    """Return the offering's requirements on the label that has the ID of a capacity reservation."""
    return [requirement for requirement in offering.requirements if requirement.key == names.RESERVATION]


def _is_reservation_valid(offering: CatalogOffering) -> bool:
    """Return whether the offering names no capacity reservation, or else exactly one and is ``reserved``."""
    requirements = _reservation_requirements(offering)
    if not requirements:
        return True
    if len(requirements) > 1:
        return False
    requirement = requirements[0]
    names_one_id = requirement.operator == "In" and len(requirement.values) == 1
    return names_one_id and offering.capacity_type == "reserved"


def _has_unique_names(catalog: CatalogManifest) -> bool:
    distinct_names = {instance_type.name for instance_type in catalog.instance_types}
    return len(distinct_names) == len(catalog.instance_types)


class CatalogOffering(SpecModel):
    """One way to buy a type."""

    zone: NonEmpty
    """Availability zone."""
    capacity_type: Literal["on-demand", "spot", "reserved"]
    """on-demand, spot or reserved."""
    price: Dollars
    """US dollars per hour."""
    available: Boolean = True
    """Whether it can be launched now."""
    requirements: tuple[ManifestRequirement, ...] = ()
    """Labels that only this offering has; of a reserved one karpenter.k8s.aws/capacity-reservation-id."""
    reservation_capacity: Annotated[Integer, Between(0, _MAX_RESERVATION_CAPACITY)] | None = None
    """Instances that the capacity reservation still has room for; as many as are asked for when it is not given."""

    RULES = (
        CrossFieldRule(
            "an offering in a capacity reservation must have the capacity type reserved and one reservation ID "
            f"({names.RESERVATION})",
            is_valid=_is_reservation_valid,
            reads=("capacityType", "requirements"),
            at="requirements",
        ),
        CrossFieldRule(
            f"reservationCapacity needs a requirement that names the reservation ({names.RESERVATION})",
            is_valid=lambda offering: (
                offering.reservation_capacity is None or bool(_reservation_requirements(offering))
            ),
            reads=("requirements", "reservationCapacity"),
            at="reservationCapacity",
        ),
    )


class CatalogInstanceType(SpecModel):
    """One instance type."""

    name: NonEmpty
    """Its name, the value of node.kubernetes.io/instance-type."""
    capacity: dict[str, Quantity]
    """What a node of it has, by resource."""
    overhead: dict[str, Quantity] = Field(default_factory=dict)
    """What of it pods cannot have."""
    requirements: tuple[ManifestRequirement, ...] = ()
    """The labels that its nodes can have."""
    offerings: tuple[CatalogOffering, ...] = ()
    """Zones, capacity types and prices."""


class CatalogManifest(SpecModel):
    """Instance types with their prices."""

    api_version: Literal["joinery.sh/v1alpha1"]
    """joinery.sh/v1alpha1."""
    kind: Literal["InstanceTypeCatalog"]
    """InstanceTypeCatalog."""
    metadata: dict[str, Any] = Field(default_factory=dict)
    """Ignored."""
    instance_types: tuple[CatalogInstanceType, ...]
    """The types; no name twice."""

    RULES = (
        CrossFieldRule(
            "names must be unique",
            is_valid=_has_unique_names,
            reads=("instanceTypes",),
            at="instanceTypes",
        ),
    )


class ParsedCatalog(msgspec.Struct, frozen=True):
    """The result of reading a catalog file."""

    types: tuple[InstanceType, ...] = ()
    """Sorted by name. If there are ``errors``, this has only what could still be read."""
    errors: tuple[ManifestError, ...] = ()


def parse_catalog(file: ParsedFile, source: str) -> ParsedCatalog:
    """Return the instance types in a catalog file, with all validation errors. ``source`` names the file in those."""
    if file.errors:
        return ParsedCatalog(errors=file.errors)
    if len(file.documents) != 1:
        message = f"must contain exactly one {KIND}, not {len(file.documents)} objects"
        return ParsedCatalog(errors=(_catalog_error(source, "", message),))

    result = validate_object(CatalogManifest, file.documents[0].obj)
    errors = [_catalog_error(source, format_field_path(path), message) for path, message in result.errors]
    entries = result.value.instance_types if result.value is not None else ()

    instance_types = []
    for index, entry in enumerate(entries):
        try:
            instance_types.append(_to_instance_type(entry))
        except QuantityError as error:
            errors.append(_catalog_error(source, f"instanceTypes[{index}]", str(error)))
    instance_types.sort(key=lambda instance_type: instance_type.name)
    return ParsedCatalog(tuple(instance_types), tuple(errors))


def _catalog_error(source: str, path: str, message: str) -> ManifestError:
    return ManifestError(source=source, kind=KIND, name="", path=path, message=message)


def _to_instance_type(entry: CatalogInstanceType) -> InstanceType:
    """Convert an entry of the catalog. Raises ``QuantityError`` if an amount is not a quantity."""
    return InstanceType(
        name=InstanceTypeName(entry.name),
        capacity=_to_resources(entry.capacity),
        overhead=_to_resources(entry.overhead),
        requirements=_to_requirements(entry.requirements),
        offerings=tuple(map(_to_offering, entry.offerings)),
    )


def _to_offering(offering: CatalogOffering) -> Offering:
    return Offering(
        zone=Zone(offering.zone),
        capacity_type=offering.capacity_type,
        price_nano_usd=round(offering.price * _NANO_USD_PER_USD),
        available=offering.available,
        requirements=_to_requirements(offering.requirements),
        reservation_capacity=offering.reservation_capacity,
    )


def _to_resources(amounts: dict[str, str]) -> Resources:
    return parse_resources(amounts) if amounts else ZERO


def _to_requirements(requirements: tuple[ManifestRequirement, ...]) -> tuple[Requirement, ...]:
    return tuple(
        Requirement(normalize_label_key(requirement.key), requirement.operator, requirement.values)
        for requirement in requirements
    )
