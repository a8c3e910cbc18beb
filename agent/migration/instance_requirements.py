"""Converts an Auto Scaling group's attribute-based choice of instance types into the requirements of a NodePool.

A group may describe its instance types by *attributes* (InstanceRequirements), while a NodePool selects them by label.
Most attributes have a matching label. For example, ``VCpuCount: {Min: 4}`` becomes a requirement ``Gte 4`` on
``karpenter.k8s.aws/instance-cpu``. Name patterns, the ratio of memory to vCPUs and the memory of all GPUs together have
none. They are evaluated against the catalog of instance types that ships with Joinery, and become lists of families or
types.

The attributes are described at docs.aws.amazon.com/autoscaling/ec2/APIReference/API_InstanceRequirements.html.
"""

import fnmatch
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from agent.aws.bundled_instance_types import INSTANCE_LABEL_PREFIX, load_bundled_catalog
from agent.model import names

Requirement = dict[str, Any]
"""An entry of a NodePool's ``requirements``, as it appears in a manifest."""

_PREVIOUS_GENERATION_FAMILIES: Final = (
    *("a1", "c1", "c3", "c4", "cc2", "cr1", "d2", "g2", "hs1", "i2", "m1", "m2", "m3", "m4", "r3", "r4", "t1"),
)
"""Families that AWS calls previous generations. There is no label for that."""
_RANGE_ATTRIBUTES: Final = {
    "VCpuCount": ("cpu", 1),
    "MemoryMiB": ("memory", 1),
    "TotalLocalStorageGB": ("local-nvme", 1),
    "BaselineEbsBandwidthMbps": ("ebs-bandwidth", 1),
    "NetworkBandwidthGbps": ("network-bandwidth", 1000),
}
"""Maps each attribute with a Min and Max to its label, and to the factor that converts it to the label's unit."""
_SMALLEST_TYPE_MEMORY_MIB: Final = 512
"""A lower bound up to this excludes no type. It is left out, because `joinery check` may take it for GiB."""
_LABEL_VALUE_BY_MANUFACTURER: Final = {"amazon-web-services": "aws"}
"""The manufacturers that a label spells differently from an attribute."""
_SUPPORTED_ATTRIBUTES: Final = frozenset(
    {
        *_RANGE_ATTRIBUTES,
        *("CpuManufacturers", "ExcludedInstanceTypes", "AllowedInstanceTypes", "InstanceGenerations", "BareMetal"),
        *("BurstablePerformance", "LocalStorage", "AcceleratorCount", "AcceleratorManufacturers", "AcceleratorNames"),
        *("AcceleratorTypes", "AcceleratorTotalMemoryMiB", "MemoryGiBPerVCpu"),
    }
)
"""Must list every attribute that this module reads. The user is told that any other one is not carried over."""


def require(key: str, operator: str, *values: object) -> Requirement:
    """Return a requirement with these values as strings. Without values, as for ``Exists``, it has no such field."""
    requirement: Requirement = {"key": key, "operator": operator}
    if values:
        requirement["values"] = [str(value) for value in values]
    return requirement


def requirements_from_attributes(attributes: Mapping[str, Any]) -> tuple[list[Requirement], list[str]]:
    """Convert a group's InstanceRequirements into NodePool requirements.

    Also returns the sorted names of the attributes that are set but could not be converted.
    """
    requirements: list[Requirement] = []
    for name, (label, factor) in _RANGE_ATTRIBUTES.items():
        requirements += _range_requirements(attributes.get(name), INSTANCE_LABEL_PREFIX + label, factor)
    if manufacturers := attributes.get("CpuManufacturers"):
        requirements.append(require(f"{INSTANCE_LABEL_PREFIX}cpu-manufacturer", "In", *_label_values(manufacturers)))
    requirements += _hardware_requirements(attributes)
    requirements += _accelerator_requirements(attributes)
    requirements += _excluded_type_requirements(attributes)
    requirements += _allowed_type_requirements(attributes)

    unconverted = {name for name, value in attributes.items() if value not in (None, [], {})} - _SUPPORTED_ATTRIBUTES
    if attributes.get("InstanceGenerations") == ["previous"]:
        unconverted.add("InstanceGenerations")
    return requirements, sorted(unconverted)


