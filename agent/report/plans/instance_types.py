"""Lists instance types with their allocatable resources, prices and zones, and why some cannot be launched."""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Final, Literal

import msgspec

from agent.core.provisioning.bin_packing.offering_index import OF_OFFERINGS
from agent.core.provisioning.node_templates import LEAST_MEMORY_MIB, too_small
from agent.core.scheduling.offerings import is_allowed
from agent.core.scheduling.requirements import Requirements, normalized, type_labels
from agent.model import names
from agent.model.ec2 import InstanceType, NodeClass, Offering
from agent.model.kubernetes import NodePool
from agent.model.quantity import format_resources, format_rounded
from agent.model.resources import CPU, MEMORY, PODS
from agent.model.scheduling_constraints import Requirement
from agent.report.formatting.columns import aligned
from agent.report.formatting.json_output import API_VERSION, Json, dollars

_NO_PRICE: Final = 1 << 62
"""The sort key for a missing price, which puts it after all real prices."""
Order = Literal["name", "cpu", "memory", "pods", "on-demand", "spot"]


class ListedType(msgspec.Struct, frozen=True):
    """An instance type in the list. The field ``out`` says why the type cannot be launched; it is empty otherwise."""

    type: InstanceType
    out: str = ""

    def price(self, capacity_type: str) -> int | None:
        """Return the cheapest zone's price in nano-dollars per hour, or None if this capacity type is not offered."""
        return min((o.price_nano_usd for o in self.type.offerings if o.capacity_type == capacity_type), default=None)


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
    mentioned = frozenset(normalized(r.key) for kind in types for r in kind.requirements)
    entries = []
    for kind in types:
        out = _why_not_launchable(kind, mentioned, pool, node_class)
        if node_class is not None and kind.name in unable:
            out = f"it cannot do what EC2NodeClass {node_class.name} asks for (connectionTracking or cpuOptions)"
        if not out and pool is not None:
            usable = _allowed_offerings(_requirements_by_key(pool), _reachable_offerings(kind, node_class))
            entries.append(ListedType(msgspec.structs.replace(kind, offerings=usable)))
        else:
            entries.append(ListedType(kind, out))
    return tuple(entries)


def _why_not_launchable(
    kind: InstanceType, mentioned: Collection[str], pool: NodePool | None, node_class: NodeClass | None
) -> str:
    """Return the first reason why the instance type cannot be launched, or "" if it can be.

    ``mentioned`` holds every label key that any instance type has.
    """
    if kind.allocatable.overdrawn:
        return "the kubelet would reserve more than it has"
    offerings = _reachable_offerings(kind, node_class)
    if node_class is not None:
        offered = type_labels(kind.requirements).get(names.ARCH)
        architectures = sorted({image.architecture for image in node_class.images})
        if architectures and not any(offered.allows(a) for a in architectures):
            return f"EC2NodeClass {node_class.name} has images for {', '.join(architectures)} only"
        if not offerings and _reachable_offerings(kind, None):
            return f"EC2NodeClass {node_class.name} has no subnet in a zone that offers it"
    if not offerings:
        return "it has no price in any zone"
    return _why_pool_refuses(pool, kind, offerings, mentioned) if pool is not None else ""


def _why_pool_refuses(
    pool: NodePool, kind: InstanceType, offerings: Sequence[Offering], mentioned: Collection[str]
) -> str:
    """Return why the pool rules out the instance type, or "" if the type is allowed.

    Checks labels, offerings, limits and minimum size, in that order. ``mentioned`` holds every label key that any
    instance type has. Requirements on other keys are skipped, because the pool sets those labels itself.
    """
    described, wanted = type_labels(kind.requirements), _requirements_by_key(pool)
    for key, entries in wanted.items():
        values = Requirements.of(entries).get(key)
        if key in OF_OFFERINGS or key not in mentioned:  # the pool itself sets labels that no type has
            continue
        if key not in described.by_key and not values.absent:
            return f"the pool requires {_requirements_text(entries)}, but it has no such label"
        if not described.get(key).intersects(values):
            has = ", ".join(sorted(described.get(key).distinct()))
            return f"the pool requires {_requirements_text(entries)}, but it is {has}"
    if not _allowed_offerings(wanted, offerings):
        required = _requirements_text(e for k in OF_OFFERINGS for e in wanted.get(k, ()))
        return f"it is not offered as the pool requires: {required}"
    for name, limit in pool.limits.items():
        if kind.capacity.amount(name) > limit:
            return f"one node of it would exceed spec.limits.{name} of the pool"
    if too_small(pool, kind):
        return f"it has less than {LEAST_MEMORY_MIB >> 10} GiB, and NodePool {pool.name} does not ask for such a size"
    return ""


def _reachable_offerings(kind: InstanceType, node_class: NodeClass | None) -> tuple[Offering, ...]:
    """Return the type's available offerings in the zones where the node class has a subnet.

    Without a node class, or if the class has no subnets, all zones count.
    """
    zones = {subnet.zone for subnet in node_class.subnets} if node_class is not None else ()
    return tuple(o for o in kind.offerings if o.available and (not zones or o.zone in zones))


