"""Converts a group's choice of instance types into the requirements of a NodePool.

Attributes (InstanceRequirements) are described at
docs.aws.amazon.com/autoscaling/ec2/APIReference/API_InstanceRequirements.html.
"""

import fnmatch
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from agent.aws.bundled_instance_types import INSTANCE_LABEL_PREFIX, load_bundled_catalog
from agent.model import names

_PREVIOUS: Final = (
    *("a1", "c1", "c3", "c4", "cc2", "cr1", "d2", "g2", "hs1", "i2", "m1", "m2", "m3", "m4", "r3", "r4", "t1"),
)
"""Families that AWS calls previous generations. There is no label for that."""
_RANGES: Final = {
    "VCpuCount": ("cpu", 1),
    "MemoryMiB": ("memory", 1),
    "TotalLocalStorageGB": ("local-nvme", 1),
    "BaselineEbsBandwidthMbps": ("ebs-bandwidth", 1),
    "NetworkBandwidthGbps": ("network-bandwidth", 1000),
    "AcceleratorTotalMemoryMiB": ("gpu-memory", 1),
}
"""Maps each attribute with a Min and Max to its label, and to the factor that converts it to the label's unit."""
_LEAST_MIB: Final = 512
"""No type has less memory. A lower bound up to this excludes nothing, and would look like GiB to `joinery check`."""
_PRESENCE: Final = {"included": None, "required": "Exists", "excluded": "DoesNotExist"}
_MANUFACTURERS: Final = {"amazon-web-services": "aws"}
_HANDLED: Final = frozenset(
    {
        *_RANGES,
        *("CpuManufacturers", "ExcludedInstanceTypes", "AllowedInstanceTypes", "InstanceGenerations", "BareMetal"),
        *("BurstablePerformance", "LocalStorage", "AcceleratorCount", "AcceleratorManufacturers", "AcceleratorNames"),
        *("AcceleratorTypes", "MemoryGiBPerVCpu"),
    }
)
Requirement = dict[str, Any]


def require(key: str, operator: str, *values: object) -> Requirement:
    """Return a requirement in the form that a manifest uses."""
    return {"key": key, "operator": operator} | ({"values": [str(value) for value in values]} if values else {})


def by_attributes(wanted: Mapping[str, Any]) -> tuple[list[Requirement], list[str]]:
    """Convert a group's InstanceRequirements into NodePool requirements.

    Also returns the names of the attributes that could not be converted, because no label matches them.
    """
    requirements = list[Requirement]()
    for name, (label, unit) in _RANGES.items():
        requirements += _range_requirements(wanted.get(name), INSTANCE_LABEL_PREFIX + label, unit)
    if makers := wanted.get("CpuManufacturers"):
        requirements.append(
            require(f"{INSTANCE_LABEL_PREFIX}cpu-manufacturer", "In", *(_MANUFACTURERS.get(m, m) for m in makers))
        )
    requirements += _hardware_requirements(wanted)
    requirements += _accelerator_requirements(wanted)
    excluded = set(wanted.get("ExcludedInstanceTypes") or ())
    if wanted.get("InstanceGenerations") == ["current"]:
        excluded |= {f"{family}.*" for family in _PREVIOUS}
    if excluded:
        requirements += _exclude_types(lambda name: any(fnmatch.fnmatchcase(name, pattern) for pattern in excluded))
    allowed, ratio = wanted.get("AllowedInstanceTypes") or ["*"], wanted.get("MemoryGiBPerVCpu") or {}
    if allowed != ["*"] or ratio:
        least, most = float(ratio.get("Min") or 0), float(ratio.get("Max") or "inf")
        sizes = {str(t.name): t.memory_mib / 1024 / t.vcpus for t in load_bundled_catalog().types}
        requirements += _allow_only_types(
            lambda n: least <= sizes[n] <= most and any(fnmatch.fnmatchcase(n, pattern) for pattern in allowed)
        )
    return requirements, sorted(
        name for name, value in wanted.items() if name not in _HANDLED and value not in (None, [], {})
    )


