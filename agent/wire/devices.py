"""Decodes the objects of dynamic resource allocation (k8s.io/api/resource/v1)."""

from collections.abc import Iterator
from typing import Final, Literal

import msgspec

from agent.model.devices import (
    Allocation,
    Attribute,
    Capacity,
    CapacityAmounts,
    ClaimSpec,
    CounterSets,
    CounterUse,
    Device,
    DeviceClass,
    DeviceConstraint,
    DeviceRequest,
    DeviceTaintRule,
    ResourceClaim,
    ResourceClaimTemplate,
    ResourceSlice,
    qualified,
)
from agent.model.kubernetes import Taint
from agent.model.names import NodeName
from agent.model.quantity import QuantityError, parse_cpu_milli
from agent.wire.affinity import NodeSelector
from agent.wire.common_fields import WireFault, WireMeta
from agent.wire.decoder_factory import reader
from agent.wire.pods import WireToleration

API_VERSION: Final = "resource.k8s.io/v1"
TAINT_RULE_VERSIONS: Final = (API_VERSION, "resource.k8s.io/v1beta2", "resource.k8s.io/v1alpha3")
"""The APIs that have DeviceTaintRules since Kubernetes 1.37, 1.36 and 1.33. The last two are off by default."""
_MOST_PARTITIONS: Final = 128
"""Our own limit for one physical device in a NodeOverlay."""
_EXTENDED: Final = "resource.kubernetes.io/extended-resource-claim"


class _Value(msgspec.Struct):
    string: str | None = None
    number: int | None = msgspec.field(default=None, name="int")
    flag: bool | None = msgspec.field(default=None, name="bool")
    version: str | None = None
    unknown: bool = False
    """Only in a NodeOverlay."""

    def model(self, name: str) -> Iterator[Attribute]:
        """Yield this value as one attribute called ``name``. Yields nothing if the value is a list."""
        if self.string is not None:
            yield Attribute(name, "string", self.string)
        elif self.number is not None:
            yield Attribute(name, "int", self.number)
        elif self.flag is not None:
            yield Attribute(name, "bool", self.flag)
        elif self.version is not None:
            yield Attribute(name, "version", self.version)
        elif self.unknown:
            yield Attribute(name, "unknown", 0)


def _thousandths(quantity: str | int) -> int:
    """Parse a quantity into thousandths. Raises ``WireFault`` if it is invalid or negative."""
    try:
        amount = parse_cpu_milli(str(quantity))
    except QuantityError as error:
        raise WireFault(str(error)) from error
    if amount < 0:
        raise WireFault(f"the capacity {quantity} must not be negative")
    return amount


def _amounts(quantities: dict[str, str | int] | None) -> CapacityAmounts:
    return tuple(sorted((name, _thousandths(quantity)) for name, quantity in (quantities or {}).items()))


class _Range(msgspec.Struct):
    min: str | int | None = None
    max: str | int | None = None
    step: str | int | None = None


class _Policy(msgspec.Struct, rename="camel"):
    default: str | int | None = None
    valid_range: _Range | None = None
    valid_values: tuple[str | int, ...] | None = None


class _Capacity(msgspec.Struct, rename="camel"):
    value: str | int
    request_policy: _Policy | None = None

    def model(self, name: str) -> Capacity:
        policy = self.request_policy or _Policy()
        valid = policy.valid_range or _Range()
        return Capacity(
            name,
            _thousandths(self.value),
            default=None if policy.default is None else _thousandths(policy.default),
            least=_thousandths(valid.min or 0),
            step=_thousandths(valid.step or 0),
            most=None if valid.max is None else _thousandths(valid.max),
            valid_values=tuple(sorted(map(_thousandths, policy.valid_values or ()))),
        )


class _Counter(msgspec.Struct):
    value: str | int = 0


class _Consumption(msgspec.Struct, rename="camel"):
    counter_set: str
    counters: dict[str, _Counter] | None = None


class _CounterSet(msgspec.Struct):
    name: str
    counters: dict[str, _Counter] | None = None


