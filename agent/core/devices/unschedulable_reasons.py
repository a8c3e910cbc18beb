"""Explains why no instance type has the DRA devices that a pod claims.

A failed allocation does not tell the user what to change. So this module starts with the devices of all instance types,
and applies the conditions of a request one by one: its DeviceClass, its own selectors, its capacity, its tolerations
and its count. The first condition that leaves too few devices is reported.

The results are parts of a message about a pod, in which "it" is the pod.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from agent.core.devices.allocation import MAX_DEVICES_PER_CLAIM, ClaimVariant, Matcher, compute_consumed_capacities
from agent.core.devices.inventories import DeviceInventories
from agent.core.scheduling.taints import first_untolerated_taint, format_taint, tolerates
from agent.model.devices import Device, DeviceClass, DeviceRequest, DeviceTaintRule, SelectorError
from agent.model.kubernetes import Taint
from agent.model.reasons import pluralize

_ALLOCATION_MODE_ADVICE: Final = (
    "allocationMode All takes every matching device of a node, which can conflict with other requests, a constraint "
    f"or the limit of {MAX_DEVICES_PER_CLAIM} devices; use allocationMode ExactCount with a count instead"
)
_OVERLAY_ADVICE: Final = "a NodeOverlay can describe more devices (docs/nodes/gpu.md)"


def explain_no_instance_type(
    variant: ClaimVariant, classes: Mapping[str, DeviceClass], inventories: DeviceInventories, matches: Matcher
) -> str:
    """Return why no instance type has the devices for the variant. The caller has already found that none has.

    A variant holds the requests of a pod's ResourceClaims, with one ``firstAvailable`` alternative chosen for each.
    """
    for request in variant.requests:
        if reason := _why_request_fails(request, classes[request.device_class], inventories, matches):
            return reason

    # Each request can be met on its own, so the problem is their combination.
    attributes = " and ".join(dict.fromkeys(constraint.attribute for constraint, _ in variant.constraints))
    cause = "no known instance type has all the devices in the pod's ResourceClaims"
    cause += f" and meets their constraint on {attributes}" if attributes else " at once"
    if variant.claims_for_all:
        return f"{cause}; {_ALLOCATION_MODE_ADVICE}"
    return f"{cause}; request fewer devices{', or remove that constraint' if attributes else ''}"


def _why_request_fails(
    request: DeviceRequest, device_class: DeviceClass, inventories: DeviceInventories, matches: Matcher
) -> str:
    """Return why no instance type can meet this request on its own, or "" if one can."""
    type_inventories = list(dict.fromkeys(inventories.by_instance_type.values()))
    all_devices: list[Device] = []
    for inventory in type_inventories:
        all_devices += inventory.free
    devices = list(dict.fromkeys(all_devices))

    for index, selector in enumerate(request.selectors):
        selected = [device for device in devices if matches(selector, device) is True]
        if not selected:
            # In a variant, a request's selectors begin with those of its DeviceClass.
            if index < len(device_class.selectors):
                problem = f"no instance type is known to have devices of DeviceClass {request.device_class}"
                return f"{problem}; {_OVERLAY_ADVICE}"
            return _why_selector_fails(selector, devices, matches)
        devices = selected

    large_enough = [device for device in devices if compute_consumed_capacities(request, device) is not None]
    if not large_enough:
        capacities = " and ".join(name for name, _ in request.capacity)
        return (
            f"the pod's ResourceClaim asks for more {capacities} (in capacity.requests) than any matching device "
            f"of DeviceClass {request.device_class} has on the instance types that Joinery knows; request less"
        )

    tolerated = {device for device in large_enough if tolerates(request.tolerations, device.taints)}
    example = large_enough[0]
    if not tolerated and (taint := first_untolerated_taint(request.tolerations, example.taints)) is not None:
        advice = "remove the taint, or tolerate it in the ResourceClaim, without tolerationSeconds"
        return f"{describe_taint_source(taint, example.driver, inventories.taint_rules)}; {advice}"

    needed_count = request.count or 1  # `allocationMode: All` has no count, but needs at least one device
    best_count = 0
    for inventory in type_inventories:
        best_count = max(best_count, sum(device in tolerated for device in inventory.free))
    if best_count < needed_count:
        qualifier = " whose taints it tolerates" if len(tolerated) < len(large_enough) else ""
        return (
            f"it claims {pluralize(needed_count, 'device')} of DeviceClass {request.device_class}, and no instance "
            f"type has more than {best_count}{qualifier}"
        )
    return ""


def _why_selector_fails(selector: str, devices: Sequence[Device], matches: Matcher) -> str:
    """Return why the CEL selector is true for none of the devices."""
    results = [matches(selector, device) for device in devices]
    failures = [result for result in results if isinstance(result, SelectorError)]

    # Blame a missing attribute only if it is known for none of the devices, as is the case for a UUID.
    predictable_names = _predictable_names(devices)
    for failure in failures:
        if failure.missing and failure.missing not in predictable_names:
            return (
                f"its ResourceClaim selects devices by {failure.missing}, which is not known before a launch, so "
                "Joinery launches no node; select by another attribute"
            )

    selector_on_one_line = " ".join(selector.split())
    for failure in failures:
        if failure.error:
            return (
                f"the CEL selector `{selector_on_one_line}` in the pod's ResourceClaim cannot be evaluated: "
                f"{failure.error}; correct the selector in the ResourceClaim or its template"
            )
    return f"no instance type is known to have a device for which the CEL selector `{selector_on_one_line}` is true"


def _predictable_names(devices: Iterable[Device]) -> set[str]:
    """Return the attributes and capacities whose values are known before a launch, without their ``domain/``."""
    qualified_names: list[str] = []
    for device in devices:
        qualified_names += [attribute.name for attribute in device.attributes if attribute.kind != "unknown"]
        qualified_names += [capacity.name for capacity in device.capacities]
    return {name.partition("/")[2] for name in qualified_names}


def describe_taint_source(taint: Taint, driver: str, rules: Iterable[DeviceTaintRule]) -> str:
    """Return a message that names what puts the taint on this driver's devices on new nodes."""
    source = "a NodeOverlay"  # besides rules, only an overlay can taint a predicted device
    for rule in rules:
        rule_driver, rule_pool, _ = rule.selector
        # An empty part matches anything. A rule for a named resource pool cannot be known to apply to a new node.
        if rule.taint == taint and rule_driver in {driver, ""} and not rule_pool:
            source = f"DeviceTaintRule {rule.meta.name}"
            break
    return f"{source} taints the devices of new nodes with {format_taint(taint)}"