def architectures_of(type_names: Iterable[str]) -> set[str]:
    """Return the architectures of these instance types. Unknown types are ignored."""
    unique_names = set(type_names)
    architectures: set[str] = set()
    for instance_type in load_bundled_catalog().types:
        if instance_type.name in unique_names:
            architectures.update(instance_type.architectures)
    return architectures


def _label_values(attribute_values: Iterable[str]) -> list[str]:
    return [_LABEL_VALUE_BY_MANUFACTURER.get(value, value) for value in attribute_values]


def _range_requirements(bounds: Mapping[str, Any] | None, label: str, factor: int) -> Iterable[Requirement]:
    """Yield the Gte and Lte requirements for an attribute's Min and Max, multiplied by ``factor``."""
    if not bounds:
        return
    if minimum := bounds.get("Min"):
        excludes_nothing = label.endswith("memory") and minimum <= _SMALLEST_TYPE_MEMORY_MIB
        if not excludes_nothing:
            yield require(label, "Gte", int(minimum * factor))
    maximum = bounds.get("Max")
    if maximum is not None:
        yield require(label, "Lte", int(maximum * factor))


def _hardware_requirements(attributes: Mapping[str, Any]) -> Iterable[Requirement]:
    """Yield the requirements for bare metal, burstable types and local disks.

    Each of these attributes is ``excluded``, ``required``, or ``included``, which needs no requirement. The defaults
    here are those of AWS.
    """
    # A bare-metal type is one without a hypervisor.
    bare_metal = attributes.get("BareMetal") or "excluded"
    if operator := {"excluded": "Exists", "required": "DoesNotExist"}.get(bare_metal):
        yield require(f"{INSTANCE_LABEL_PREFIX}hypervisor", operator)

    burstable = attributes.get("BurstablePerformance") or "excluded"
    if operator := {"excluded": "NotIn", "required": "In"}.get(burstable):
        yield require(f"{INSTANCE_LABEL_PREFIX}category", operator, "t")

    local_storage = attributes.get("LocalStorage") or "included"
    if operator := {"excluded": "DoesNotExist", "required": "Exists"}.get(local_storage):
        yield require(f"{INSTANCE_LABEL_PREFIX}local-nvme", operator)


def _accelerator_requirements(attributes: Mapping[str, Any]) -> Iterable[Requirement]:
    """Yield the requirements for the count, manufacturer and name of GPUs or other accelerators."""
    count_bounds = attributes.get("AcceleratorCount") or {}
    if count_bounds.get("Max") == 0:
        for kind in ("gpu", "accelerator"):
            yield require(f"{INSTANCE_LABEL_PREFIX}{kind}-count", "DoesNotExist")
        return

    # GPUs and other accelerators have separate labels. All requirements must hold, so only one kind can be selected.
    accelerator_types = attributes.get("AcceleratorTypes") or []
    kind = "accelerator" if accelerator_types and "gpu" not in accelerator_types else "gpu"
    for label, attribute in (("manufacturer", "AcceleratorManufacturers"), ("name", "AcceleratorNames")):
        if values := attributes.get(attribute):
            yield require(f"{INSTANCE_LABEL_PREFIX}{kind}-{label}", "In", *_label_values(values))
    if count_bounds:
        yield from _range_requirements(count_bounds, f"{INSTANCE_LABEL_PREFIX}{kind}-count", 1)
    elif accelerator_types:
        yield require(f"{INSTANCE_LABEL_PREFIX}{kind}-count", "Exists")


def _excluded_type_requirements(attributes: Mapping[str, Any]) -> list[Requirement]:
    """Return the requirements for ExcludedInstanceTypes and InstanceGenerations."""
    patterns = set(attributes.get("ExcludedInstanceTypes") or ())
    if attributes.get("InstanceGenerations") == ["current"]:
        patterns |= {f"{family}.*" for family in _PREVIOUS_GENERATION_FAMILIES}
    if not patterns:
        return []
    return _exclude_types(lambda type_name: _matches_any(type_name, patterns))


