"""The devices that each driver will publish on a node of an instance type.

The figures are those that Karpenter 1.15 collected from real nodes, and those of AWS's Neuron documentation.

Of a GPU family that is not listed, only the number of GPUs and the attribute ``type`` are known. It is never known
which nodes share an NVLink domain or a Neuron UltraServer.

The huge pages that EFA's installer reserves are not known either. If pods request them, a NodeOverlay must declare
them, as in ``capacity: {hugepages-2Mi: 10256Mi}``.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent.core.scheduling.requirements import Requirements, type_labels
from agent.model import names
from agent.model.devices import Attribute, Capacity, Device, DeviceClass, DeviceId
from agent.model.ec2 import InstanceType
from agent.model.kubernetes import Meta
from agent.model.node_overlays import NodeOverlay
from agent.model.quantity import parse_cpu_milli
from agent.model.resources import DEVICES

NVIDIA: Final = "gpu.nvidia.com"
NEURON: Final = "neuron.aws.com"
EFA: Final = names.EFA_DRIVER
SHARING: Final = "karpenter.k8s.aws/nvidia-consumable-capacity"
"""The annotation of an EC2NodeClass that repeats the setting ``consumableShares`` of NVIDIA's driver."""
SHARING_MODES: Final = re.compile("memory|unlimited|[1-9][0-9]{0,8}")
"""The values of that annotation with which GPUs are shared."""
_MOST_OF_A_DRIVER: Final = 256
"""An overlay may count more devices, but no more are planned with: allocating them takes quadratic time."""
_PCIE_ROOT: Final = "resource.kubernetes.io/pcieRoot"
_EFA_DEVICE: Final = "Elastic Fabric Adapter (EFA)"

_DOMAINS: Final = "compute-domain.nvidia.com"
CHANNEL_CLASS: Final = "compute-domain-default-channel.nvidia.com"
"""The DeviceClass in the ResourceClaimTemplate that NVIDIA's driver creates for a ComputeDomain."""


def _of_type(driver: str, kind: str) -> str:
    return f"device.driver == '{driver}' && device.attributes['{driver}'].type == '{kind}'"


USUAL_CLASSES: Final = (
    DeviceClass(Meta(NVIDIA), (_of_type(NVIDIA, "gpu"),)),
    DeviceClass(Meta("mig.nvidia.com"), (_of_type(NVIDIA, "mig"),)),
    DeviceClass(Meta(f"vfio.{NVIDIA}"), (_of_type(NVIDIA, "vfio"),)),
    DeviceClass(Meta(CHANNEL_CLASS), (_of_type(_DOMAINS, "channel"), f"device.attributes['{_DOMAINS}'].id == 0")),
    DeviceClass(Meta(NEURON), (f"device.driver == '{NEURON}'",)),
    DeviceClass(
        Meta("efa.networking.k8s.aws"),
        (f"device.driver == '{EFA}' && device.attributes['{EFA}'].pciDevice == '{_EFA_DEVICE}'",),
    ),
)
"""The DeviceClasses that come with the drivers."""


class _Gpu(NamedTuple):
    product: str
    architecture: str
    capability: str
    memory: str
    per_root: int = 1
    """GPUs under one PCIe root."""
    brand: str = "Nvidia"


