"""Simulates CreateFleet of type instant by means of RunInstances.

Moto's own CreateFleet drops security groups, profile, metadata options, disks and the client token, always takes the
first override and never lacks capacity. Here the launch template's data and each override become a RunInstances
request. They are tried in the order of the allocation strategy, and those that fail are listed among the errors.
"""

import time
import uuid
from collections.abc import Callable
from xml.etree import ElementTree as ET

from agent.sim.aws import moto_backends
from agent.sim.aws.capacity_reservations import BLOCK, INTERRUPTIBLE, MARKET
from agent.sim.aws.instance_states import Delays
from agent.sim.aws.prices import price
from agent.sim.aws.query_protocol import (
    AwsCall,
    AwsResponse,
    Form,
    document,
    element,
    first_text,
    numbered,
    query_error,
)
from agent.sim.aws.run_instances import InstanceLauncher

OK = 200
_CODES = {"Unsupported": "InvalidFleetConfiguration"}
"""Maps an error code of RunInstances to the one that CreateFleet uses instead."""
_NAMED_ONCE = {
    "AuthFailure.ServiceLinkedRoleCreationNotPermitted",
    "Blocked",
    "InternalError",
    "MaxFleetCountExceeded",
    "MaxSpotInstanceCountExceeded",
    "RequestLimitExceeded",
    "UnauthorizedOperation",
    "VcpuLimitExceeded",
}
"""Causes that do not lie in one offering. EC2 is known to name throttling only once; for the others it is assumed."""
_SEE_OTHER_ERROR = ("UnfulfillableCapacity", "Not launched; review errors of the other overrides.")
_DATA = "LaunchTemplateData."
_MARKETS = {BLOCK: BLOCK, "reserved-capacity": INTERRUPTIBLE}
"""The market type that the launch template must have, by the fleet's capacity type."""
_STRATEGIES = {
    "OnDemandOptions": {"lowest-price", "prioritized"},
    "SpotOptions": {
        "lowest-price",
        "diversified",
        "capacity-optimized",
        "capacity-optimized-prioritized",
        "price-capacity-optimized",
    },
}


class SimulatedFleets:
    """Simulates CreateFleet, and keeps the data of the launch templates that it needs."""

    def __init__(self, launches: InstanceLauncher, region: str, delays: Callable[[], Delays]) -> None:
        self._launches = launches
        self._region = region
        self._delays = delays
        self._templates: dict[str, Form] = {}
        """The data of each launch template as RunInstances parameters, by template ID."""
        self._created_at: dict[str, float] = {}

    def created_template(self, call: AwsCall, answer: AwsResponse) -> None:
        """Record a launch template's data and creation time, if moto created it successfully."""
        if answer.status == OK:
            data = {k.removeprefix(_DATA): v for k, v in call.form.items() if k.startswith(_DATA)}
            template_id = first_text(answer, "launchTemplateId")
            self._templates[template_id], self._created_at[template_id] = data, time.monotonic()

    def data(self, template_id: str) -> Form:
        """Return a launch template's data as RunInstances parameters; empty for an unknown template."""
        return self._templates.get(template_id, {})

    def clear(self) -> None:
        """Forget all launch templates."""
        self._templates.clear()

    def create(self, call: AwsCall) -> tuple[AwsResponse, tuple[str, ...]]:
        """Answer CreateFleet by launching one instance of the first available offering, in the strategy's order.

        Returns the answer and the IDs of the launched instances.
        """
        config = next(numbered(call.form, "LaunchTemplateConfigs"), {})
        template_id = self._template_id(config)
        data = self._templates.get(template_id)
        known = template_id in moto_backends.ec2_of(self._region).launch_templates
        if data is None or not known or time.monotonic() - self._created_at[template_id] < self._delays().template:
            message = f"The specified launch template, with template ID {template_id}, does not exist."
            return query_error("InvalidLaunchTemplateId.NotFound", message), ()
        if config.get("LaunchTemplateSpecification.Version") not in {"1", "$Latest", "$Default"}:
            return query_error("InvalidLaunchTemplateId.VersionNotFound", "No such version of the template"), ()
        kind = call.form.get("TargetCapacitySpecification.DefaultTargetCapacityType", "on-demand")
        if refused := _market_error(call.form, data, kind):
            return query_error("InvalidFleetConfiguration", refused), ()
        options = "SpotOptions" if kind == "spot" else "OnDemandOptions"
        strategy = call.form.get(f"{options}.AllocationStrategy", "lowest-price")
        if strategy not in _STRATEGIES[options]:
            return query_error("InvalidParameterValue", f"Invalid value '{strategy}' for AllocationStrategy."), ()
        overrides = list(numbered(config, "Overrides")) or [{}]
        return self._launch_first(call, self._ranked_overrides(overrides, kind, strategy), data, kind)

    def _template_id(self, config: Form) -> str:
        name = config.get("LaunchTemplateSpecification.LaunchTemplateName", "")
        by_name = moto_backends.ec2_of(self._region).launch_template_name_to_ids.get(name, "")
        return config.get("LaunchTemplateSpecification.LaunchTemplateId") or str(by_name)

    def _ranked_overrides(self, overrides: list[Form], kind: str, strategy: str) -> list[Form]:
        """Return the overrides in the order in which EC2 would try them: by priority if it counts, then by price.

        Capacity-optimized strategies without priorities start with the second cheapest, as if it had the most capacity.
        """
        ranked = sorted(overrides, key=lambda o: self._price_order(o, kind))
        if strategy.endswith("prioritized"):
            ranked.sort(key=lambda o: float(o.get("Priority", "inf")))
        elif strategy.endswith("capacity-optimized"):
            ranked[:2] = ranked[1::-1]
        return ranked

    def _launch_first(
        self, call: AwsCall, ranked: list[Form], data: Form, kind: str
    ) -> tuple[AwsResponse, tuple[str, ...]]:
        """Try the overrides in order until one launches. Returns the CreateFleet answer and the launched IDs.

        The answer lists an error for each override that failed, but a cause in ``_NAMED_ONCE`` only for the first.
        """
        fleet_id = f"fleet-{uuid.uuid4()}"
        errors: list[ET.Element] = []
        named = set[str]()
        for override in ranked:
            form = _run_instances_form(call, data, override, kind)
            answer, launched = self._launches.run(call, form)
            if answer.status == OK and launched:
                tags = {"aws:ec2:fleet-id": fleet_id, "aws:ec2launchtemplate:version": "1"}
                moto_backends.ec2_of(self._region).create_tags(list(launched), tags)
                return _fleet_answer(fleet_id, errors, _instance_item(override, kind, form, launched)), launched
            code = first_text(answer, "Code") or "InternalError"
            code = _CODES.get(code, code)
            error = _SEE_OTHER_ERROR if code in named else (code, first_text(answer, "Message"))
            errors.append(_error_item(override, kind, *error))
            if code in _NAMED_ONCE:
                named.add(code)
        return _fleet_answer(fleet_id, errors), ()

    def _price_order(self, override: Form, kind: str) -> tuple[int, str, str]:
        zone, name = override.get("AvailabilityZone", ""), override.get("InstanceType", "")
        return (price(self._region, name, zone, kind), name, zone)


