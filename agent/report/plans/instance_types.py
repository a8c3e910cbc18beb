"""Lists instance types for `joinery types`, with their allocatable resources, prices and zones.

Users want to know why a NodePool never launches some type. So ``list_instance_types`` keeps the types that a pool or
its EC2NodeClass rules out, and gives each the first reason that applies. The list can be formatted as a table
(``text``), as JSON (``document``), or as a file for `joinery plan --catalog` (``catalog``).

These reasons repeat the rules by which ``core.provisioning`` filters instance types. A new rule there needs a reason
in ``_why_not_launchable``, or the list shows types that are never launched.

An *offering* is an instance type in one zone with one capacity type, as in Karpenter.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Final, Literal

import msgspec

from agent.core.provisioning.bin_packing.pool_offerings import OFFERING_LABELS
from agent.core.provisioning.node_templates import MIN_NODE_MEMORY_MIB, is_too_small
from agent.core.scheduling.offerings import is_offering_allowed
from agent.core.scheduling.requirements import Requirements, normalize_label_key, type_labels
from agent.model import names
from agent.model.ec2 import InstanceType, NodeClass, Offering
from agent.model.kubernetes import NodePool
from agent.model.quantity import format_resources, format_rounded
from agent.model.resources import CPU, MEMORY, PODS
from agent.model.scheduling_constraints import Requirement
from agent.report.formatting.columns import align_columns
from agent.report.formatting.json_output import API_VERSION, Json, nano_usd_to_dollars

_NO_PRICE: Final = 1 << 62
"""The sort key for a missing price, which puts it after all real prices."""
Order = Literal["name", "cpu", "memory", "pods", "on-demand", "spot"]


class ListedType(msgspec.Struct, frozen=True):
    """An instance type in the list."""

    type: InstanceType
    why_excluded: str = ""
    """Why the type cannot be launched. Empty if it can be."""

    def price(self, capacity_type: str) -> int | None:
        """Return the cheapest zone's price in nano-dollars per hour, or None if this capacity type is not offered."""
        prices = (
            offering.price_nano_usd for offering in self.type.offerings if offering.capacity_type == capacity_type
        )
        return min(prices, default=None)


# Which types can be launched


def list_instance_types(
    types: Sequence[InstanceType],
    pool: NodePool | None = None,
    node_class: NodeClass | None = None,
    unable: Collection[str] = (),
) -> tuple[ListedType, ...]:
    """Return all the instance types, and mark those that cannot be launched with a reason.

    If a pool is given, the launchable types keep only the offerings that the pool can use.

    Args:
        types: The node class's instance types, not yet filtered by its images and subnets.
        pool: The pool whose requirements and limits are checked.
        node_class: The class whose images and subnets are checked.
        unable: Names of the types that lack a feature the class requires.
    """
    type_label_keys: set[str] = set()
    for instance_type in types:
        type_label_keys.update(normalize_label_key(requirement.key) for requirement in instance_type.requirements)

    entries = []
    for instance_type in types:
        reason = _why_not_launchable(instance_type, type_label_keys, pool, node_class)
        if node_class is not None and instance_type.name in unable:  # this overrides any other reason
            reason = (
                f"it lacks a feature that EC2NodeClass {node_class.name} requires (connectionTracking or cpuOptions)"
            )

        if not reason and pool is not None:
            offerings = _allowed_offerings(_requirements_by_key(pool), _reachable_offerings(instance_type, node_class))
            entries.append(ListedType(msgspec.structs.replace(instance_type, offerings=offerings)))
        else:
            entries.append(ListedType(instance_type, reason))
    return tuple(entries)


def _why_not_launchable(
    instance_type: InstanceType, type_label_keys: Collection[str], pool: NodePool | None, node_class: NodeClass | None
) -> str:
    """Return the first reason why the instance type cannot be launched, or "" if it can be.

    ``type_label_keys`` has every label key that any instance type has.
    """
    if instance_type.allocatable.has_negative_amount:
        return "the kubelet's reserved resources would exceed this instance type's capacity"

    offerings = _reachable_offerings(instance_type, node_class)
    if node_class is not None:
        type_architecture = type_labels(instance_type.requirements).get(names.ARCH)
        image_architectures = sorted({image.architecture for image in node_class.images})
        has_image = any(type_architecture.allows(architecture) for architecture in image_architectures)
        if image_architectures and not has_image:
            return f"EC2NodeClass {node_class.name} has images for {', '.join(image_architectures)} only"
        if not offerings and _reachable_offerings(instance_type, node_class=None):
            return f"EC2NodeClass {node_class.name} has no subnet in a zone that offers it"
    if not offerings:
        return "it has no price in any zone"

    if pool is None:
        return ""
    return _why_pool_excludes(pool, instance_type, offerings, type_label_keys)