_ONE_ROOT: Final = 8
_L4: Final = _Gpu("NVIDIA L4", "Ada Lovelace", "8.9.0", "23034Mi")
_GPUS: Final = {
    "g4dn": _Gpu("Tesla T4", "Turing", "7.5.0", "15Gi", _ONE_ROOT),
    "g5": _Gpu("NVIDIA A10G", "Ampere", "8.6.0", "23028Mi", _ONE_ROOT),
    "g5g": _Gpu("NVIDIA T4G", "Turing", "7.5.0", "15Gi", _ONE_ROOT),
    "g6": _L4,
    "gr6": _L4,
    "g6e": _Gpu("NVIDIA L40S", "Ada Lovelace", "8.9.0", "46068Mi"),
    "g6f.large": _Gpu("NVIDIA L4-3Q", "Ada Lovelace", "8.9.0", "3Gi", brand="NvidiaVWS"),
    "g6f.xlarge": _Gpu("NVIDIA L4-3Q", "Ada Lovelace", "8.9.0", "3Gi", brand="NvidiaVWS"),
    "g6f.2xlarge": _Gpu("NVIDIA L4-6Q", "Ada Lovelace", "8.9.0", "6Gi", brand="NvidiaVWS"),
    "g6f.4xlarge": _Gpu("NVIDIA L4-12Q", "Ada Lovelace", "8.9.0", "12Gi", brand="NvidiaVWS"),
    "p3dn": _Gpu("Tesla V100-SXM2-32GB", "Volta", "7.0.0", "32Gi", _ONE_ROOT, "Tesla"),
    "p4d": _Gpu("NVIDIA A100-SXM4-40GB", "Ampere", "8.0.0", "40320Mi", 2),
    "p4de": _Gpu("NVIDIA A100-SXM4-80GB", "Ampere", "8.0.0", "80Gi", 2),
    "p5": _Gpu("NVIDIA H100 80GB HBM3", "Hopper", "9.0.0", "81152Mi"),
    "p5e": _Gpu("NVIDIA H200", "Hopper", "9.0.0", "140Gi"),
    "p5en": _Gpu("NVIDIA H200", "Hopper", "9.0.0", "140Gi", 2),
    "p6-b200": _Gpu("NVIDIA B200", "Blackwell", "10.0.0", "182784Mi", 2),
    "p6-b300": _Gpu("NVIDIA B300 SXM6 AC", "Blackwell", "10.3.0", "268Gi"),
}
"""By instance type, else by family."""
_ADAPTERS_PER_GPU: Final = {"p5.48xlarge": 4, "p5e.48xlarge": 4}
"""Types whose adapters are known to share PCIe roots with their eight GPUs."""
_NEURON_GROUPS: Final = (1, 4, 8, 16)
"""Sizes of the groups of connected devices on Trainium types that have 16."""


def expected_devices(kind: InstanceType, overlays: Sequence[NodeOverlay], sharing: str) -> tuple[Device, ...]:
    """Return the devices that drivers will publish on a new node of this instance type.

    If a NodeOverlay counts a driver's devices, they replace the built-in knowledge about that driver.

    Args:
        kind: The instance type, with NodeOverlays already applied to its capacity.
        overlays: The NodeOverlays that describe a device, highest weight first.
        sharing: The value of the EC2NodeClass's annotation ``SHARING``, or "".
    """
    if not kind.capacity.extended and kind.name not in _GPUS:
        return ()
    amount = kind.capacity.amount
    known = _known_devices(
        kind.name, amount("nvidia.com/gpu"), amount(names.EFA), amount("aws.amazon.com/neuron"), sharing
    )
    for name, count in kind.capacity.extended:
        if name.startswith(DEVICES):
            driver = name.removeprefix(DEVICES)
            usual = [next((device for device in known if device.driver == driver), Device(driver))]
            described = (o.devices for o in overlays if o.devices[0].driver == driver and _selects(o, kind))
            one = next(described, None)
            added = _repeated(one, count) if one else usual * min(count, _MOST_OF_A_DRIVER)
            known = (*(device for device in known if device.driver != driver), *added)
    return known


def expected_names(devices: Iterable[Device]) -> Iterator[tuple[DeviceId, Device]]:
    """Yield each of a new node's devices with its ID, as far as that is known: never the pool, and only GPUs' names."""
    gpus = 0
    for device in devices:
        is_gpu = Attribute(f"{NVIDIA}/type", "string", "gpu") in device.attributes
        yield (device.driver, "?", f"gpu-{gpus}" if is_gpu else "?"), device
        gpus += is_gpu


