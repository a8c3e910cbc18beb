"""Simulates CreateFleet of type ``instant``, with which Joinery launches every node.

Moto's own CreateFleet drops the security groups, instance profile, metadata options, volumes and client token. It
always takes the first override, and never lacks capacity. So this module replaces it.

Each override (an instance type in a subnet) is merged with the launch template's data into a RunInstances request. The
requests are tried in the order of the allocation strategy until one succeeds. As in EC2, the overrides that failed are
listed in a successful response. A fleet launches at most one instance here, whatever its target capacity.

A ``Form`` has the flat parameters of a request, such as ``NetworkInterface.1.DeviceIndex``.
"""

import time
import uuid
from collections.abc import Callable
from typing import Final
from xml.etree import ElementTree as ET

from agent.sim.aws import moto_backends
from agent.sim.aws.capacity_reservations import CAPACITY_BLOCK, INTERRUPTIBLE_RESERVATION, MARKET_TYPE_PARAMETER
from agent.sim.aws.client_tokens import CallResult
from agent.sim.aws.instance_states import Delays
from agent.sim.aws.prices import simulated_price
from agent.sim.aws.query_protocol import (
    OK,
    AwsCall,
    AwsResponse,
    Form,
    element,
    first_text,
    list_items,
    query_error,
    xml_response,
)
from agent.sim.aws.run_instances import InstanceLauncher

_FLEET_CODE_BY_RUN_INSTANCES_CODE: Final = {"Unsupported": "InvalidFleetConfiguration"}
"""The errors for which CreateFleet has a different code than RunInstances."""
_CODES_REPORTED_ONCE: Final = {
    "AuthFailure.ServiceLinkedRoleCreationNotPermitted",
    "Blocked",
    "InternalError",
    "MaxFleetCountExceeded",
    "MaxSpotInstanceCountExceeded",
    "RequestLimitExceeded",
    "UnauthorizedOperation",
    "VcpuLimitExceeded",
}
"""Errors that are not specific to one override. Only the first override gets the code, the rest ``_SEE_OTHER_ERROR``.

EC2 is known to do this for throttling. For the others it is assumed.
"""
_SEE_OTHER_ERROR: Final = ("UnfulfillableCapacity", "Not launched; review errors of the other overrides.")

_TEMPLATE_DATA_PREFIX: Final = "LaunchTemplateData."
_SUPPORTED_TEMPLATE_VERSIONS: Final = {"1", "$Latest", "$Default"}
"""Only a template's first version is recorded."""
_REQUIRED_MARKET_TYPE: Final = {CAPACITY_BLOCK: CAPACITY_BLOCK, "reserved-capacity": INTERRUPTIBLE_RESERVATION}
"""The market type that the launch template must have, by the fleet's capacity type. For the others it has none."""
_ALLOCATION_STRATEGIES: Final = {
    "OnDemandOptions": {"lowest-price", "prioritized"},
    "SpotOptions": {
        "lowest-price",
        "diversified",
        "capacity-optimized",
        "capacity-optimized-prioritized",
        "price-capacity-optimized",
    },
}
_XML_TAG_BY_OVERRIDE_PARAMETER: Final = {
    "InstanceType": "instanceType",
    "SubnetId": "subnetId",
    "AvailabilityZone": "availabilityZone",
    "ImageId": "imageId",
}