def _counter_sets(sets: tuple[_CounterSet, ...] | None, driver: str) -> CounterSets:
    return {
        (one.name, qualified(name, driver)): _thousandths(counter.value)
        for one in sets or ()
        for name, counter in (one.counters or {}).items()
    }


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
    attributes: dict[str, _Value] | None = None
    capacity: dict[str, _Capacity] | None = None
    consumes_counters: tuple[_Consumption, ...] | None = None
    allow_multiple_allocations: bool | None = None
    taints: tuple[_Taint, ...] | None = None

    def model(self, driver: str) -> Device:
        """Convert the device to its model. Raises ``WireFault`` if a capacity is invalid."""
        attributes = (self.attributes or {}).items()
        return Device(
            driver,
            tuple(one for name, value in attributes for one in value.model(qualified(name, driver))),
            tuple(
                CounterUse(used.counter_set, qualified(name, driver), _thousandths(counter.value))
                for used in self.consumes_counters or ()
                for name, counter in (used.counters or {}).items()
            ),
            bool(self.allow_multiple_allocations),
            tuple(filter(None, (taint.model() for taint in self.taints or ()))),
            tuple(capacity.model(qualified(name, driver)) for name, capacity in (self.capacity or {}).items()),
        )


class _Described(_Device):
    """One physical device: an ordinary device, or its partitions with their counters."""

    devices: tuple[_Device, ...] | None = None
    shared_counters: tuple[_CounterSet, ...] | None = None