def _why_pool_excludes(
    pool: NodePool, instance_type: InstanceType, offerings: Sequence[Offering], type_label_keys: Collection[str]
) -> str:
    """Return why the pool rules out the instance type, or "" if the type is allowed."""
    labels = type_labels(instance_type.requirements)
    requirements_by_key = _requirements_by_key(pool)
    for key, requirements in requirements_by_key.items():
        allowed_values = Requirements.of(requirements).get(key)
        # The labels of offerings, such as the zone, are checked below. Labels that no type has are set by the pool.
        if key in OFFERING_LABELS or key not in type_label_keys:
            continue
        may_be_absent = allowed_values.absent
        if key not in labels.by_key and not may_be_absent:
            return f"the NodePool requires {_requirements_text(requirements)}, but this type has no such label"
        if not labels.get(key).intersects(allowed_values):
            actual_values = ", ".join(sorted(labels.get(key).listed_values()))
            return f"the NodePool requires {_requirements_text(requirements)}, but this type has {actual_values}"

    if not _allowed_offerings(requirements_by_key, offerings):
        required = _requirements_text(_offering_requirements(requirements_by_key))
        return f"it has no offering that meets the NodePool's requirements: {required}"
    for resource, limit in pool.limits.items():
        if instance_type.capacity.amount(resource) > limit:
            return f"one such node would exceed the NodePool's spec.limits.{resource}"
    if is_too_small(pool, instance_type):
        min_gib = MIN_NODE_MEMORY_MIB // 1024
        return f"it has less than {min_gib} GiB of memory, and NodePool {pool.name} does not explicitly allow that"
    return ""


def _reachable_offerings(instance_type: InstanceType, node_class: NodeClass | None) -> tuple[Offering, ...]:
    """Return the type's available offerings in the zones where the node class has a subnet.

    Without a node class, or if the class has no subnets, all zones count.
    """
    zones = {subnet.zone for subnet in node_class.subnets} if node_class is not None else ()
    available = (offering for offering in instance_type.offerings if offering.available)
    return tuple(offering for offering in available if not zones or offering.zone in zones)


def _requirements_by_key(pool: NodePool) -> Mapping[str, Sequence[Requirement]]:
    """Return the pool's requirements, grouped by label key. Each pool label counts as an ``In`` requirement."""
    label_requirements = [Requirement(key, "In", (value,)) for key, value in pool.labels.items()]
    requirements_by_key: dict[str, list[Requirement]] = defaultdict(list)
    for requirement in (*pool.requirements, *label_requirements):
        requirements_by_key[normalize_label_key(requirement.key)].append(requirement)
    return requirements_by_key


def _offering_requirements(requirements_by_key: Mapping[str, Sequence[Requirement]]) -> list[Requirement]:
    """Return the requirements that apply to offerings, such as those on the zone and the capacity type."""
    requirements: list[Requirement] = []
    for key in OFFERING_LABELS:
        requirements += requirements_by_key.get(key, ())
    return requirements


def _allowed_offerings(
    requirements_by_key: Mapping[str, Sequence[Requirement]], offerings: Iterable[Offering]
) -> tuple[Offering, ...]:
    requirements = Requirements.of(_offering_requirements(requirements_by_key))
    return tuple(offering for offering in offerings if is_offering_allowed(requirements, offering))


def _requirements_text(requirements: Iterable[Requirement]) -> str:
    """Format requirements for a message: ``karpenter.sh/capacity-type In spot, on-demand``."""
    phrases = []
    for requirement in requirements:
        phrases.append(f"{requirement.key} {requirement.operator} {', '.join(requirement.values)}".rstrip())
    return " and ".join(phrases)


# The table


def sort_types(types: Iterable[ListedType], by: Order) -> list[ListedType]:
    """Return the types sorted by one column, then by name."""
    keys: dict[Order, Callable[[ListedType], int]] = {
        "name": lambda _: 0,
        "cpu": lambda entry: entry.type.allocatable.cpu_milli,
        "memory": lambda entry: entry.type.allocatable.memory_bytes,
        "pods": lambda entry: entry.type.allocatable.pods,
        "on-demand": lambda entry: entry.price("on-demand") or _NO_PRICE,
        "spot": lambda entry: entry.price("spot") or _NO_PRICE,
    }
    return sorted(types, key=lambda entry: (keys[by](entry), entry.type.name))


