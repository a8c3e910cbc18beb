"""Predicts the devices that DRA drivers will publish on a new node of an instance type.

A driver publishes its ResourceSlices only once the node runs, but Joinery has to choose the instance type before that.
So this module describes the devices of three drivers: NVIDIA GPUs, AWS Neuron accelerators, and Elastic Fabric
Adapters (EFA). Users describe other devices, or correct these, in a NodeOverlay. Start with ``expected_devices``.

The figures are those that Karpenter 1.15 collected from real nodes, and those of AWS's Neuron documentation.

Only a running node knows some attributes, such as a UUID or a PCIe root. These have the kind ``unknown``, and a number
as a placeholder: devices with equal placeholders will have equal values, which is all that a constraint needs to know.

What cannot be predicted:

* Of a GPU family that is not listed here, only the number of GPUs and the attribute ``type`` are known.
* It is never known which nodes share an NVLink domain or a Neuron UltraServer.
* The huge pages that EFA's installer reserves are not known. If pods request them, a NodeOverlay must declare them, as
  in ``capacity: {hugepages-2Mi: 10256Mi}``.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent.core.scheduling.requirements import Requirements, type_labels
from agent.model import names
from agent.model.devices import Device, DeviceAttribute, DeviceCapacity, DeviceClass, DeviceId
from agent.model.ec2 import InstanceType
from agent.model.kubernetes import Meta
from agent.model.node_overlays import NodeOverlay
from agent.model.quantity import parse_cpu_milli
from agent.model.resources import DEVICE_RESOURCE_PREFIX

# The drivers' names, as in a ResourceSlice's `spec.driver`.
NVIDIA: Final = "gpu.nvidia.com"
NEURON: Final = "neuron.aws.com"
EFA: Final = names.EFA_DRIVER
_COMPUTE_DOMAIN: Final = "compute-domain.nvidia.com"

GPU_SHARING_ANNOTATION: Final = "karpenter.k8s.aws/nvidia-consumable-capacity"
"""The EC2NodeClass annotation into which users copy the setting ``consumableShares`` of NVIDIA's driver."""
GPU_SHARING_MODES: Final = re.compile("memory|unlimited|[1-9][0-9]{0,8}")
"""The values of that annotation that share a GPU: by its memory, without limit, or as a fixed number of shares."""
COMPUTE_DOMAIN_CLASS: Final = "compute-domain-default-channel.nvidia.com"
"""The DeviceClass in the ResourceClaimTemplate that NVIDIA's driver creates for a ComputeDomain."""

_MAX_DEVICES_PER_DRIVER: Final = 256
"""Devices that a NodeOverlay declares beyond this number are ignored, because allocating takes quadratic time."""
_PCIE_ROOT: Final = "resource.kubernetes.io/pcieRoot"
_EFA_PCI_DEVICE: Final = "Elastic Fabric Adapter (EFA)"


def _type_selector(driver: str, device_type: str) -> str:
    """Return a CEL selector for the driver's devices with this value of the attribute ``type``."""
    return f"device.driver == '{driver}' && device.attributes['{driver}'].type == '{device_type}'"


DEFAULT_DEVICE_CLASSES: Final = (
    DeviceClass(Meta(NVIDIA), (_type_selector(NVIDIA, "gpu"),)),
    DeviceClass(Meta("mig.nvidia.com"), (_type_selector(NVIDIA, "mig"),)),
    DeviceClass(Meta(f"vfio.{NVIDIA}"), (_type_selector(NVIDIA, "vfio"),)),
    DeviceClass(
        Meta(COMPUTE_DOMAIN_CLASS),
        (_type_selector(_COMPUTE_DOMAIN, "channel"), f"device.attributes['{_COMPUTE_DOMAIN}'].id == 0"),
    ),
    DeviceClass(Meta(NEURON), (f"device.driver == '{NEURON}'",)),
    DeviceClass(
        Meta("efa.networking.k8s.aws"),
        (f"device.driver == '{EFA}' && device.attributes['{EFA}'].pciDevice == '{_EFA_PCI_DEVICE}'",),
    ),
)
"""The DeviceClasses that are installed with the drivers."""


class _Gpu(NamedTuple):
    """What NVIDIA's driver publishes about one model of GPU."""

    product: str
    architecture: str
    compute_capability: str
    memory: str
    gpus_per_root: int = 1
    """How many GPUs share one PCIe root."""
    brand: str = "Nvidia"