def _allowed_type_requirements(attributes: Mapping[str, Any]) -> list[Requirement]:
    """Return the requirements for AllowedInstanceTypes, MemoryGiBPerVCpu and AcceleratorTotalMemoryMiB."""
    patterns = attributes.get("AllowedInstanceTypes") or ["*"]
    ratio_bounds = attributes.get("MemoryGiBPerVCpu") or {}
    gpu_memory_bounds = attributes.get("AcceleratorTotalMemoryMiB") or {}
    if patterns == ["*"] and not ratio_bounds and not gpu_memory_bounds:
        return []
    allowed_types = {
        str(facts.name)
        for facts in load_bundled_catalog().types
        if _matches_any(facts.name, patterns)
        and _is_within(facts.memory_mib / 1024 / facts.vcpus, ratio_bounds)
        and _is_within(_total_gpu_memory_mib(facts.labels), gpu_memory_bounds)
    }
    return _allow_only_types(lambda type_name: type_name in allowed_types)


def _is_within(value: float, bounds: Mapping[str, Any]) -> bool:
    return float(bounds.get("Min") or 0) <= value <= float(bounds.get("Max") or "inf")


def _total_gpu_memory_mib(labels: Mapping[str, str]) -> int:
    """Return the memory of all GPUs of the instance type with these labels, or 0 if it has none."""
    count = int(labels.get(f"{INSTANCE_LABEL_PREFIX}gpu-count", 0))  # also 0 for a fraction of a GPU
    return max(1, count) * int(labels.get(f"{INSTANCE_LABEL_PREFIX}gpu-memory", 0))


def _matches_any(type_name: str, patterns: Iterable[str]) -> bool:
    """Return whether an instance type's name matches one of these patterns, such as ``m5.*``."""
    return any(fnmatch.fnmatchcase(type_name, pattern) for pattern in patterns)


def _exclude_types(is_excluded: Callable[[str], bool]) -> list[Requirement]:
    """Return requirements that exclude the instance types for whose names ``is_excluded`` is true.

    They name whole categories and families where possible, so that future types are excluded too. For example,
    ``m5.*`` and ``c5.large`` give two requirements: one on the family m5, and one on the type c5.large.
    """
    labels_by_type = {str(facts.name): facts.labels for facts in load_bundled_catalog().types}
    remaining_types = sorted(filter(is_excluded, labels_by_type))  # those that no requirement excludes yet
    requirements = []
    for label in (f"{INSTANCE_LABEL_PREFIX}category", f"{INSTANCE_LABEL_PREFIX}family"):
        values_of_allowed_types = {
            labels.get(label) for name, labels in labels_by_type.items() if not is_excluded(name)
        }
        remaining_values = {labels_by_type[name].get(label) for name in remaining_types}
        fully_excluded = sorted(value for value in remaining_values - values_of_allowed_types if value)
        if fully_excluded:
            requirements.append(require(label, "NotIn", *fully_excluded))
            remaining_types = [
                name for name in remaining_types if labels_by_type[name].get(label) not in fully_excluded
            ]
    if remaining_types:
        requirements.append(require(names.INSTANCE_TYPE, "NotIn", *remaining_types))
    return requirements


def _allow_only_types(is_allowed: Callable[[str], bool]) -> list[Requirement]:
    """Return a requirement that allows only the types for whose names ``is_allowed`` is true, by family if possible."""
    family_label = f"{INSTANCE_LABEL_PREFIX}family"
    family_by_type = {str(facts.name): facts.labels[family_label] for facts in load_bundled_catalog().types}
    allowed_types = sorted(filter(is_allowed, family_by_type))
    families = {family_by_type[name] for name in allowed_types}
    are_whole_families = all(is_allowed(name) for name, family in family_by_type.items() if family in families)
    if are_whole_families:
        return [require(family_label, "In", *sorted(families))]
    return [require(names.INSTANCE_TYPE, "In", *allowed_types)]
