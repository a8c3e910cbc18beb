"""Decodes the objects of dynamic resource allocation (DRA), by which pods ask for devices such as GPUs.

A driver publishes a node's devices in ResourceSlices. A ResourceClaim, perhaps made from a ResourceClaimTemplate,
requests devices of a DeviceClass, and a DeviceTaintRule takes devices out of service. The decoders for these five kinds
are at the end of the file. In this module, a *claim* is a ResourceClaim.

A NodeOverlay can describe the devices of an instance type of which no node exists yet. ``parse_overlay_devices`` parses
that description, which has nearly the same format as a ResourceSlice's devices.

The structs mirror k8s.io/api/resource/v1, and their fields are its JSON keys. Each ``model`` method converts to a value
of ``agent.model.devices``, in which all quantities are in thousandths.
"""

from typing import Final, Literal

import msgspec

from agent.model.devices import (
    CapacityAmounts,
    CounterConsumption,
    CounterSets,
    Device,
    DeviceAllocation,
    DeviceAttribute,
    DeviceCapacity,
    DeviceClass,
    DeviceConstraint,
    DeviceRequest,
    DeviceTaintRule,
    ResourceClaim,
    ResourceClaimSpec,
    ResourceClaimTemplate,
    ResourceSlice,
    qualify_name,
)
from agent.model.kubernetes import Taint
from agent.model.names import NodeName
from agent.model.quantity import QuantityError, parse_cpu_milli
from agent.wire.affinity import NodeSelector
from agent.wire.common_fields import WireDecodeError, WireMeta
from agent.wire.decoder_factory import make_decoder
from agent.wire.pod_spec import WireToleration

API_VERSION: Final = "resource.k8s.io/v1"
TAINT_RULE_VERSIONS: Final = (API_VERSION, "resource.k8s.io/v1beta2", "resource.k8s.io/v1alpha3")
"""The API versions of DeviceTaintRule, since Kubernetes 1.37, 1.36 and 1.33. The last two are off by default."""
_MAX_PARTITIONS: Final = 128
"""Joinery's own limit for one physical device in a NodeOverlay."""
_EXTENDED_RESOURCE_ANNOTATION: Final = "resource.kubernetes.io/extended-resource-claim"
"""Marks a claim that kube-scheduler created for a pod's extended resources, such as ``nvidia.com/gpu``."""


class _AttributeValue(msgspec.Struct):
    """The value of a device's attribute. Only one of the fields is set."""

    string: str | None = None
    number: int | None = msgspec.field(default=None, name="int")
    flag: bool | None = msgspec.field(default=None, name="bool")
    version: str | None = None
    unknown: bool = False
    """Not part of Kubernetes' API. A NodeOverlay sets it for a value that only a running node knows."""

    def model(self, name: str) -> DeviceAttribute | None:
        """Return this value as the attribute ``name``, or None for a type that is not decoded, such as a list."""
        if self.string is not None:
            return DeviceAttribute(name, "string", self.string)
        if self.number is not None:
            return DeviceAttribute(name, "int", self.number)
        if self.flag is not None:
            return DeviceAttribute(name, "bool", self.flag)
        if self.version is not None:
            return DeviceAttribute(name, "version", self.version)
        if self.unknown:
            return DeviceAttribute(name, "unknown", 0)
        return None


def _parse_thousandths(quantity: str | int) -> int:
    """Parse a quantity into thousandths. Raises ``WireDecodeError`` if it is invalid or negative."""
    try:
        amount = parse_cpu_milli(str(quantity))  # despite its name, it parses any quantity
    except QuantityError as error:
        raise WireDecodeError(str(error)) from error
    if amount < 0:
        raise WireDecodeError(f"the capacity {quantity} must not be negative")
    return amount


def _parse_capacity_amounts(quantities: dict[str, str | int] | None) -> CapacityAmounts:
    return tuple(sorted((name, _parse_thousandths(quantity)) for name, quantity in (quantities or {}).items()))


class _ValidRange(msgspec.Struct):
    min: str | int | None = None
    max: str | int | None = None
    step: str | int | None = None


class _RequestPolicy(msgspec.Struct, rename="camel"):
    default: str | int | None = None
    valid_range: _ValidRange | None = None
    valid_values: tuple[str | int, ...] | None = None


class _Capacity(msgspec.Struct, rename="camel"):
    value: str | int
    request_policy: _RequestPolicy | None = None

    def model(self, name: str) -> DeviceCapacity:
        policy = self.request_policy or _RequestPolicy()
        valid_range = policy.valid_range or _ValidRange()
        return DeviceCapacity(
            name,
            _parse_thousandths(self.value),
            default=None if policy.default is None else _parse_thousandths(policy.default),
            minimum=_parse_thousandths(valid_range.min or 0),
            step=_parse_thousandths(valid_range.step or 0),
            maximum=None if valid_range.max is None else _parse_thousandths(valid_range.max),
            valid_values=tuple(sorted(map(_parse_thousandths, policy.valid_values or ()))),
        )