_ALL_GPUS: Final = 8
"""As ``gpus_per_root``, this puts all GPUs under one root, because no listed instance type has more."""
_L4: Final = _Gpu("NVIDIA L4", "Ada Lovelace", "8.9.0", "23034Mi")
_GPUS: Final = {
    "g4dn": _Gpu("Tesla T4", "Turing", "7.5.0", "15Gi", gpus_per_root=_ALL_GPUS),
    "g5": _Gpu("NVIDIA A10G", "Ampere", "8.6.0", "23028Mi", gpus_per_root=_ALL_GPUS),
    "g5g": _Gpu("NVIDIA T4G", "Turing", "7.5.0", "15Gi", gpus_per_root=_ALL_GPUS),
    "g6": _L4,
    "gr6": _L4,
    "g6e": _Gpu("NVIDIA L40S", "Ada Lovelace", "8.9.0", "46068Mi"),
    "g6f.large": _Gpu("NVIDIA L4-3Q", "Ada Lovelace", "8.9.0", "3Gi", brand="NvidiaVWS"),
    "g6f.xlarge": _Gpu("NVIDIA L4-3Q", "Ada Lovelace", "8.9.0", "3Gi", brand="NvidiaVWS"),
    "g6f.2xlarge": _Gpu("NVIDIA L4-6Q", "Ada Lovelace", "8.9.0", "6Gi", brand="NvidiaVWS"),
    "g6f.4xlarge": _Gpu("NVIDIA L4-12Q", "Ada Lovelace", "8.9.0", "12Gi", brand="NvidiaVWS"),
    "p3dn": _Gpu("Tesla V100-SXM2-32GB", "Volta", "7.0.0", "32Gi", gpus_per_root=_ALL_GPUS, brand="Tesla"),
    "p4d": _Gpu("NVIDIA A100-SXM4-40GB", "Ampere", "8.0.0", "40320Mi", gpus_per_root=2),
    "p4de": _Gpu("NVIDIA A100-SXM4-80GB", "Ampere", "8.0.0", "80Gi", gpus_per_root=2),
    "p5": _Gpu("NVIDIA H100 80GB HBM3", "Hopper", "9.0.0", "81152Mi"),
    "p5e": _Gpu("NVIDIA H200", "Hopper", "9.0.0", "140Gi"),
    "p5en": _Gpu("NVIDIA H200", "Hopper", "9.0.0", "140Gi", gpus_per_root=2),
    "p6-b200": _Gpu("NVIDIA B200", "Blackwell", "10.0.0", "182784Mi", gpus_per_root=2),
    "p6-b300": _Gpu("NVIDIA B300 SXM6 AC", "Blackwell", "10.3.0", "268Gi"),
}
"""Keyed by instance type or by family. An entry for the instance type takes precedence."""
_EFA_ADAPTERS_PER_GPU: Final = {"p5.48xlarge": 4, "p5e.48xlarge": 4}
"""The instance types whose adapters are known to share PCIe roots with their GPUs."""

_GPUS_OF_EFA_TYPES: Final = 8
"""The number of GPUs of every instance type in ``_EFA_ADAPTERS_PER_GPU``."""
_NEURON_GROUP_SIZES: Final = (1, 4, 8, 16)
"""The sizes of the groups of connected devices on a full-size Trainium instance."""
_FULL_NEURON_COUNT: Final = 16
"""The number of Neuron devices of a full-size Trainium instance. Smaller instances have no groups."""


def expected_devices(
    instance_type: InstanceType, overlays: Sequence[NodeOverlay], sharing_mode: str
) -> tuple[Device, ...]:
    """Return the devices that drivers will publish on a new node of this instance type.

    If a NodeOverlay sets the capacity ``devices.joinery.sh/DRIVER``, it replaces that driver's built-in devices.

    Args:
        instance_type: The instance type, with NodeOverlays already applied to its capacity.
        overlays: The NodeOverlays to apply, highest weight first. Each must have at least one entry in ``devices``.
        sharing_mode: The value of the EC2NodeClass's annotation ``GPU_SHARING_ANNOTATION``, or "".
    """
    capacity = instance_type.capacity
    # A g6f has a GPU although EC2 reports none, so it is recognized by its name.
    if not capacity.extended and instance_type.name not in _GPUS:
        return ()

    devices = _built_in_devices(
        instance_type.name,
        gpu_count=capacity.amount("nvidia.com/gpu"),
        adapter_count=capacity.amount(names.EFA_RESOURCE),
        neuron_count=capacity.amount("aws.amazon.com/neuron"),
        sharing_mode=sharing_mode,
    )
    for resource, count in capacity.extended:
        if resource.startswith(DEVICE_RESOURCE_PREFIX):
            driver = resource.removeprefix(DEVICE_RESOURCE_PREFIX)
            of_other_drivers = [device for device in devices if device.driver != driver]
            devices = (*of_other_drivers, *_overlay_devices(instance_type, overlays, driver, count, devices))
    return devices


