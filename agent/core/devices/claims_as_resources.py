"""Expresses ResourceClaims as resource requests, and a node's devices (its inventory) as amounts of those resources.

* ``devices.joinery.sh/DRIVER`` counts the devices of a driver, or their shares. All claims compete for it.
* ``claims.joinery.sh/DIGEST`` counts how many times one set of claims can be allocated. This captures the claims'
  selectors and constraints. It is left out where counting devices gives the same result.
* ``claims.joinery.sh/all-DRIVER`` keeps other new claims for a driver off a node where one claim takes all devices.
* ``claims.joinery.sh/capacity-NAME`` counts a capacity of shared devices, such as their memory.
* ``claims.joinery.sh/counter-NAME`` counts a counter of partitioned devices, for which all their partitions compete.
* ``claims.joinery.sh/paused-DIGEST`` marks the claims for which a NodePool has stopped buying. All devices provide it.
* An extended resource that a DeviceClass serves counts the devices of that class.
"""

import hashlib
import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Final

import msgspec

from agent.core.devices.allocation import (
    MOST_DEVICES,
    MOST_TIMES,
    Inventory,
    Matcher,
    Variant,
    consumption,
    count_allocations,
    is_selected,
    variants,
)
from agent.core.devices.inventories import Inventories
from agent.core.devices.unschedulable_reasons import why_no_type
from agent.core.scheduling.taints import tolerates
from agent.model.devices import CLASS_RESOURCE, ClaimSpec, Device, DeviceClass, DeviceRequest, qualified
from agent.model.names import NodeName
from agent.model.resources import ALLOCATIONS, DEVICES, TOO_MANY_DEVICES, ZERO, Resources

_WHOLE_NODE: Final = 1 << 10
"""More than a node has pods."""
_CAPACITY: Final = f"{ALLOCATIONS}capacity-"
_COUNTER: Final = f"{ALLOCATIONS}counter-"
_PAUSED: Final = f"{ALLOCATIONS}paused-"


class Demand(msgspec.Struct, frozen=True):
    """The resource requests that stand for a set of ResourceClaims."""

    requests: Resources = ZERO
    refusal: str = ""
    """Why no new node can satisfy the claims. An existing one still may."""
    alternatives: tuple[Variant, ...] = ()


def impossible(why: str) -> Demand:
    """Return a demand that no node can satisfy, with ``why`` as its refusal. It requests a made-up resource."""
    return Demand(Resources.of({_digest_resource(why): 1}), why)


def _digest_resource(content: object, prefix: str = ALLOCATIONS) -> str:
    return prefix + hashlib.sha256(msgspec.json.encode(content, order="sorted")).hexdigest()[:12]