class _Counter(msgspec.Struct):
    value: str | int = 0


class _CounterConsumption(msgspec.Struct, rename="camel"):
    counter_set: str
    counters: dict[str, _Counter] | None = None


class _CounterSet(msgspec.Struct):
    name: str
    counters: dict[str, _Counter] | None = None


def _counter_totals(counter_sets: tuple[_CounterSet, ...] | None, driver: str) -> CounterSets:
    """Convert ``sharedCounters``: the amounts, such as memory, that the partitions of a physical device draw from."""
    totals = {}
    for counter_set in counter_sets or ():
        for name, counter in (counter_set.counters or {}).items():
            totals[counter_set.name, qualify_name(name, driver)] = _parse_thousandths(counter.value)
    return totals


class _Taint(msgspec.Struct):
    key: str
    effect: str
    value: str | None = None

    def model(self) -> Taint | None:
        """Convert the taint to its model, or return None if its effect does not prevent allocation."""
        return Taint(self.key, self.effect, self.value or "") if self.effect in {"NoSchedule", "NoExecute"} else None


class _Device(msgspec.Struct, rename="camel"):
    """An entry of ``spec.devices`` in a ResourceSlice."""

    name: str = ""
    attributes: dict[str, _AttributeValue] | None = None
    capacity: dict[str, _Capacity] | None = None
    consumes_counters: tuple[_CounterConsumption, ...] | None = None
    allow_multiple_allocations: bool | None = None
    taints: tuple[_Taint, ...] | None = None

    def model(self, driver: str) -> Device:
        """Convert the device to its model. Raises ``WireDecodeError`` if a quantity is invalid.

        ``driver`` is the domain of the attribute, counter and capacity names that have none.
        """
        attributes = []
        for name, value in (self.attributes or {}).items():
            attribute = value.model(qualify_name(name, driver))
            if attribute is not None:
                attributes.append(attribute)

        counters = []
        for consumption in self.consumes_counters or ():
            for name, counter in (consumption.counters or {}).items():
                amount = _parse_thousandths(counter.value)
                counters.append(CounterConsumption(consumption.counter_set, qualify_name(name, driver), amount))

        taints = [taint.model() for taint in self.taints or ()]
        capacities = [capacity.model(qualify_name(name, driver)) for name, capacity in (self.capacity or {}).items()]
        return Device(
            driver=driver,
            attributes=tuple(attributes),
            counters=tuple(counters),
            is_shareable=bool(self.allow_multiple_allocations),
            taints=tuple(taint for taint in taints if taint is not None),
            capacities=tuple(capacities),
        )


class _PhysicalDevice(_Device):
    """A NodeOverlay's description of one physical device.

    An ordinary device uses only the inherited fields. One that can be partitioned lists its partitions in ``devices``.
    """

    devices: tuple[_Device, ...] | None = None
    shared_counters: tuple[_CounterSet, ...] | None = None


def parse_overlay_devices(text: str, driver: str) -> tuple[Device, ...]:
    """Parse a NodeOverlay's JSON description of a physical device. Return the devices that a driver publishes for it.

    Raises ``WireDecodeError`` if the description is invalid.
    """
    decode = make_decoder(_PhysicalDevice, lambda wire: wire)
    physical_device = decode(text.encode())
    if len(physical_device.devices or ()) > _MAX_PARTITIONS:
        raise WireDecodeError(f"it has more than {_MAX_PARTITIONS} devices")

    totals = _counter_totals(physical_device.shared_counters, driver)
    entries = physical_device.devices or (physical_device,)
    devices = [entry.model(driver) for entry in entries]
    for device in devices:
        for counter in device.counters:
            if (counter.counter_set, counter.name) not in totals:
                short_name = counter.name.partition("/")[2]  # without the driver's domain
                raise WireDecodeError(
                    f"a device uses counter '{short_name}' of counter set '{counter.counter_set}', which "
                    "sharedCounters does not define; add the counter there, or correct the name"
                )
    return tuple(device.with_totals(totals, driver) for device in devices)


class _Pool(msgspec.Struct, rename="camel"):
    name: str
    generation: int = 0
    resource_slice_count: int = 1


class _SliceSpec(msgspec.Struct, rename="camel"):
    driver: str
    pool: _Pool
    node_name: str | None = None
    devices: tuple[_Device, ...] | None = None
    shared_counters: tuple[_CounterSet, ...] | None = None


