"""Explains why no instance type has the devices that a pod claims."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from agent.core.devices.allocation import MOST_DEVICES, Matcher, Variant, consumption
from agent.core.devices.inventories import Inventories
from agent.core.scheduling.taints import describe, tolerates, untolerated
from agent.model.devices import Device, DeviceClass, DeviceTaintRule, Undecided
from agent.model.kubernetes import Taint
from agent.model.reasons import count

_ALL: Final = (
    "allocationMode All takes every matching device of a node, whatever else is claimed or constrained, and a claim "
    f"gets at most {MOST_DEVICES}; use count"
)
_OVERLAY: Final = "a NodeOverlay can describe more devices (docs/nodes/gpu.md)"


def why_no_type(
    variant: Variant, classes: Mapping[str, DeviceClass], inventories: Inventories, matches: Matcher
) -> str:
    """Return why no instance type has the devices that the variant asks for."""
    of_types = list(dict.fromkeys(inventories.of_type.values()))
    for request in variant.requests:
        devices = list(dict.fromkeys(device for inventory in of_types for device in inventory.free))
        of_class = len(classes[request.device_class].selectors)
        for number, selector in enumerate(request.selectors):
            if not (selected := [device for device in devices if matches(selector, device) is True]):
                unknown = f"no instance type is known to have devices of DeviceClass {request.device_class}"
                return _why_no_match(selector, devices, matches) if number >= of_class else f"{unknown}; {_OVERLAY}"
            devices = selected
        if not (devices := [device for device in devices if consumption(request, device) is not None]):
            asked = " and ".join(name for name, _ in request.capacity)
            return f"no instance type is known to have a device with as much {asked} as its capacity.requests ask"
        usable = {device for device in devices if tolerates(request.tolerations, device.taints)}
        if not usable and (taint := untolerated(request.tolerations, devices[0].taints)) is not None:
            advice = "remove the taint, or tolerate it in the claim without tolerationSeconds"
            return f"{who_taints(taint, devices[0].driver, inventories.taint_rules)}; {advice}"
        most = max((sum(device in usable for device in inventory.free) for inventory in of_types), default=0)
        if most < (request.count or 1):
            wanted = count(request.count or 1, "device")
            which = " whose taints it tolerates" if len(usable) < len(devices) else ""
            return f"it claims {wanted} of DeviceClass {request.device_class}, and no type has more than {most}{which}"
    attributes = " and ".join(dict.fromkeys(constraint.attribute for constraint, _ in variant.constraints))
    together = f"with its constraint on {attributes}" if attributes else "together"
    advice = f"; {_ALL}" if variant.claims_for_all else ""
    return f"no instance type is known to have all the devices that it claims {together}{advice}"


def who_taints(taint: Taint, driver: str, rules: Iterable[DeviceTaintRule]) -> str:
    """Return a sentence that names the source of a taint on this driver's devices on new nodes."""
    for_all_pools = {(driver, ""), ("", "")}
    named = (f"DeviceTaintRule {r.meta.name}" for r in rules if r.taint == taint and r.selector[:2] in for_all_pools)
    return f"{next(named, 'a NodeOverlay')} taints the devices of new nodes with {describe(taint)}"


def _why_no_match(selector: str, devices: Sequence[Device], matches: Matcher) -> str:
    """Return why the selector matches none of the devices."""
    verdicts = [matches(selector, device) for device in devices]
    text, undecided = " ".join(selector.split()), [one for one in verdicts if isinstance(one, Undecided)]
    known = {a.name.partition("/")[2] for device in devices for a in device.attributes if a.kind != "unknown"}
    known |= {capacity.name.partition("/")[2] for device in devices for capacity in device.capacities}
    if missing := next((one.missing for one in undecided if one.missing and one.missing not in known), ""):
        return f"it selects devices by {missing}: no new node can promise that"
    if error := next((one.error for one in undecided if one.error), ""):
        return f"its selector `{text}` cannot be evaluated: {error}"
    return f"no instance type is known to have a device for which `{text}` is true"