def _range_requirements(given: Mapping[str, Any] | None, label: str, unit: int) -> Iterable[Requirement]:
    """Yield the Gte and Lte requirements for an attribute's Min and Max, multiplied by ``unit``."""
    least, most = (given or {}).get("Min"), (given or {}).get("Max")
    if least and not (label.endswith("memory") and least <= _LEAST_MIB):
        yield require(label, "Gte", int(least * unit))
    if most is not None:
        yield require(label, "Lte", int(most * unit))


def _hardware_requirements(wanted: Mapping[str, Any]) -> Iterable[Requirement]:
    """Yield the requirements for bare metal, burstable types and local disks.

    By default, bare metal and burstable types are excluded and local disks are allowed.
    """
    if metal := {"excluded": "Exists", "required": "DoesNotExist"}.get(wanted.get("BareMetal") or "excluded"):
        yield require(f"{INSTANCE_LABEL_PREFIX}hypervisor", metal)
    if burst := {"excluded": "NotIn", "required": "In"}.get(wanted.get("BurstablePerformance") or "excluded"):
        yield require(f"{INSTANCE_LABEL_PREFIX}category", burst, "t")
    if disks := _PRESENCE.get(wanted.get("LocalStorage") or "included"):
        yield require(f"{INSTANCE_LABEL_PREFIX}local-nvme", disks)


def _accelerator_requirements(wanted: Mapping[str, Any]) -> Iterable[Requirement]:
    """Yield the requirements for the count, manufacturer and name of GPUs or other accelerators."""
    count = wanted.get("AcceleratorCount") or {}
    if count.get("Max") == 0:
        yield from (require(f"{INSTANCE_LABEL_PREFIX}{kind}-count", "DoesNotExist") for kind in ("gpu", "accelerator"))
        return
    kinds = wanted.get("AcceleratorTypes") or []
    kind = "accelerator" if kinds and "gpu" not in kinds else "gpu"
    about = {"manufacturer": wanted.get("AcceleratorManufacturers"), "name": wanted.get("AcceleratorNames")}
    for label, values in about.items():
        if values:
            yield require(
                f"{INSTANCE_LABEL_PREFIX}{kind}-{label}", "In", *(_MANUFACTURERS.get(value, value) for value in values)
            )
    if count:
        yield from _range_requirements(count, f"{INSTANCE_LABEL_PREFIX}{kind}-count", 1)
    elif kinds:
        yield require(f"{INSTANCE_LABEL_PREFIX}{kind}-count", "Exists")


def _exclude_types(matches: Callable[[str], bool]) -> list[Requirement]:
    """Return requirements that exclude the instance types whose names match.

    They name whole categories and families where possible, so that future types are excluded too.
    """
    types = {str(facts.name): facts.labels for facts in load_bundled_catalog().types}
    requirements, left = [], sorted(filter(matches, types))
    for label in (f"{INSTANCE_LABEL_PREFIX}category", f"{INSTANCE_LABEL_PREFIX}family"):
        kept = {types[name].get(label) for name in types if not matches(name)}
        if whole := sorted({value for name in left if (value := types[name].get(label)) and value not in kept}):
            requirements.append(require(label, "NotIn", *whole))
            left = [name for name in left if types[name].get(label) not in whole]
    return requirements + ([require(names.INSTANCE_TYPE, "NotIn", *left)] if left else [])


def _allow_only_types(matches: Callable[[str], bool]) -> list[Requirement]:
    """Return requirements that allow only the instance types whose names match, as whole families if possible."""
    types = {str(facts.name): facts.labels[f"{INSTANCE_LABEL_PREFIX}family"] for facts in load_bundled_catalog().types}
    matching = sorted(filter(matches, types))
    families = {types[name] for name in matching}
    if all(matches(name) for name, family in types.items() if family in families):
        return [require(f"{INSTANCE_LABEL_PREFIX}family", "In", *sorted(families))]
    return [require(names.INSTANCE_TYPE, "In", *matching)]


def architectures(types: Iterable[str]) -> set[str]:
    """Return the architectures of these instance types. Unknown types are ignored."""
    wanted = set(types)
    return {a for facts in load_bundled_catalog().types if facts.name in wanted for a in facts.architectures}