class _Slice(msgspec.Struct):
    metadata: WireMeta
    spec: _SliceSpec

    def model(self) -> ResourceSlice:
        spec = self.spec
        return ResourceSlice(
            meta=self.metadata.model(keep=frozenset()),
            driver=spec.driver,
            pool=spec.pool.name,
            generation=spec.pool.generation,
            slices_in_pool=spec.pool.resource_slice_count,
            node_name=NodeName(spec.node_name) if spec.node_name else None,
            devices={device.name: device.model(spec.driver) for device in spec.devices or ()},
            counter_sets=_counter_totals(spec.shared_counters, spec.driver),
        )


class _TaintSelector(msgspec.Struct, rename="camel"):
    driver: str | None = None
    pool: str | None = None
    device: str | None = None
    device_class_name: str | None = None
    selectors: tuple[msgspec.Raw, ...] | None = None


class _TaintRuleSpec(msgspec.Struct, rename="camel"):
    taint: _Taint
    device_selector: _TaintSelector | None = None


class _TaintRule(msgspec.Struct):
    metadata: WireMeta
    spec: _TaintRuleSpec

    def model(self) -> DeviceTaintRule:
        """Convert the rule to its model. A rule that selects no device, or cannot be evaluated, gets no taint."""
        meta = self.metadata.model(keep=frozenset())
        selector = self.spec.device_selector
        # Selecting by class or by CEL ended with Kubernetes 1.34, so such rules are ignored.
        if selector is None or selector.device_class_name or selector.selectors:
            return DeviceTaintRule(meta)
        device_id = (selector.driver or "", selector.pool or "", selector.device or "")  # "" matches any
        return DeviceTaintRule(meta, self.spec.taint.model(), device_id)


class _Cel(msgspec.Struct):
    expression: str


class _Selector(msgspec.Struct):
    cel: _Cel


class _DeviceClassSpec(msgspec.Struct, rename="camel"):
    selectors: tuple[_Selector, ...] | None = None
    extended_resource_name: str | None = None


class _DeviceClass(msgspec.Struct):
    metadata: WireMeta
    spec: _DeviceClassSpec | None = None

    def model(self) -> DeviceClass:
        spec = self.spec or _DeviceClassSpec()
        selectors = tuple(selector.cel.expression for selector in spec.selectors or ())
        return DeviceClass(self.metadata.model(keep=frozenset()), selectors, spec.extended_resource_name or "")


class _CapacityRequests(msgspec.Struct):
    requests: dict[str, str | int] | None = None


class _Toleration(WireToleration, rename="camel"):
    operator: Literal["Equal", "Exists", ""] | None = None
    toleration_seconds: int | None = None

    @property
    def only_delays_eviction(self) -> bool:
        """Whether the toleration lets a pod use a tainted device only for a limited time."""
        return self.effect == "NoExecute" and self.toleration_seconds is not None


class _ExactRequest(msgspec.Struct, rename="camel"):
    """The ``exactly`` of a device request, or an entry of its ``firstAvailable``. Only the latter has a ``name``."""

    device_class_name: str
    name: str = ""
    selectors: tuple[_Selector, ...] | None = None
    allocation_mode: Literal["ExactCount", "All"] | None = None
    count: int | None = None
    admin_access: bool | None = None
    capacity: _CapacityRequests | None = None
    tolerations: tuple[_Toleration, ...] | None = None
    derived_attributes: tuple[msgspec.Raw, ...] | None = None

    def model(self, request: str) -> DeviceRequest:
        """Convert one alternative of the device request named ``request`` to its model.

        Raises ``WireDecodeError`` if the count is negative.
        """
        count = self.count or 1  # Kubernetes' default
        if count < 1:
            raise WireDecodeError(f"the count of request {request} must be greater than zero")
        tolerations = [entry.model() for entry in self.tolerations or () if not entry.only_delays_eviction]
        return DeviceRequest(
            name=f"{request}/{self.name}" if self.name else request,
            device_class=self.device_class_name,
            selectors=tuple(selector.cel.expression for selector in self.selectors or ()),
            count=None if self.allocation_mode == "All" else count,
            capacity=_parse_capacity_amounts(self.capacity.requests if self.capacity else None),
            tolerations=tuple(tolerations),
        )


class _Request(msgspec.Struct, rename="camel"):
    name: str
    exactly: _ExactRequest | None = None
    first_available: tuple[_ExactRequest, ...] | None = None

    @property
    def alternatives(self) -> tuple[_ExactRequest, ...]:
        """The ways to satisfy the request, in order of preference. Raises ``WireDecodeError`` if there is none."""
        if self.exactly is not None:
            return (self.exactly,)
        if not self.first_available:
            raise WireDecodeError(
                f"device request '{self.name}' must set either the field 'exactly' or the field 'firstAvailable' "
                f"({API_VERSION} format)"
            )
        return self.first_available


