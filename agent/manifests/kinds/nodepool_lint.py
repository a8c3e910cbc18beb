"""Finds values that the API server accepts but that cannot be intended, and settings that are easy to forget.

A *mistake* is a value such as ``limits: {memory: 100}``, which means 100 bytes. In a file, it is reported as an error.
For an object that is in a cluster it is only a warning, because that object has to keep working after an upgrade of
Joinery. An *omission*, such as a NodePool without limits, is always a warning.

Besides NodePools, this checks NodeOverlays' requirements and EC2NodeClasses' kubelet settings. Each finding is a line
of the form ``path: message``, which callers split at the first ": ".

``document_checks`` calls this for files, and the ``*_to_model`` modules for objects in a cluster. The values must have
passed validation, or parsing an amount raises ``QuantityError``.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from agent.manifests.kinds.nodepool import NodePoolSpec
from agent.manifests.kinds.requirements_and_taints import Requirement, canonical_label_key
from agent.manifests.validation.did_you_mean import suggest_word
from agent.model import names
from agent.model.quantity import parse_amount
from agent.model.resources import CPU, EPHEMERAL_STORAGE, MEMORY, PODS


class _LabelUnit(NamedTuple):
    """The unit of a numeric label, and the larger unit in which users tend to think."""

    name: str
    larger_name: str
    factor: int
    """How many of the label's units make one of the larger."""
    min_plausible: int
    """All instance types exceed this, so a smaller value must be meant in the larger unit."""


_INSTANCE_LABEL_PREFIX: Final = "karpenter.k8s.aws/instance-"
_MEMORY_UNIT: Final = _LabelUnit("MiB", "GiB", factor=1024, min_plausible=500)
_BANDWIDTH_UNIT: Final = _LabelUnit("Mbit/s", "Gbit/s", factor=1000, min_plausible=30)
_UNIT_BY_LABEL: Final = {
    f"{_INSTANCE_LABEL_PREFIX}memory": _MEMORY_UNIT,
    f"{_INSTANCE_LABEL_PREFIX}gpu-memory": _MEMORY_UNIT,
    f"{_INSTANCE_LABEL_PREFIX}network-bandwidth": _BANDWIDTH_UNIT,
    f"{_INSTANCE_LABEL_PREFIX}ebs-bandwidth": _BANDWIDTH_UNIT,
}
_LABELS_IMPLYING_ARCHITECTURE: Final = frozenset(
    {names.INSTANCE_TYPE, f"{_INSTANCE_LABEL_PREFIX}family", f"{_INSTANCE_LABEL_PREFIX}cpu-manufacturer"}
)

_STANDARD_RESOURCES: Final = (CPU, MEMORY, "nodes", PODS, EPHEMERAL_STORAGE)
_DEVICE_RESOURCES: Final = ("nvidia.com/gpu", "amd.com/gpu", "aws.amazon.com/neuron", "vpc.amazonaws.com/efa")
_KNOWN_RESOURCES: Final = (*_STANDARD_RESOURCES, *_DEVICE_RESOURCES)
_RESOURCE_BY_SYNONYM: Final = {
    "vcpu": CPU,
    "core": CPU,
    "gpu": "nvidia.com/gpu",
    "nvidia/gpu": "nvidia.com/gpu",
    "storage": EPHEMERAL_STORAGE,
    "disk": EPHEMERAL_STORAGE,
    "instance": "nodes",
    "machine": "nodes",
    "count": "nodes",
    "ram": MEMORY,
}
"""What users write in ``limits`` instead of a resource's name, in lower case and in the singular."""
_RESOURCE_BY_EVICTION_SIGNAL: Final = {
    "memory.available": MEMORY,
    "nodefs.available": EPHEMERAL_STORAGE,
    "imagefs.available": EPHEMERAL_STORAGE,
}
_PLAIN_AMOUNT: Final = re.compile(r"\d+(\.\d+)?(m|[KMG]i|[MG])?")
"""Matches a simple quantity, but no percentage or CEL expression."""
_MIB: Final = 1 << 20


def pool_mistakes(spec: NodePoolSpec) -> Iterator[str]:
    """Yield a line for each limit on a resource that no node has, and each limit or requirement in the wrong unit."""
    for resource, amount in spec.limits.items():
        mistake = _resource_mistake(resource) or _amount_mistake(resource, amount)
        if mistake:
            needs_brackets = "/" in resource or "." in resource
            path = f"spec.limits[{resource}]" if needs_brackets else f"spec.limits.{resource}"
            yield f"{path}: {mistake}"
    yield from unit_mistakes(spec.template.spec.requirements, "spec.template.spec.requirements")