class SimulatedFleets:
    """Handles CreateFleet, and keeps the data of the launch templates that fleets refer to."""

    def __init__(self, launcher: InstanceLauncher, region: str, get_delays: Callable[[], Delays]) -> None:
        self._launcher = launcher
        self._region = region
        self._get_delays = get_delays
        self._template_data: dict[str, Form] = {}
        """By template ID. The keys of the data are those of RunInstances. Deleted templates stay in here."""
        self._template_created_at: dict[str, float] = {}
        """By template ID, in seconds of ``time.monotonic``. It is read only for IDs in ``_template_data``."""

    def record_template(self, call: AwsCall, response: AwsResponse) -> None:
        """Remember the template of a CreateLaunchTemplate call, if moto's ``response`` says that it was created."""
        if response.status != OK:
            return
        template_id = first_text(response, "launchTemplateId")
        self._template_data[template_id] = {
            key.removeprefix(_TEMPLATE_DATA_PREFIX): value
            for key, value in call.form.items()
            if key.startswith(_TEMPLATE_DATA_PREFIX)
        }
        self._template_created_at[template_id] = time.monotonic()

    def template_data(self, template_id: str) -> Form:
        """Return a launch template's data as RunInstances parameters; empty for an unknown template."""
        return self._template_data.get(template_id, {})

    def clear(self) -> None:
        self._template_data.clear()

    def create_fleet(self, call: AwsCall) -> CallResult:
        """Launch one instance from the first override that works. Only the first LaunchTemplateConfig is used."""
        config = next(list_items(call.form, "LaunchTemplateConfigs"), {})
        template_id = self._template_id(config)
        if not self._is_template_visible(template_id):
            message = f"The specified launch template, with template ID {template_id}, does not exist."
            return _rejected("InvalidLaunchTemplateId.NotFound", message)
        if config.get("LaunchTemplateSpecification.Version") not in _SUPPORTED_TEMPLATE_VERSIONS:
            return _rejected("InvalidLaunchTemplateId.VersionNotFound", "No such version of the template")
        template = self._template_data[template_id]

        capacity_type = call.form.get("TargetCapacitySpecification.DefaultTargetCapacityType", "on-demand")
        if message := _market_type_error(call.form, template, capacity_type):
            return _rejected("InvalidFleetConfiguration", message)
        options = "SpotOptions" if capacity_type == "spot" else "OnDemandOptions"
        strategy = call.form.get(f"{options}.AllocationStrategy", "lowest-price")
        if strategy not in _ALLOCATION_STRATEGIES[options]:
            return _rejected("InvalidParameterValue", f"Invalid value '{strategy}' for AllocationStrategy.")

        overrides = list(list_items(config, "Overrides")) or [{}]  # without any, the template is launched as it is
        ranked_overrides = self._rank_overrides(overrides, capacity_type, strategy)
        return self._launch_first_available(call, ranked_overrides, template, capacity_type)

    def _template_id(self, config: Form) -> str:
        """Return the ID of the template that the fleet gives by ID or by name; "" for an unknown name."""
        name = config.get("LaunchTemplateSpecification.LaunchTemplateName", "")
        id_by_name = moto_backends.ec2_backend(self._region).launch_template_name_to_ids.get(name, "")
        return config.get("LaunchTemplateSpecification.LaunchTemplateId") or str(id_by_name)

    def _is_template_visible(self, template_id: str) -> bool:
        """Return whether the template exists and is old enough to be found. EC2 is only eventually consistent."""
        exists_in_moto = template_id in moto_backends.ec2_backend(self._region).launch_templates
        if template_id not in self._template_data or not exists_in_moto:
            return False
        age_seconds = time.monotonic() - self._template_created_at[template_id]
        return age_seconds >= self._get_delays().template

    def _rank_overrides(self, overrides: list[Form], capacity_type: str, strategy: str) -> list[Form]:
        """Return the overrides in the order to try them: by priority if the strategy uses it, then by price."""

        def by_price(override: Form) -> tuple[int, str, str]:
            instance_type = override.get("InstanceType", "")
            zone = override.get("AvailabilityZone", "")
            return simulated_price(self._region, instance_type, zone, capacity_type), instance_type, zone

        ranked = sorted(overrides, key=by_price)
        if strategy.endswith("prioritized"):
            # The sort is stable, so price still decides among equal priorities.
            ranked.sort(key=lambda override: float(override.get("Priority", "inf")))
        elif strategy.endswith("capacity-optimized"):
            # EC2 does not always choose the cheapest here. Pretend that the second cheapest has the most capacity.
            ranked[:2] = reversed(ranked[:2])  # this branch is also for price-capacity-optimized
        return ranked

    def _launch_first_available(
        self, call: AwsCall, overrides: list[Form], template: Form, capacity_type: str
    ) -> CallResult:
        """Try the overrides in order until one launches. The response has the status OK even if none does."""
        fleet_id = f"fleet-{uuid.uuid4()}"
        error_items: list[ET.Element] = []
        already_reported: set[str] = set()
        for override in overrides:
            form = _run_instances_form(call, template, override, capacity_type)
            response, instance_ids = self._launcher.run_instances(call, form)
            if response.status == OK and instance_ids:
                tags = {"aws:ec2:fleet-id": fleet_id, "aws:ec2launchtemplate:version": "1"}
                moto_backends.ec2_backend(self._region).create_tags(list(instance_ids), tags)
                instance_item = _instance_item(override, capacity_type, form, instance_ids)
                return CallResult(_fleet_response(fleet_id, error_items, [instance_item]), instance_ids)

            code = first_text(response, "Code") or "InternalError"
            code = _FLEET_CODE_BY_RUN_INSTANCES_CODE.get(code, code)
            error = _SEE_OTHER_ERROR if code in already_reported else (code, first_text(response, "Message"))
            error_items.append(_error_item(override, capacity_type, *error))
            if code in _CODES_REPORTED_ONCE:
                already_reported.add(code)
        return CallResult(_fleet_response(fleet_id, error_items, []))