def with_expected_ids(devices: Iterable[Device]) -> Iterator[tuple[DeviceId, Device]]:
    """Yield each of a new node's devices with its ID (driver, pool, name), for matching DeviceTaintRules.

    "?" stands for a part that cannot be predicted: always the pool, and the name of anything but a GPU.
    """
    gpu_index = 0
    for device in devices:
        name = "?"
        if DeviceAttribute(f"{NVIDIA}/type", "string", "gpu") in device.attributes:
            name = f"gpu-{gpu_index}"
            gpu_index += 1
        yield (device.driver, "?", name), device


def _overlay_devices(
    instance_type: InstanceType, overlays: Sequence[NodeOverlay], driver: str, count: int, built_in: Sequence[Device]
) -> Sequence[Device]:
    """Return what the driver publishes for the ``count`` physical devices that a NodeOverlay declares."""
    for overlay in overlays:
        # An overlay describes one physical device, so all its entries have the same driver.
        if overlay.devices[0].driver == driver and _applies_to(overlay, instance_type):
            return _repeat_physical_device(overlay.devices, count)

    # No overlay describes the device. So copy the driver's first built-in one, or else use one without attributes.
    template = next((device for device in built_in if device.driver == driver), Device(driver))
    return [template] * min(count, _MAX_DEVICES_PER_DRIVER)


def _applies_to(overlay: NodeOverlay, instance_type: InstanceType) -> bool:
    name_label = Requirements.from_labels({names.INSTANCE_TYPE: str(instance_type.name)})
    labels = type_labels(instance_type.requirements) & name_label
    return labels.overlaps(Requirements.of(overlay.requirements))


