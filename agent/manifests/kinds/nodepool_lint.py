"""Finds values that the API server accepts but that cannot be intended, and settings that are easy to forget.

In a file, such a mistake is reported as a fault. For an object that is in a cluster it is only a note, because
that pool has to keep working after an upgrade of Joinery.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from agent.manifests.kinds.nodepool import NodePoolSpec
from agent.manifests.kinds.requirements_and_taints import Requirement, canonical_label_key
from agent.manifests.validation.did_you_mean import similar
from agent.model import names
from agent.model.quantity import parse_amount
from agent.model.resources import CPU, EPHEMERAL_STORAGE, MEMORY, PODS

_AWS: Final = "karpenter.k8s.aws/instance-"
_RESOURCES: Final = (CPU, MEMORY, "nodes", PODS, EPHEMERAL_STORAGE)
_DEVICES: Final = ("nvidia.com/gpu", "amd.com/gpu", "aws.amazon.com/neuron", "vpc.amazonaws.com/efa")
_SYNONYMS: Final = {
    **dict.fromkeys(("vcpu", "core"), CPU),
    **dict.fromkeys(("gpu", "nvidia/gpu"), "nvidia.com/gpu"),
    **dict.fromkeys(("storage", "disk"), EPHEMERAL_STORAGE),
    **dict.fromkeys(("instance", "machine", "count"), "nodes"),
    "ram": MEMORY,
}
_MIB: Final = 1 << 20
_UNITS: Final = {
    f"{_AWS}memory": ("MiB", "GiB", 1024, 500),
    f"{_AWS}gpu-memory": ("MiB", "GiB", 1024, 500),
    f"{_AWS}network-bandwidth": ("Mbit/s", "Gbit/s", 1000, 30),
    f"{_AWS}ebs-bandwidth": ("Mbit/s", "Gbit/s", 1000, 30),
}
"""By label: its unit, the unit that people think in, the factor between them, and a value that all types exceed."""
_PLAIN_AMOUNT: Final = re.compile(r"\d+(\.\d+)?(m|[KMG]i|[MG])?")
_RESOURCE_OF_SIGNAL: Final = {
    "memory.available": MEMORY,
    **dict.fromkeys(("nodefs.available", "imagefs.available"), EPHEMERAL_STORAGE),
}
_DECIDE_ARCHITECTURE: Final = frozenset({names.INSTANCE_TYPE, f"{_AWS}family", f"{_AWS}cpu-manufacturer"})


def pool_mistakes(spec: NodePoolSpec) -> Iterator[str]:
    """Yield a ``path: message`` line for each mistake in a pool's limits and requirements.

    A mistake is a limit on a resource that no node has, or a value in the wrong unit.
    """
    for name, amount in spec.limits.items():
        if why := _resource_mistake(name) or _amount_mistake(name, amount):
            yield f"spec.limits[{name}]: {why}" if "/" in name or "." in name else f"spec.limits.{name}: {why}"
    yield from unit_mistakes(spec.template.spec.requirements, "spec.template.spec.requirements")


def kubelet_mistakes(kubelet: Mapping[str, Any]) -> Iterator[str]:
    """Yield a ``path: message`` line for each reserve or eviction threshold of a class that has the wrong unit."""
    for field in ("kubeReserved", "systemReserved", "evictionHard", "evictionSoft"):
        for key, value in (kubelet.get(field) or {}).items():
            is_amount = _PLAIN_AMOUNT.fullmatch(str(value))
            if is_amount and (why := _amount_mistake(_RESOURCE_OF_SIGNAL.get(key, key), str(value))):
                yield f"spec.kubelet.{field}{f'[{key}]' if '.' in key else f'.{key}'}: {why}"


def unit_mistakes(requirements: Iterable[Requirement], path: str) -> Iterator[str]:
    """Yield a ``path: message`` line for each requirement whose values seem to be in the wrong unit.

    For example, ``instance-memory`` counts in MiB, so a value of 8 was probably meant as GiB.
    """
    for number, requirement in enumerate(requirements):
        key = canonical_label_key(requirement.key)
        if key not in _UNITS:
            continue
        unit, mistaken, factor, least = _UNITS[key]
        if small := [int(value) for value in requirement.values if value.isdigit() and 0 < int(value) < least]:
            cure = ", ".join(f"{value * factor} for {value} {mistaken}" for value in small)
            yield f"{path}[{number}].values: {key.partition('/')[2]} is in {unit}: write {cure}"


def pool_omissions(spec: NodePoolSpec) -> Iterator[str]:
    """Yield a ``path: message`` line for each setting that the pool probably forgot, such as its limits.

    A static pool needs no limits.
    """
    if not spec.limits and spec.replicas is None:
        yield (
            "spec.limits: there are none, so only the settings maxNodes and maxPricePerHour cap what this pool buys; "
            "add some, such as limits: {cpu: 100}"
        )
    operators = [(canonical_label_key(r.key), r.operator) for r in spec.template.spec.requirements]
    operators += [(canonical_label_key(key), "In") for key in spec.template.metadata.labels]
    if not any(key == names.ARCH or (key in _DECIDE_ARCHITECTURE and operator == "In") for key, operator in operators):
        yield (
            "spec.template.spec.requirements: no architecture is named, so arm64 nodes may be bought, on which images "
            f"built for amd64 alone do not start; add {{key: {names.ARCH}, operator: In, values: [amd64]}}, or both"
        )
    if not any(key == names.CAPACITY_TYPE for key, _ in operators):
        yield (
            "spec.template.spec.requirements: no capacity type is named, so spot instances are bought, which EC2 can "
            f"take back at any time; add {{key: {names.CAPACITY_TYPE}, operator: In, values: [on-demand]}}, or spot"
        )


def _resource_mistake(name: str) -> str:
    """Return an error message if no node can have a resource of this name, or "" if the name is plausible.

    The message suggests the name that was probably meant.
    """
    if name in (*_RESOURCES, *_DEVICES) or name.startswith("hugepages-"):
        return ""
    plain = re.sub(r"^(limits|requests)\.|^max-?|s$", "", name.lower())
    meant = _SYNONYMS.get(plain) or next((known for known in (*_RESOURCES, *_DEVICES) if known == plain), None)
    if meant is None and "/" in name:
        return ""  # device plugins choose their own names
    meant = meant or similar(plain, _RESOURCES)
    hint = f"did you mean {meant}?" if meant else f"one of {', '.join(_RESOURCES)}, or a device such as {_DEVICES[0]}"
    return f"no node has this resource, so nothing is limited ({hint})"


def _amount_mistake(name: str, amount: str) -> str:
    """Return a message if a limit's amount seems to be in the wrong unit, else ""."""
    if name in {CPU, "nodes"} and amount.endswith(("i", "M", "G")):
        return f"{amount} is an amount of bytes; write a plain number, such as {amount.rstrip('KMGTPEi')}"
    if name in {MEMORY, EPHEMERAL_STORAGE} and 0 < parse_amount(amount) < _MIB:
        if amount.endswith("m"):
            return f"{amount} is {amount[:-1]} thousandths of a byte (write {amount[:-1]}Mi)"
        if amount[-1].isdigit():
            return f"needs a unit: {amount} is {amount} bytes (write {amount}Gi or {amount}Mi)"
    return ""