@lru_cache(maxsize=1024)
def _repeated(devices: tuple[Device, ...], count: int) -> tuple[Device, ...]:
    """Return what a driver publishes for ``count`` physical devices, given the ``devices`` that it publishes for one.

    Each physical device has counters of its own, and its own values of the attributes that only a running node knows.
    """
    return tuple(
        replace(
            device,
            attributes=tuple(replace(a, value=number) if a.kind == "unknown" else a for a in device.attributes),
            counters=tuple(replace(c, counter_set=f"{c.counter_set}/{number}") for c in device.counters),
        )
        for number in range(min(count, _MOST_OF_A_DRIVER // len(devices)))
        for device in devices
    )


def _selects(overlay: NodeOverlay, kind: InstanceType) -> bool:
    labels = type_labels(kind.requirements) & Requirements.from_labels({names.INSTANCE_TYPE: str(kind.name)})
    return labels.overlaps(Requirements.of(overlay.requirements))


@lru_cache(maxsize=1024)
def _known_devices(kind: str, gpus: int, adapters: int, neurons: int, sharing: str) -> tuple[Device, ...]:
    shared = (_shared(gpu, sharing) if SHARING_MODES.fullmatch(sharing) else gpu for gpu in _gpus(kind, gpus))
    return (*shared, *_adapters(kind, adapters), *_neurons(kind, neurons))


def _gpus(kind: str, count: int) -> Iterator[Device]:
    """Yield the devices that NVIDIA's driver publishes for an instance type with ``count`` GPUs."""
    gpu = _GPUS.get(kind) or _GPUS.get(kind.partition(".")[0])
    # EC2 counts the part of a GPU that a g6f has as none.
    for number in range(count or int(kind.startswith("g6f."))):
        attributes = [
            Attribute(f"{NVIDIA}/type", "string", "gpu"),
            Attribute(f"{NVIDIA}/uuid", "unknown", number),
            Attribute(f"{NVIDIA}/driverVersion", "unknown", 0),
            Attribute(f"{NVIDIA}/cudaDriverVersion", "unknown", 0),
            Attribute("resource.kubernetes.io/pciBusID", "unknown", number),
            Attribute(_PCIE_ROOT, "unknown", number // (gpu.per_root if gpu else 1)),
        ]
        if gpu is not None:
            attributes += [
                Attribute(f"{NVIDIA}/productName", "string", gpu.product),
                Attribute(f"{NVIDIA}/brand", "string", gpu.brand),
                Attribute(f"{NVIDIA}/architecture", "string", gpu.architecture),
                Attribute(f"{NVIDIA}/cudaComputeCapability", "version", gpu.capability),
            ]
        memory = (Capacity(f"{NVIDIA}/memory", parse_cpu_milli(gpu.memory)),) if gpu else ()
        yield Device(NVIDIA, tuple(attributes), capacities=memory)


def _shared(gpu: Device, mode: str) -> Device:
    """Return the GPU as NVIDIA's driver publishes it with this value of ``consumableShares``."""
    if mode == "memory" and not gpu.capacities:
        return gpu  # its memory is not known
    mib, one = parse_cpu_milli("1Mi"), parse_cpu_milli("1")
    capacities = [
        replace(memory, least=mib, step=mib) if mode == "memory" else replace(memory, default=0, step=mib)
        for memory in gpu.capacities
    ]
    if mode.isdigit():
        capacities.append(Capacity(f"{NVIDIA}/shares", int(mode) * one, default=one, least=one, step=one))
    return replace(gpu, is_shareable=True, capacities=tuple(capacities))


def _adapters(kind: str, count: int) -> Iterator[Device]:
    """Yield ``count`` EFA adapters for the instance type, as the EFA driver would publish them.

    Topology attributes, such as the PCIe root, are set only if they can be predicted. That requires a known layout,
    with all adapters attached.
    """
    common = (
        Attribute(f"{EFA}/pciDevice", "string", _EFA_DEVICE),
        Attribute(f"{EFA}/pciVendor", "string", "Amazon.com, Inc."),
        Attribute(f"{EFA}/pciSubsystem", "string", "efa1"),
        Attribute(f"{EFA}/rdma", "bool", value=True),
    )
    per_gpu = _ADAPTERS_PER_GPU.get(kind, 0)
    for number in range(0 if kind == "g4dn.metal" else count):  # its adapter cannot be used
        root = [Attribute(_PCIE_ROOT, "unknown", number // per_gpu)] if count == per_gpu * 8 else []
        groups = _neuron_groups(number) if kind == "trn2.48xlarge" and count == _NEURON_GROUPS[-1] else []
        yield Device(EFA, (*common, *root, *groups))


def _neurons(kind: str, count: int) -> Iterator[Device]:
    """Yield the type's Neuron devices; none unless the driver is documented for it (Trainium and Inferentia2)."""
    common = (
        Attribute(f"{NEURON}/instanceType", "string", kind),
        Attribute(f"{NEURON}/resourceType", "string", "neuron_device"),
        Attribute(f"{NEURON}/neuronDriverVersion", "unknown", 0),
    )
    for number in range(count if kind.startswith(("trn", "inf2")) else 0):
        groups = _neuron_groups(number) if kind.startswith(("trn1", "trn2.")) and count == _NEURON_GROUPS[-1] else []
        yield Device(NEURON, (*common, Attribute(f"{NEURON}/deviceId", "int", number), *groups))


def _neuron_groups(number: int) -> list[Attribute]:
    """Return the attributes that name the groups of the Neuron device, or EFA adapter, with this number."""
    return [Attribute(f"resource.aws.com/devicegroup{size}_id", "unknown", number // size) for size in _NEURON_GROUPS]