def _requirements_by_key(pool: NodePool) -> Mapping[str, Sequence[Requirement]]:
    """Return the pool's requirements, grouped by label key. Each pool label counts as an ``In`` requirement."""
    wanted = defaultdict[str, list[Requirement]](list)
    for entry in (*pool.requirements, *(Requirement(key, "In", (value,)) for key, value in pool.labels.items())):
        wanted[normalized(entry.key)].append(entry)
    return wanted


def _allowed_offerings(
    wanted: Mapping[str, Sequence[Requirement]], offerings: Iterable[Offering]
) -> tuple[Offering, ...]:
    """Return the offerings whose zone and capacity type meet the ``wanted`` requirements."""
    requirements = Requirements.of(entry for key in OF_OFFERINGS for entry in wanted.get(key, ()))
    return tuple(offering for offering in offerings if is_allowed(requirements, offering))


def _requirements_text(entries: Iterable[Requirement]) -> str:
    """Format requirements for people: ``karpenter.sh/capacity-type In spot, on-demand``."""
    return " and ".join(f"{e.key} {e.operator} {', '.join(e.values)}".rstrip() for e in entries)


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
    head = ["NAME", "ARCH", "CPU", "MEMORY", "PODS", "ON-DEMAND", "SPOT", "ZONES"]
    head += ["DEVICES", "LOCAL-DISK", "NETWORK"] if wide else []
    head.append("OUT BECAUSE" if any(listed.out for listed in types) else "")
    rows = [[*_row(listed), *(_wide_cells(listed.type) if wide else ()), listed.out] for listed in types]
    return "".join(f"{line}\n" for line in aligned([head, *rows]))


def _row(entry: ListedType) -> list[str]:
    """Return a type's table cells: name, architecture, CPU, memory, pods, on-demand and spot price, zones."""
    free, labels = entry.type.allocatable, type_labels(entry.type.requirements)
    amounts = [format_rounded(name, free.amount(name)) for name in (CPU, MEMORY, PODS)]
    prices = [_money(entry.price(capacity_type)) for capacity_type in ("on-demand", "spot")]
    zones = sorted({offering.zone for offering in entry.type.offerings})
    return [
        entry.type.name,
        ",".join(sorted(labels.get(names.ARCH).distinct())),
        *amounts,
        *prices,
        ",".join(zones),
    ]


def _wide_cells(kind: InstanceType) -> list[str]:
    """Return the extra cells of the wide table: devices, local disk and network bandwidth."""
    labels = type_labels(kind.requirements)
    devices = ",".join(f"{name}={count}" for name, count in kind.capacity.extended)
    disk, network = (labels.get(f"karpenter.k8s.aws/instance-{name}").single for name in _MEASURED)
    return [devices or "-", f"{disk}GB" if disk else "-", f"{network}Mbit/s" if network else "-"]


_MEASURED: Final = ("local-nvme", "network-bandwidth")


def _money(nano: int | None) -> str:
    return "-" if nano is None else f"{dollars(nano):.4f}"


def document(types: Iterable[ListedType], currency: str) -> Json:
    """Return the list as JSON: each type's catalogue entry, its allocatable resources, and why it is ruled out."""
    items = [
        {
            **_type_json(entry.type),
            "allocatable": format_resources(entry.type.allocatable),
            "out": entry.out or None,
        }
        for entry in types
    ]
    return {"apiVersion": API_VERSION, "kind": "InstanceTypeList", "currency": currency, "items": items}


def catalog(types: Iterable[InstanceType]) -> bytes:
    """Return the types as an InstanceTypeCatalog file for `joinery plan --catalog`.

    The format is JSON, which is also valid YAML, with one line per type.
    """
    lines = ",\n".join(msgspec.json.encode(_type_json(kind)).decode() for kind in types)
    head = f'{{"apiVersion": "{API_VERSION}", "kind": "InstanceTypeCatalog", "instanceTypes": ['
    return f"{head}\n{lines}\n]}}\n".encode()


def _type_json(kind: InstanceType) -> Json:
    return {
        "name": kind.name,
        "capacity": format_resources(kind.capacity),
        "overhead": format_resources(kind.overhead),
        "requirements": [_requirement_json(r) for r in kind.requirements],
        "offerings": [_offering_json(o) for o in kind.offerings],
    }


def _requirement_json(requirement: Requirement) -> Json:
    return {"key": requirement.key, "operator": requirement.operator, "values": requirement.values}


def _offering_json(offering: Offering) -> Json:
    written: Json = {
        "zone": offering.zone,
        "capacityType": offering.capacity_type,
        "price": dollars(offering.price_nano_usd),
        "available": offering.available,
    }
    if offering.requirements:
        written["requirements"] = [_requirement_json(r) for r in offering.requirements]
    if offering.reservation_capacity is not None:
        written["reservationCapacity"] = offering.reservation_capacity
    return written