class _Constraint(msgspec.Struct, rename="camel"):
    requests: tuple[str, ...] | None = None
    match_attribute: str | None = None
    distinct_attribute: str | None = None

    def model(self) -> DeviceConstraint:
        attribute = self.match_attribute or self.distinct_attribute or ""
        return DeviceConstraint(attribute, self.requests or (), is_distinct=not self.match_attribute)


class _DeviceClaim(msgspec.Struct):
    requests: tuple[_Request, ...] | None = None
    constraints: tuple[_Constraint, ...] | None = None


class _ClaimSpec(msgspec.Struct):
    devices: _DeviceClaim | None = None

    def model(self) -> ResourceClaimSpec:
        devices = self.devices or _DeviceClaim()
        requests = devices.requests or ()
        # A request with adminAccess needs a device, but does not take it from other pods. So it is listed separately.
        # Kubernetes allows adminAccess only in ``exactly``, which is then the only alternative.
        ordinary_requests = [request for request in requests if not request.alternatives[0].admin_access]
        alternatives_per_request = []
        for request in ordinary_requests:
            alternatives_per_request.append(tuple(entry.model(request.name) for entry in request.alternatives))

        admin_requests = []
        has_derived_attributes = False
        for request in requests:
            if request.exactly is not None and request.exactly.admin_access:
                admin_requests.append(request.exactly.model(request.name))
            if any(entry.derived_attributes for entry in request.alternatives):
                has_derived_attributes = True

        return ResourceClaimSpec(
            requests=tuple(alternatives_per_request),
            constraints=tuple(constraint.model() for constraint in devices.constraints or ()),
            admin_requests=tuple(admin_requests),
            has_derived_attributes=has_derived_attributes,
        )


class _AllocatedDevice(msgspec.Struct, rename="camel"):
    driver: str
    pool: str
    device: str
    admin_access: bool | None = None
    consumed_capacity: dict[str, str | int] | None = None


class _AllocatedDevices(msgspec.Struct):
    results: tuple[_AllocatedDevice, ...] | None = None


class _Allocation(msgspec.Struct, rename="camel"):
    devices: _AllocatedDevices | None = None
    node_selector: NodeSelector | None = None


class _Consumer(msgspec.Struct):
    resource: str = ""


class _ClaimStatus(msgspec.Struct, rename="camel"):
    allocation: _Allocation | None = None
    reserved_for: tuple[_Consumer, ...] | None = None

    def model(self) -> DeviceAllocation | None:
        """Return the claim's allocation, or None if it has none. Devices allocated for admin access are left out."""
        if self.allocation is None:
            return None
        results = (self.allocation.devices or _AllocatedDevices()).results or ()
        devices = []
        for result in results:
            if not result.admin_access:
                device_id = (result.driver, result.pool, result.device)
                devices.append((device_id, _parse_capacity_amounts(result.consumed_capacity)))
        return DeviceAllocation(
            devices=tuple(devices),
            terms=(self.allocation.node_selector or NodeSelector()).model(),
            has_other_consumers=any(consumer.resource != "pods" for consumer in self.reserved_for or ()),
        )


class _Claim(msgspec.Struct):
    metadata: WireMeta
    spec: _ClaimSpec
    status: _ClaimStatus | None = None

    def model(self) -> ResourceClaim:
        allocation = self.status.model() if self.status is not None else None
        is_for_extended_resources = _EXTENDED_RESOURCE_ANNOTATION in (self.metadata.annotations or {})
        owning_pod = self.metadata.controller if is_for_extended_resources else None
        pod_uid = (owning_pod.uid or "") if owning_pod is not None else ""
        return ResourceClaim(self.metadata.model(keep=frozenset()), self.spec.model(), allocation, pod_uid)


class _TemplateSpec(msgspec.Struct):
    spec: _ClaimSpec


class _Template(msgspec.Struct):
    metadata: WireMeta
    spec: _TemplateSpec

    def model(self) -> ResourceClaimTemplate:
        return ResourceClaimTemplate(self.metadata.model(keep=frozenset()), self.spec.spec.model())


device_class: Final = make_decoder(_DeviceClass, _DeviceClass.model)
resource_slice: Final = make_decoder(_Slice, _Slice.model)
resource_claim: Final = make_decoder(_Claim, _Claim.model)
resource_claim_template: Final = make_decoder(_Template, _Template.model)
device_taint_rule: Final = make_decoder(_TaintRule, _TaintRule.model)