class Amounts:
    """Converts ResourceClaims into resource requests (``demand``), and a node's devices into capacity (``supply``).

    Call ``demand`` for all pods before calling ``supply``, because ``demand`` can define new resources.
    """

    def __init__(
        self,
        classes: Sequence[DeviceClass],
        inventories: Inventories,
        matches: Matcher,
        *,
        requested: Collection[str],
        specs: Iterable[ClaimSpec],
    ) -> None:
        """Index the DeviceClasses and the devices, and find the class that serves each extended resource.

        ``requested`` names the extended resources that pods ask for. ``specs`` are all ResourceClaims in the cluster.
        """
        self._classes = {one.meta.name: one for one in classes}
        self._inventories, self._matches = inventories, matches
        self._everywhere = inventories.everywhere()
        self._demands: dict[tuple[ClaimSpec, ...], Demand] = {}
        self._nodes: dict[tuple[DeviceRequest, ...], tuple[NodeName, ...]] = {}
        self._drivers: dict[str, str] = {}
        self._counted: dict[str, tuple[Variant, ...]] = {}
        self._supplies: dict[Inventory, dict[str, int]] = {}
        self.served = {
            name: one
            for one in sorted(sorted(classes, key=lambda one: one.meta.name, reverse=True), key=_creation)
            for name in (CLASS_RESOURCE + one.meta.name, one.extended_resource)
            if name in requested
        }
        """The class behind each requested extended resource. Of several, the newest wins, then the first by name."""
        for name, one in self.served.items():
            self._counted[name] = (Variant((DeviceRequest("", one.meta.name, one.selectors),)),)
        requests = {
            r for spec in specs for request in spec.requests for r in request if r.device_class in self._classes
        }
        requests |= {DeviceRequest("", one.meta.name) for one in self.served.values()}
        self._tolerations = {request.tolerations for request in requests}
        partitioned = (one.free for one in self._everywhere if any(device.counters for device in one.free))
        self._beside_partitions = {device for free in partitioned for device in free}
        """The free devices of all nodes and types that have partitions."""
        self._counters = Counter[str]()
        """The largest request for each resource that stands for a counter."""
        self._taken_whole = {self._driver(r.device_class) for r in requests if r.count is None} - {""}
        self._shareable = {device for inventory in self._everywhere for device in inventory.free if device.is_shareable}
        self._shared = {(d.driver, capacity.name) for d in self._shareable for capacity in d.capacities}
        """The driver and the name of each capacity of shared devices."""
        self._defaulted = {
            name
            for driver, name in self._shared
            for r in requests
            if self._driver(r.device_class) == driver and all(qualified(own, driver) != name for own, _ in r.capacity)
        }
        """The capacities of shared devices for which some claim names no amount."""
        self._sizes = defaultdict[str, set[int]](set)
        """The amounts that requests consume of each capacity of shared devices."""
        self._pausable: dict[str, tuple[ClaimSpec, ...]] = {}
        self.paused: frozenset[str] = frozenset()
        """The resources for which a NodePool has stopped buying."""

    def drivers(self) -> dict[str, str]:
        """Return the driver behind each resource that counts requested devices."""
        served = {name: self._driver(one.meta.name) for name, one in self.served.items()}
        requested = (name for demand in self._demands.values() for name, _ in demand.requests.extended)
        counted = {name: name.removeprefix(DEVICES) for name in requested if name.startswith(DEVICES)}
        return {name: driver for name, driver in sorted((served | counted).items()) if driver}

    def pause_resource(self, specs: tuple[ClaimSpec, ...]) -> str:
        """Return the name of the resource by which a NodePool can stop buying for exactly these claims."""
        name = _pause_resource(specs)
        self._pausable[name] = specs
        return name

    def is_offered(self, resource: str, devices: Sequence[Device]) -> bool:
        """Return whether a node with these devices, all of them free, has any of the resource."""
        if resource.startswith(DEVICES):
            return any(DEVICES + device.driver == resource and self._is_usable(device) for device in devices)
        specs = self._pausable.get(resource)
        alternatives = self._counted.get(resource, ()) if specs is None else self.demand(specs).alternatives
        return self._fits(alternatives, [Inventory(tuple(devices))])

    def nodes_with(self, requests: tuple[DeviceRequest, ...]) -> tuple[NodeName, ...]:
        """Return the nodes that have published devices for each of the requests, whether or not they are allocated."""
        if any(request.device_class not in self._classes for request in requests):
            return ()
        if requests not in self._nodes:
            each = [tuple(variants((ClaimSpec(((request,),)),), self._classes)) for request in requests]
            nodes = ((node, [Inventory(devices)]) for node, devices in sorted(self._inventories.published.items()))
            self._nodes[requests] = tuple(node for node, there in nodes if all(self._fits(one, there) for one in each))
        return self._nodes[requests]

    def demand(self, specs: tuple[ClaimSpec, ...]) -> Demand:
        """Return the resource requests that stand for these claims together. The result is cached."""
        if specs not in self._demands:
            why = next((why for spec in specs for why in self._unsupported(spec)), "")
            self._demands[specs] = impossible(why) if why else self._compute_demand(specs)
        return self._demands[specs]

    def supply(self, inventory: Inventory) -> Mapping[str, int]:
        """Return the resource amounts that a node's free devices provide. Resources with amount 0 are left out."""
        if inventory not in self._supplies:
            amounts = self._device_counts(inventory)
            amounts.update({_CAPACITY + name: self._capacity_left(inventory, name) for name in self._sizes})
            amounts.update(self._counters_left(inventory))
            amounts.update({name: _WHOLE_NODE for name in self.paused if name.startswith(_PAUSED)})
            amounts.update(
                {
                    _all_devices_resource(driver): _WHOLE_NODE
                    for driver in self._taken_whole
                    if amounts[DEVICES + driver]
                }
            )
            amounts.update(
                {name: count_allocations(each, inventory, self._matches) for name, each in self._counted.items()}
            )
            self._supplies[inventory] = +amounts
        return self._supplies[inventory]

    def _is_usable(self, device: Device) -> bool:
        """Return whether the device has no taints, or some claim tolerates them."""
        return not device.taints or any(tolerates(tolerations, device.taints) for tolerations in self._tolerations)

    def _device_counts(self, inventory: Inventory) -> Counter[str]:
        """Return the number of free devices of each driver, by resource. A shared device counts once for each share.

        If some claim names no amount of a capacity, a share is at least the capacity's default.
        """
        counts, consumed = Counter[str](), dict(inventory.consumed)
        for number, device in enumerate(inventory.free):
            shares = [MOST_TIMES if device.is_shareable else 1]
            for one in device.capacities if device.is_shareable else ():
                default = one.total if one.default is None else one.default
                if size := (default if one.name in self._defaulted else one.least):
                    shares.append(max(0, one.total - consumed.get((number, one.name), 0)) // size)
            counts[DEVICES + device.driver] += min(shares) if self._is_usable(device) else 0
        return counts

    def _capacity_left(self, inventory: Inventory, name: str) -> int:
        """Return how much of a capacity the node's devices are sure to provide, in whichever order pods arrive.

        This can be less than the free total, because one request cannot be split across devices. A device that cannot
        be shared counts as serving one request of the largest size.
        """
        consumed, sizes = dict(inventory.consumed), self._sizes[name]
        unit, largest = math.gcd(*sizes), max(sizes)
        left = [
            max(0, one.total - consumed.get((number, name), 0)) // unit * unit
            for number, device in enumerate(inventory.free)
            for one in device.capacities
            if one.name == name and device.is_shareable and self._is_usable(device)
        ]
        unshared = (device for device in inventory.free if not device.is_shareable and self._is_usable(device))
        whole = largest * sum((device.driver, name) in self._shared for device in unshared)
        return whole + max(sum(left) - max(0, len(left) - 1) * (largest - unit), max(left, default=0))

    def _least_consumption(self, request: DeviceRequest) -> dict[str, int]:
        """Return what the request consumes of each capacity on every shared device that suits it."""
        selected = (device for device in self._shareable if is_selected(request.selectors, device, self._matches))
        return _least([consumed for device in selected if (consumed := consumption(request, device)) is not None])

    def _least_counters(self, request: DeviceRequest) -> dict[str, int]:
        """Return what the request consumes of each counter on every device that suits it, on nodes with partitions."""
        selected = (d for d in self._beside_partitions if is_selected(request.selectors, d, self._matches))
        suitable = (device for device in selected if consumption(request, device) is not None)
        return _least([{} if d.is_shareable else {c.name: c.amount for c in d.counters} for d in suitable])

    def _counters_left(self, inventory: Inventory) -> Counter[str]:
        """Return how much of each requested counter is left on the node, by resource. Without partitions, plenty."""
        totals = {(c.counter_set, c.name): c.total for device in inventory.free for c in device.counters}
        if not totals:
            return Counter({name: _WHOLE_NODE * amount for name, amount in self._counters.items() if inventory.free})
        left, consumed = Counter[str](), dict(inventory.consumed)
        for (counter_set, name), total in totals.items():
            if _COUNTER + name in self._counters:
                left[_COUNTER + name] += max(0, total - consumed.get((counter_set, name), 0))
        return left

    def _unsupported(self, spec: ClaimSpec) -> Iterator[str]:
        """Yield each reason why Joinery cannot launch a node for the claim."""
        if sum(min(r.count or 1 for r in request) for request in spec.requests) > MOST_DEVICES:
            yield f"it claims more than {MOST_DEVICES} devices in one claim, which Kubernetes never allocates"
        if spec.has_derived_attributes:
            yield "its claim has derivedAttributes, which Joinery does not evaluate"
        for name in (r.device_class for request in spec.requests for r in request):
            if (known := self._classes.get(name)) is None:
                yield f"its DeviceClass {name} does not exist; install the driver, or correct the claim"
            elif any(is_selected(known.selectors, device, self._matches) for device in self._inventories.unattached):
                yield f"the devices of its DeviceClass {name} are not tied to one node, so a new node would not help"

    def _compute_demand(self, specs: Sequence[ClaimSpec]) -> Demand:
        """Convert ResourceClaims into ordinary resource requests.

        If no instance type can satisfy the claims, the result also says why.

        Some claims need more than a number of devices, for example devices with certain attributes. For such claims
        this defines a new virtual resource, which ``supply`` reports from then on.
        """
        every = tuple(variants(specs, self._classes))
        if not every[0].requests:
            return Demand()
        # A pod has one set of requests, so of alternatives with different counts the first that can be had is planned.
        places = (self._inventories.on_sale, self._everywhere)
        first = next((v for inventories in places for v in every if self._fits((v,), inventories)), every[0])
        requests = self._requests(first)
        alike = tuple(variant for variant in every if self._requests(variant) == requests)
        for name, amount in (entry for r in first.requests for entry in self._least_consumption(r).items()):
            self._sizes[name].add(amount)
        self._counters |= Counter({name: amount for name, amount in requests.extended if name.startswith(_COUNTER)})
        has_type = self._fits(alike, self._inventories.of_type.values())
        refusal = "" if has_type else why_no_type(first, self._classes, self._inventories, self._matches)
        if refusal or not all(self._is_implied(alike, requests, inventory) for inventory in self._everywhere):
            name = _digest_resource(alike, TOO_MANY_DEVICES if self._is_too_many(first) else ALLOCATIONS)
            self._counted[name] = alike
            requests += Resources.of({name: 1})
        return Demand(requests, refusal, alike)

    def _fits(self, alternatives: tuple[Variant, ...], inventories: Iterable[Inventory]) -> bool:
        return any(count_allocations(alternatives, inventory, self._matches) for inventory in inventories)

    def _is_too_many(self, variant: Variant) -> bool:
        """Return whether a type on sale suits the variant, except that one claim would get too many of its devices."""
        unlimited = msgspec.structs.replace(variant, claims_for_all=())
        return unlimited != variant and any(
            self._fits((unlimited,), [inventory]) and not self._fits((variant,), [inventory])
            for inventory in self._inventories.on_sale
        )

    def _is_implied(self, alternatives: tuple[Variant, ...], requests: Resources, inventory: Inventory) -> bool:
        """Return whether simply counting the inventory's devices gives the right number of times that the claims fit.

        It does not if selectors or constraints rule out some of the devices.
        """
        there = self._device_counts(inventory)
        counts = [there[name] // amount for name, amount in requests.extended if name.startswith(DEVICES)]
        return bool(counts) and min(counts) == count_allocations(alternatives, inventory, self._matches)

    def _requests(self, variant: Variant) -> Resources:
        """Return the resource requests for one allocation of the variant: device counts and extended resources."""
        amounts = Counter[str]()
        for request in variant.requests:
            served = (name for name, one in self.served.items() if one.meta.name == request.device_class)
            amounts.update(dict.fromkeys(served, request.count or 1))
            consumed = self._least_consumption(request).items()
            amounts.update({_CAPACITY + name: amount * (request.count or 1) for name, amount in consumed})
            counters = self._least_counters(request).items()
            amounts.update({_COUNTER + name: amount * (request.count or 1) for name, amount in counters})
            if driver := self._driver(request.device_class):
                amounts[DEVICES + driver] += request.count or 1
                if driver in self._taken_whole:
                    amounts[_all_devices_resource(driver)] = max(
                        amounts[_all_devices_resource(driver)], 1 if request.count else _WHOLE_NODE
                    )
        return Resources.of(amounts)

    def _driver(self, device_class: str) -> str:
        """Return the name of the driver whose devices the DeviceClass selects, or "" unless there is exactly one."""
        if device_class not in self._drivers:
            selectors, drivers = self._classes[device_class].selectors, set[str]()
            for device in (d for inventory in self._everywhere for d in (*inventory.free, *inventory.taken)):
                if device.driver not in drivers and is_selected(selectors, device, self._matches):
                    drivers.add(device.driver)
            self._drivers[device_class] = drivers.pop() if len(drivers) == 1 else ""
        return self._drivers[device_class]


def _creation(device_class: DeviceClass) -> float:
    return device_class.meta.created_at.timestamp() if device_class.meta.created_at else math.inf


def _least(each: Sequence[Mapping[str, int]]) -> dict[str, int]:
    """Return the smallest amount of each name that is positive in all the mappings."""
    least = {name: min(amounts.get(name, 0) for amounts in each) for name in set[str]().union(*each)}
    return {name: amount for name, amount in least.items() if amount}


@lru_cache(maxsize=1024)
def _pause_resource(specs: tuple[ClaimSpec, ...]) -> str:
    return _digest_resource(specs, _PAUSED)


def _all_devices_resource(driver: str) -> str:
    return f"{ALLOCATIONS}all-{driver}"