def _market_error(form: Form, data: Form, kind: str) -> str:
    """Return an error message if the fleet's capacity type conflicts with its template or options, else "".

    The rules are from the User Guide's tutorials for capacity blocks and interruptible reservations.
    """
    if data.get(MARKET, "") != _MARKETS.get(kind, ""):
        return f"The launch template does not have the market type of the target capacity type {kind}"
    if kind == BLOCK and any(key.startswith("OnDemandOptions.CapacityReservationOptions") for key in form):
        return "CapacityReservationOptions cannot be used with capacity blocks"
    if kind == "reserved-capacity" and not any(key.startswith("ReservedCapacityOptions.") for key in form):
        return "ReservedCapacityOptions must be specified"
    return ""


def _run_instances_form(call: AwsCall, data: Form, override: Form, kind: str) -> Form:
    """Build the RunInstances parameters for one override, from the launch template's data and the fleet's tags."""
    form = {"Action": "RunInstances", "Version": "2016-11-15", "MinCount": "1", "MaxCount": "1"}
    form |= {k: v for k, v in data.items() if not k.startswith("TagSpecification")}
    form |= {k: override[k] for k in ("InstanceType", "SubnetId", "ImageId") if override.get(k)}
    if zone := override.get("AvailabilityZone"):
        form["Placement.AvailabilityZone"] = zone
    if "NetworkInterface.1.DeviceIndex" in form:
        subnet = form.pop("SubnetId", "")
        form |= {k.replace("DeviceIndex", "SubnetId"): subnet for k in form if k.endswith(".DeviceIndex")}
    if kind == "spot":
        form[MARKET] = "spot"
    asked = [s for s in numbered(call.form, "TagSpecification") if s.get("ResourceType") in {"instance", "volume"}]
    for number, spec in enumerate(asked, 1):
        form |= {f"TagSpecification.{number}.{k}": v for k, v in spec.items()}
    return form


_FIELDS = {
    "InstanceType": "instanceType",
    "SubnetId": "subnetId",
    "AvailabilityZone": "availabilityZone",
    "ImageId": "imageId",
}


def _override_element(override: Form) -> ET.Element:
    fields = (element(n, text=override[k]) for k, n in _FIELDS.items() if override.get(k))
    return element("launchTemplateAndOverrides", element("overrides", *fields))


def _error_item(override: Form, kind: str, code: str, message: str) -> ET.Element:
    """Return the item of a fleet's ``errorSet`` for an override that failed."""
    return element(
        "item",
        _override_element(override),
        element("lifecycle", text=kind),
        element("errorCode", text=code),
        element("errorMessage", text=message),
    )


def _instance_item(override: Form, kind: str, form: Form, launched: tuple[str, ...]) -> ET.Element:
    """Return the item of a fleet's ``fleetInstanceSet`` for the override that was launched."""
    return element(
        "item",
        _override_element(override),
        element("lifecycle", text=kind),
        element("instanceIds", *(element("item", text=i) for i in launched)),
        element("instanceType", text=form.get("InstanceType", "")),
    )


def _fleet_answer(fleet_id: str, errors: list[ET.Element], *instances: ET.Element) -> AwsResponse:
    return document(
        "CreateFleet",
        element("fleetId", text=fleet_id),
        element("errorSet", *errors),
        element("fleetInstanceSet", *instances),
    )