def _rejected(code: str, message: str) -> CallResult:
    return CallResult(query_error(code, message))


def _market_type_error(form: Form, template: Form, capacity_type: str) -> str:
    """Return an error message if the fleet's capacity type conflicts with its template or options, else "".

    The rules are from the EC2 User Guide's tutorials for capacity blocks and interruptible reservations.
    """
    if template.get(MARKET_TYPE_PARAMETER, "") != _REQUIRED_MARKET_TYPE.get(capacity_type, ""):
        return f"The launch template does not have the market type of the target capacity type {capacity_type}"
    if capacity_type == CAPACITY_BLOCK and _has_parameter(form, "OnDemandOptions.CapacityReservationOptions"):
        return "CapacityReservationOptions cannot be used with capacity blocks"
    if capacity_type == "reserved-capacity" and not _has_parameter(form, "ReservedCapacityOptions."):
        return "ReservedCapacityOptions must be specified"
    return ""


def _has_parameter(form: Form, prefix: str) -> bool:
    return any(key.startswith(prefix) for key in form)


def _run_instances_form(call: AwsCall, template: Form, override: Form, capacity_type: str) -> Form:
    """Build the RunInstances request for one override. Its tags are the fleet's; those of the template are ignored."""
    form = {"Action": "RunInstances", "Version": "2016-11-15", "MinCount": "1", "MaxCount": "1"}
    form |= {key: value for key, value in template.items() if not key.startswith("TagSpecification")}
    form |= {key: override[key] for key in ("InstanceType", "SubnetId", "ImageId") if override.get(key)}
    if zone := override.get("AvailabilityZone"):
        form["Placement.AvailabilityZone"] = zone
    if "NetworkInterface.1.DeviceIndex" in form:
        # With explicit network interfaces, RunInstances takes the subnet on each of them instead of at the top level.
        subnet_id = form.pop("SubnetId", "")
        form |= {key.replace("DeviceIndex", "SubnetId"): subnet_id for key in form if key.endswith(".DeviceIndex")}
    if capacity_type == "spot":
        form[MARKET_TYPE_PARAMETER] = "spot"

    tag_specifications = [
        specification
        for specification in list_items(call.form, "TagSpecification")
        if specification.get("ResourceType") in {"instance", "volume"}
    ]
    for number, specification in enumerate(tag_specifications, 1):
        form |= {f"TagSpecification.{number}.{key}": value for key, value in specification.items()}
    return form


def _override_element(override: Form) -> ET.Element:
    fields = [
        element(tag, text=override[parameter])
        for parameter, tag in _XML_TAG_BY_OVERRIDE_PARAMETER.items()
        if override.get(parameter)
    ]
    return element("launchTemplateAndOverrides", element("overrides", *fields))


def _error_item(override: Form, capacity_type: str, code: str, message: str) -> ET.Element:
    """Return the item of a fleet's ``errorSet`` for an override that failed."""
    return element(
        "item",
        _override_element(override),
        element("lifecycle", text=capacity_type),
        element("errorCode", text=code),
        element("errorMessage", text=message),
    )


def _instance_item(override: Form, capacity_type: str, form: Form, instance_ids: tuple[str, ...]) -> ET.Element:
    """Return the item of a fleet's ``fleetInstanceSet`` for the override that was launched."""
    return element(
        "item",
        _override_element(override),
        element("lifecycle", text=capacity_type),
        element("instanceIds", *(element("item", text=instance_id) for instance_id in instance_ids)),
        element("instanceType", text=form.get("InstanceType", "")),
    )


def _fleet_response(fleet_id: str, error_items: list[ET.Element], instance_items: list[ET.Element]) -> AwsResponse:
    return xml_response(
        "CreateFleet",
        element("fleetId", text=fleet_id),
        element("errorSet", *error_items),
        element("fleetInstanceSet", *instance_items),
    )