def kubelet_mistakes(kubelet: Mapping[str, Any]) -> Iterator[str]:
    """Yield a line for each reserved amount or eviction threshold in ``spec.kubelet`` that has the wrong unit."""
    for field in ("kubeReserved", "systemReserved", "evictionHard", "evictionSoft"):
        for key, value in (kubelet.get(field) or {}).items():
            amount = str(value)
            if not _PLAIN_AMOUNT.fullmatch(amount):
                continue
            resource = _RESOURCE_BY_EVICTION_SIGNAL.get(key, key)
            mistake = _amount_mistake(resource, amount)
            if mistake:
                key_path = f"[{key}]" if "." in key else f".{key}"
                yield f"spec.kubelet.{field}{key_path}: {mistake}"


def unit_mistakes(requirements: Iterable[Requirement], path: str) -> Iterator[str]:
    """Yield a line for each requirement whose values seem to be in the wrong unit. ``path`` leads to the list.

    For example, ``instance-memory`` counts in MiB, so a value of 8 was probably meant as GiB.
    """
    for index, requirement in enumerate(requirements):
        key = canonical_label_key(requirement.key)
        unit = _UNIT_BY_LABEL.get(key)
        if unit is None:
            continue
        numbers = [int(value) for value in requirement.values if value.isdigit()]
        too_small = [number for number in numbers if 0 < number < unit.min_plausible]
        if too_small:
            label_name = key.partition("/")[2]
            corrections = ", ".join(f"{number * unit.factor} for {number} {unit.larger_name}" for number in too_small)
            yield f"{path}[{index}].values: {label_name} is in {unit.name}: write {corrections}"


def pool_omissions(spec: NodePoolSpec) -> Iterator[str]:
    """Yield a line for each setting that the user probably forgot: limits, architecture and capacity type."""
    is_static = spec.replicas is not None  # its size is fixed, so it needs no limits
    if not spec.limits and not is_static:
        yield (
            "spec.limits: not set, so only the settings maxNodes and maxPricePerHour limit this NodePool; add a "
            "limit, such as limits: {cpu: 100}"
        )

    # A label in the template constrains the nodes just like a requirement with the operator In.
    constraints = [(canonical_label_key(entry.key), entry.operator) for entry in spec.template.spec.requirements]
    constraints += [(canonical_label_key(key), "In") for key in spec.template.metadata.labels]
    constrained_keys = {key for key, _ in constraints}
    implies_architecture = any(
        key in _LABELS_IMPLYING_ARCHITECTURE and operator == "In" for key, operator in constraints
    )
    if names.ARCH not in constrained_keys and not implies_architecture:
        yield (
            "spec.template.spec.requirements: no architecture is set, so Joinery may launch arm64 nodes, on which "
            f"amd64-only images do not start; add {{key: {names.ARCH}, operator: In, values: [amd64]}}, or list both "
            "architectures"
        )
    if names.CAPACITY_TYPE not in constrained_keys:
        yield (
            "spec.template.spec.requirements: no capacity type is set, so Joinery launches spot instances, which EC2 "
            f"can reclaim at any time; add {{key: {names.CAPACITY_TYPE}, operator: In, values: [on-demand]}}, or list "
            "spot to confirm this choice"
        )


def _resource_mistake(name: str) -> str:
    """Return an error message if no node can have a resource of this name, or "" if the name is plausible.

    The message suggests the name that was probably meant.
    """
    if name in _KNOWN_RESOURCES or name.startswith("hugepages-"):
        return ""

    # Reduce the name to its stem: limits.cpu to cpu, maxMemory to memory, GPUs to gpu.
    stem = re.sub(r"^(limits|requests)\.|^max-?|s$", "", name.lower())
    suggestion: str | None
    if stem in _RESOURCE_BY_SYNONYM:
        suggestion = _RESOURCE_BY_SYNONYM[stem]
    elif stem in _KNOWN_RESOURCES:
        suggestion = stem
    elif "/" in name:
        return ""  # device plugins choose their own names
    else:
        suggestion = suggest_word(stem, _STANDARD_RESOURCES)

    if suggestion:
        hint = f"did you mean {suggestion}?"
    else:
        hint = f"one of {', '.join(_STANDARD_RESOURCES)}, or a device such as {_DEVICE_RESOURCES[0]}"
    return f"no node has this resource, so this limit has no effect ({hint})"


def _amount_mistake(resource: str, amount: str) -> str:
    """Return a message if the amount, which must be a valid quantity, seems to be in the wrong unit; otherwise ""."""
    has_byte_suffix = amount.endswith(("i", "M", "G"))
    if resource in {CPU, "nodes"} and has_byte_suffix:
        return (
            f"{amount} has a unit for bytes, but this resource is not measured in bytes; write a plain number, such as "
            f"{amount.rstrip('KMGTPEi')}"
        )
    if resource in {MEMORY, EPHEMERAL_STORAGE} and 0 < parse_amount(amount) < _MIB:
        if amount.endswith("m"):
            return f"{amount} is {amount[:-1]} thousandths of a byte (write {amount[:-1]}Mi)"
        if amount[-1].isdigit():
            return f"needs a unit: {amount} is {amount} bytes (write {amount}Gi or {amount}Mi)"
    return ""