@lru_cache(maxsize=1024)
def _repeat_physical_device(devices: tuple[Device, ...], count: int) -> tuple[Device, ...]:
    """Return what a driver publishes for ``count`` physical devices, given the ``devices`` that it publishes for one.

    Each physical device gets its own counter sets, and its own placeholders for unknown attributes.
    """
    repeated = []
    for index in range(min(count, _MAX_DEVICES_PER_DRIVER // len(devices))):
        for device in devices:
            attributes = tuple(
                replace(attribute, value=index) if attribute.kind == "unknown" else attribute
                for attribute in device.attributes
            )
            counters = tuple(replace(use, counter_set=f"{use.counter_set}/{index}") for use in device.counters)
            repeated.append(replace(device, attributes=attributes, counters=counters))
    return tuple(repeated)


@lru_cache(maxsize=1024)
def _built_in_devices(
    type_name: str, *, gpu_count: int, adapter_count: int, neuron_count: int, sharing_mode: str
) -> tuple[Device, ...]:
    gpus = list(_nvidia_gpus(type_name, gpu_count))
    if GPU_SHARING_MODES.fullmatch(sharing_mode):
        gpus = [_as_shared(gpu, sharing_mode) for gpu in gpus]
    return (*gpus, *_efa_adapters(type_name, adapter_count), *_neuron_devices(type_name, neuron_count))


def _nvidia_gpus(type_name: str, count: int) -> Iterator[Device]:
    """Yield the devices that NVIDIA's driver publishes for an instance type with ``count`` GPUs."""
    family = type_name.partition(".")[0]
    model = _GPUS.get(type_name) or _GPUS.get(family)
    gpus_per_root = model.gpus_per_root if model else 1
    if count == 0 and type_name.startswith("g6f."):
        count = 1  # EC2 reports the fractional GPU of a g6f as 0 GPUs

    for index in range(count):
        attributes = [
            DeviceAttribute(f"{NVIDIA}/type", "string", "gpu"),
            DeviceAttribute(f"{NVIDIA}/uuid", "unknown", index),
            DeviceAttribute(f"{NVIDIA}/driverVersion", "unknown", 0),
            DeviceAttribute(f"{NVIDIA}/cudaDriverVersion", "unknown", 0),
            DeviceAttribute("resource.kubernetes.io/pciBusID", "unknown", index),
            DeviceAttribute(_PCIE_ROOT, "unknown", index // gpus_per_root),
        ]
        capacities = []
        if model is not None:
            attributes += [
                DeviceAttribute(f"{NVIDIA}/productName", "string", model.product),
                DeviceAttribute(f"{NVIDIA}/brand", "string", model.brand),
                DeviceAttribute(f"{NVIDIA}/architecture", "string", model.architecture),
                DeviceAttribute(f"{NVIDIA}/cudaComputeCapability", "version", model.compute_capability),
            ]
            capacities.append(DeviceCapacity(f"{NVIDIA}/memory", _capacity_amount(model.memory)))
        yield Device(NVIDIA, tuple(attributes), capacities=tuple(capacities))


def _as_shared(gpu: Device, sharing_mode: str) -> Device:
    """Return the GPU as NVIDIA's driver publishes it with this value of ``consumableShares``."""
    mib = _capacity_amount("1Mi")
    if sharing_mode == "memory":
        if not gpu.capacities:
            return gpu  # its memory is not known, so it is planned as a whole
        # Without a default, a claim that names no amount consumes all the memory.
        capacities = [replace(memory, minimum=mib, step=mib) for memory in gpu.capacities]
    else:
        # With "unlimited" or a number of shares, a claim that names no amount consumes no memory.
        capacities = [replace(memory, default=0, step=mib) for memory in gpu.capacities]

    if sharing_mode.isdigit():
        share = _capacity_amount("1")
        total = int(sharing_mode) * share
        capacities.append(DeviceCapacity(f"{NVIDIA}/shares", total, default=share, minimum=share, step=share))
    return replace(gpu, is_shareable=True, capacities=tuple(capacities))


def _capacity_amount(quantity: str) -> int:
    """Parse a Kubernetes quantity into thousandths. Device capacities use that unit, as CPU does."""
    return parse_cpu_milli(quantity)


def _efa_adapters(type_name: str, count: int) -> Iterator[Device]:
    """Yield the devices that the EFA driver publishes for an instance type with ``count`` adapters."""
    if type_name == "g4dn.metal":
        return  # its adapter cannot be used
    common_attributes = (
        DeviceAttribute(f"{EFA}/pciDevice", "string", _EFA_PCI_DEVICE),
        DeviceAttribute(f"{EFA}/pciVendor", "string", "Amazon.com, Inc."),
        DeviceAttribute(f"{EFA}/pciSubsystem", "string", "efa1"),
        DeviceAttribute(f"{EFA}/rdma", "bool", value=True),
    )
    # The topology can be predicted only for a known layout, and only if all adapters are attached.
    adapters_per_gpu = _EFA_ADAPTERS_PER_GPU.get(type_name, 0)
    has_known_roots = adapters_per_gpu > 0 and count == adapters_per_gpu * _GPUS_OF_EFA_TYPES
    has_neuron_groups = type_name == "trn2.48xlarge" and count == _FULL_NEURON_COUNT

    for index in range(count):
        attributes = list(common_attributes)
        if has_known_roots:
            attributes.append(DeviceAttribute(_PCIE_ROOT, "unknown", index // adapters_per_gpu))
        if has_neuron_groups:
            attributes += _neuron_group_attributes(index)
        yield Device(EFA, tuple(attributes))


def _neuron_devices(type_name: str, count: int) -> Iterator[Device]:
    """Yield the devices that the Neuron driver publishes for an instance type with ``count`` accelerators."""
    if not type_name.startswith(("trn", "inf2")):
        return  # the driver is documented only for Trainium and Inferentia2
    common_attributes = (
        DeviceAttribute(f"{NEURON}/instanceType", "string", type_name),
        DeviceAttribute(f"{NEURON}/resourceType", "string", "neuron_device"),
        DeviceAttribute(f"{NEURON}/neuronDriverVersion", "unknown", 0),
    )
    has_groups = type_name.startswith(("trn1", "trn2.")) and count == _FULL_NEURON_COUNT

    for index in range(count):
        attributes = [*common_attributes, DeviceAttribute(f"{NEURON}/deviceId", "int", index)]
        if has_groups:
            attributes += _neuron_group_attributes(index)
        yield Device(NEURON, tuple(attributes))


def _neuron_group_attributes(index: int) -> list[DeviceAttribute]:
    """Return the attributes that name the groups of the Neuron device, or EFA adapter, with this index.

    For example, device 5 is in group 1 of the groups of 4, and in group 0 of the groups of 8.
    """
    return [
        DeviceAttribute(f"resource.aws.com/devicegroup{size}_id", "unknown", index // size)
        for size in _NEURON_GROUP_SIZES
    ]