def described_devices(text: str, driver: str) -> tuple[Device, ...]:
    """Parse a NodeOverlay's JSON description of a physical device. Return the devices that a driver publishes for it.

    Raises ``WireFault`` if the description is invalid.
    """
    described = reader(_Described, lambda wire: wire)(text.encode())
    if len(described.devices or ()) > _MOST_PARTITIONS:
        raise WireFault(f"it has more than {_MOST_PARTITIONS} devices")
    sets = _counter_sets(described.shared_counters, driver)
    devices = tuple(device.model(driver) for device in described.devices or (described,))
    for use in (use for device in devices for use in device.counters):
        if (use.counter_set, use.name) not in sets:
            raise WireFault(f"sharedCounters has no set {use.counter_set} with a counter {use.name.partition('/')[2]}")
    return tuple(device.with_totals(sets, driver) for device in devices)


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
        spec, pool = self.spec, self.spec.pool
        return ResourceSlice(
            self.metadata.model(frozenset()),
            spec.driver,
            pool.name,
            pool.generation,
            pool.resource_slice_count,
            NodeName(spec.node_name) if spec.node_name else None,
            {device.name: device.model(spec.driver) for device in spec.devices or ()},
            _counter_sets(spec.shared_counters, spec.driver),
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
        """Convert the rule to its model. Selecting by class or CEL ended with Kubernetes 1.34, and is ignored."""
        meta, of = self.metadata.model(frozenset()), self.spec.device_selector
        if of is None or of.device_class_name or of.selectors:
            return DeviceTaintRule(meta)
        return DeviceTaintRule(meta, self.spec.taint.model(), (of.driver or "", of.pool or "", of.device or ""))


class _Cel(msgspec.Struct):
    expression: str


class _Selector(msgspec.Struct):
    cel: _Cel


class _ClassSpec(msgspec.Struct, rename="camel"):
    selectors: tuple[_Selector, ...] | None = None
    extended_resource_name: str | None = None


class _Class(msgspec.Struct):
    metadata: WireMeta
    spec: _ClassSpec | None = None

    def model(self) -> DeviceClass:
        spec = self.spec or _ClassSpec()
        selectors = tuple(selector.cel.expression for selector in spec.selectors or ())
        return DeviceClass(self.metadata.model(frozenset()), selectors, spec.extended_resource_name or "")


class _CapacityRequests(msgspec.Struct):
    requests: dict[str, str | int] | None = None


class _Toleration(WireToleration, rename="camel"):
    operator: Literal["Equal", "Exists", ""] | None = None
    toleration_seconds: int | None = None

    @property
    def only_delays_eviction(self) -> bool:
        return self.effect == "NoExecute" and self.toleration_seconds is not None


class _Exactly(msgspec.Struct, rename="camel"):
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

        Raises ``WireFault`` if the count is negative.
        """
        if (self.count or 1) < 1:
            raise WireFault(f"the count of request {request} must be greater than zero")
        return DeviceRequest(
            f"{request}/{self.name}" if self.name else request,
            self.device_class_name,
            tuple(selector.cel.expression for selector in self.selectors or ()),
            None if self.allocation_mode == "All" else self.count or 1,
            _amounts(self.capacity.requests if self.capacity else None),
            tuple(one.model() for one in self.tolerations or () if not one.only_delays_eviction),
        )


class _Request(msgspec.Struct, rename="camel"):
    name: str
    exactly: _Exactly | None = None
    first_available: tuple[_Exactly, ...] | None = None

    @property
    def alternatives(self) -> tuple[_Exactly, ...]:
        if self.exactly is not None:
            return (self.exactly,)
        if not self.first_available:
            raise WireFault(f"request {self.name} needs exactly or firstAvailable, as in {API_VERSION}")
        return self.first_available


class _Constraint(msgspec.Struct, rename="camel"):
    requests: tuple[str, ...] | None = None
    match_attribute: str | None = None
    distinct_attribute: str | None = None

    def model(self) -> DeviceConstraint:
        attribute = self.match_attribute or self.distinct_attribute or ""
        return DeviceConstraint(attribute, self.requests or (), is_distinct=not self.match_attribute)


class _Devices(msgspec.Struct):
    requests: tuple[_Request, ...] | None = None
    constraints: tuple[_Constraint, ...] | None = None


class _ClaimSpec(msgspec.Struct):
    devices: _Devices | None = None

    def model(self) -> ClaimSpec:
        devices = self.devices or _Devices()
        requests = devices.requests or ()
        ordinary = [request for request in requests if not request.alternatives[0].admin_access]
        return ClaimSpec(
            tuple(tuple(one.model(request.name) for one in request.alternatives) for request in ordinary),
            tuple(constraint.model() for constraint in devices.constraints or ()),
            tuple(r.exactly.model(r.name) for r in requests if r.exactly is not None and r.exactly.admin_access),
            any(one.derived_attributes for request in requests for one in request.alternatives),
        )


class _Result(msgspec.Struct, rename="camel"):
    driver: str
    pool: str
    device: str
    admin_access: bool | None = None
    consumed_capacity: dict[str, str | int] | None = None


class _Results(msgspec.Struct):
    results: tuple[_Result, ...] | None = None


class _Allocation(msgspec.Struct, rename="camel"):
    devices: _Results | None = None
    node_selector: NodeSelector | None = None


class _Consumer(msgspec.Struct):
    resource: str = ""


class _ClaimStatus(msgspec.Struct, rename="camel"):
    allocation: _Allocation | None = None
    reserved_for: tuple[_Consumer, ...] | None = None

    def model(self) -> Allocation | None:
        """Return the claim's allocation, or None if it has none. Devices allocated for admin access are left out."""
        if self.allocation is None:
            return None
        results = (self.allocation.devices or _Results()).results or ()
        return Allocation(
            tuple(((r.driver, r.pool, r.device), _amounts(r.consumed_capacity)) for r in results if not r.admin_access),
            (self.allocation.node_selector or NodeSelector()).model(),
            any(consumer.resource != "pods" for consumer in self.reserved_for or ()),
        )


class _Claim(msgspec.Struct):
    metadata: WireMeta
    spec: _ClaimSpec
    status: _ClaimStatus | None = None

    def model(self) -> ResourceClaim:
        allocation = self.status.model() if self.status is not None else None
        owner = self.metadata.controller if _EXTENDED in (self.metadata.annotations or {}) else None
        pod = (owner is not None and owner.uid) or ""
        return ResourceClaim(self.metadata.model(frozenset()), self.spec.model(), allocation, pod)


class _TemplateSpec(msgspec.Struct):
    spec: _ClaimSpec


class _Template(msgspec.Struct):
    metadata: WireMeta
    spec: _TemplateSpec

    def model(self) -> ResourceClaimTemplate:
        return ResourceClaimTemplate(self.metadata.model(frozenset()), self.spec.spec.model())


device_class: Final = reader(_Class, _Class.model)
resource_slice: Final = reader(_Slice, _Slice.model)
resource_claim: Final = reader(_Claim, _Claim.model)
resource_claim_template: Final = reader(_Template, _Template.model)
device_taint_rule: Final = reader(_TaintRule, _TaintRule.model)

KINDS: Final = (
    ("DeviceClass", "deviceclasses", device_class),
    ("ResourceSlice", "resourceslices", resource_slice),
    ("ResourceClaim", "resourceclaims", resource_claim),
    ("ResourceClaimTemplate", "resourceclaimtemplates", resource_claim_template),
)
"""Kind, plural and reader, in the order of the first fields of ``DeviceObjects``."""