def text(types: Sequence[ListedType], *, wide: bool = False) -> str:
    """Return a table of instance types, with allocatable resources and the hourly price in the cheapest zone."""
    headings = ["NAME", "ARCH", "CPU", "MEMORY", "PODS", "ON-DEMAND", "SPOT", "ZONES"]
    if wide:
        headings += ["DEVICES", "LOCAL-DISK", "NETWORK"]
    headings.append("EXCLUDED BECAUSE" if any(entry.why_excluded for entry in types) else "")

    rows = [headings]
    for entry in types:
        wide_cells = _wide_cells(entry.type) if wide else []
        rows.append([*_cells(entry), *wide_cells, entry.why_excluded])
    return "".join(f"{line}\n" for line in align_columns(rows))


def _cells(entry: ListedType) -> list[str]:
    """Return a type's table cells: name, architecture, CPU, memory, pods, on-demand and spot price, zones."""
    instance_type = entry.type
    architectures = sorted(type_labels(instance_type.requirements).get(names.ARCH).listed_values())
    amounts = [format_rounded(resource, instance_type.allocatable.amount(resource)) for resource in (CPU, MEMORY, PODS)]
    prices = [_price_cell(entry.price(capacity_type)) for capacity_type in ("on-demand", "spot")]
    zones = sorted({offering.zone for offering in instance_type.offerings})
    return [instance_type.name, ",".join(architectures), *amounts, *prices, ",".join(zones)]


def _wide_cells(instance_type: InstanceType) -> list[str]:
    """Return the extra cells of the wide table: devices, local disk and network bandwidth."""
    labels = type_labels(instance_type.requirements)
    devices = ",".join(f"{name}={count}" for name, count in instance_type.capacity.extended)
    disk = labels.get("karpenter.k8s.aws/instance-local-nvme").only_value
    network = labels.get("karpenter.k8s.aws/instance-network-bandwidth").only_value
    return [devices or "-", f"{disk}GB" if disk else "-", f"{network}Mbit/s" if network else "-"]


def _price_cell(nano_usd: int | None) -> str:
    return "-" if nano_usd is None else f"{nano_usd_to_dollars(nano_usd):.4f}"


# JSON


def document(types: Iterable[ListedType], currency: str) -> Json:
    """Return the list as JSON: each type's catalog entry, its allocatable resources, and why it is ruled out."""
    items = [
        {
            **_type_json(entry.type),
            "allocatable": format_resources(entry.type.allocatable),
            "out": entry.why_excluded or None,
        }
        for entry in types
    ]
    return {"apiVersion": API_VERSION, "kind": "InstanceTypeList", "currency": currency, "items": items}


def catalog(types: Iterable[InstanceType]) -> bytes:
    """Return the types as an InstanceTypeCatalog file for `joinery plan --catalog`.

    The format is JSON, which is also valid YAML, with one line per type.
    """
    lines = ",\n".join(msgspec.json.encode(_type_json(instance_type)).decode() for instance_type in types)
    head = f'{{"apiVersion": "{API_VERSION}", "kind": "InstanceTypeCatalog", "instanceTypes": ['
    return f"{head}\n{lines}\n]}}\n".encode()


def _type_json(instance_type: InstanceType) -> Json:
    return {
        "name": instance_type.name,
        "capacity": format_resources(instance_type.capacity),
        "overhead": format_resources(instance_type.overhead),
        "requirements": [_requirement_json(requirement) for requirement in instance_type.requirements],
        "offerings": [_offering_json(offering) for offering in instance_type.offerings],
    }


def _requirement_json(requirement: Requirement) -> Json:
    return {"key": requirement.key, "operator": requirement.operator, "values": requirement.values}


def _offering_json(offering: Offering) -> Json:
    body: Json = {
        "zone": offering.zone,
        "capacityType": offering.capacity_type,
        "price": nano_usd_to_dollars(offering.price_nano_usd),
        "available": offering.available,
    }
    if offering.requirements:
        body["requirements"] = [_requirement_json(requirement) for requirement in offering.requirements]
    if offering.reservation_capacity is not None:
        body["reservationCapacity"] = offering.reservation_capacity
    return body
