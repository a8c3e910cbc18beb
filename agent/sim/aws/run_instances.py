"""Simulates RunInstances, for direct calls and for fleets, with the errors, disks and client tokens that moto lacks.

The limits of disks are from the EC2 API reference, EbsBlockDevice, and the EBS user guide, "Amazon EBS volume types".
For a day, a request with the same client token gets the first answer again (EC2 API reference, "Ensuring idempotency").
"""

from collections.abc import Callable
from typing import Any, Final

from agent.sim.aws import moto_backends
from agent.sim.aws.account import SimulatedAccount
from agent.sim.aws.block_devices import refusal, with_root
from agent.sim.aws.capacity_reservations import MARKET, TARGET, SimulatedReservations
from agent.sim.aws.placement_groups import SimulatedPlacementGroups
from agent.sim.aws.prices import sells_dedicated, sells_spot
from agent.sim.aws.query_protocol import (
    AwsCall,
    AwsResponse,
    Form,
    Wsgi,
    forward,
    groups_of,
    numbered,
    query_error,
    subnet_of,
    texts,
)

MAX_USER_DATA_BYTES: Final = 16_384
OK = 200
Refused = tuple[str, str]


class InstanceLauncher:
    """Validates and executes launches in the simulated EC2, and tracks the remaining capacity."""

    def __init__(self, app: Wsgi, region: str) -> None:
        self._app = app
        self._region = region
        self._zones = moto_backends.zones_of_types(region)
        self._architectures = moto_backends.architectures_of_types()
        self.reservations = SimulatedReservations(region)
        self.placement_groups = SimulatedPlacementGroups(region)
        self.may_encrypt: Callable[[AwsCall, str], bool] = lambda _call, _key: True
        """Returns whether the caller may encrypt disks with a given KMS key."""
        self.account = SimulatedAccount()
        self.adapters: dict[str, int] = {}
        """The number of EFA-only network interfaces, by instance ID."""
        self.capacity: dict[str, int | str] = {}
        """Maps ``type/zone/capacity type`` to the number of instances left, or to an error code to refuse with.

        Each part of a key may be ``*``, and the most specific key applies. Without a key, capacity is unlimited.
        """

    def run(self, call: AwsCall, form: Form) -> tuple[AwsResponse, tuple[str, ...]]:
        """Execute a RunInstances request, or refuse it as EC2 would. Returns the answer and the launched IDs."""
        kind = "reserved" if form.get(TARGET) else form.get(MARKET, "on-demand")
        count = int(form.get("MaxCount", "1"))
        refused = (
            self.refusal(form)
            or self.account.refusal(self._region, form.get("InstanceType", "m1.small"), kind, count)
            or self._capacity_error(form, kind)
            or self.reservations.refusal(form)
            or self.placement_groups.refusal(form, self._subnet(form).availability_zone)
        )
        if refused is not None:
            return query_error(*refused), ()
        answer = forward(self._app, call, with_root(form, self._image(form)))
        if answer.status != OK:
            return answer, ()
        self._use_capacity(form, kind)
        launched = tuple(i for i in texts(answer, "instanceId") if i.startswith("i-"))
        self._apply_ignored_settings(launched, form)
        self.reservations.launched(launched, form)
        self.placement_groups.launched(launched, form)
        adapters = [one for one in numbered(form, "NetworkInterface") if one.get("InterfaceType") == "efa-only"]
        self.adapters |= dict.fromkeys(launched, len(adapters))
        encrypted = (m for m in numbered(form, "BlockDeviceMapping") if m.get("Ebs.Encrypted") == "true")
        keys = {m.get("Ebs.KmsKeyId", self.account.ebs_key) for m in encrypted} - {""}
        if not all(self.may_encrypt(call, key) for key in keys):
            self._fail_after_launch(launched)
        return answer, launched

    def _fail_after_launch(self, launched: tuple[str, ...]) -> None:
        """Terminate new instances with Client.InternalError, as EC2 does if their disks cannot be encrypted."""
        backend = moto_backends.ec2_of(self._region)
        backend.terminate_instances(list(launched))
        for instance_id in launched:
            reason = backend.get_instance(instance_id).state_reason
            reason.code, reason.message = "Client.InternalError", "Client.InternalError: Client error on launch"

    def refusal(self, form: Form) -> Refused | None:
        """Return EC2's error code and message if the request is invalid, else None. Capacity is not checked."""
        if too_large(form.get("UserData", "")):
            return "InvalidUserData.Malformed", f"User data is limited to {MAX_USER_DATA_BYTES} bytes"
        return (
            self._type_error(form)
            or self._image_error(form)
            or refusal(form, self._image(form))
            or self._network_error(form)
            or _interfaces_error(form)
            or _options_error(form)
            or _profile_error(form)
            or self._key_pair_error(form)
        )

    def _key_pair_error(self, form: Form) -> Refused | None:
        name = form.get("KeyName")
        if name and name not in moto_backends.ec2_of(self._region).key_pairs:
            return "InvalidKeyPair.NotFound", f"The key pair '{name}' does not exist"
        return None

    def _type_error(self, form: Form) -> Refused | None:
        name = form.get("InstanceType", "m1.small")
        if name not in self._architectures:
            return "InvalidParameterValue", f"Invalid value '{name}' for InstanceType."
        return None

    def _image_error(self, form: Form) -> Refused | None:
        """Return EC2's error code and message if the image is unknown or has the wrong architecture, else None."""
        image = self._image(form)
        if image is None:
            return "InvalidAMIID.NotFound", f"The image id '[{form.get('ImageId', '')}]' does not exist"
        if image.state != "available":
            return "InvalidAMIID.Unavailable", f"AMI '{image.id}' is {image.state}, and cannot be run"
        offered = self._architectures[form.get("InstanceType", "")]
        if image.architecture not in offered:
            message = (
                f"The architecture '{','.join(sorted(offered))}' of the specified instance type does not match "
                f"the architecture '{image.architecture}' of the specified AMI."
            )
            return "InvalidParameterValue", message
        return None

    def _image(self, form: Form) -> Any:  # noqa: ANN401 - moto's own
        return moto_backends.ec2_of(self._region).amis.get(form.get("ImageId", ""))

    def _network_error(self, form: Form) -> Refused | None:
        """Return EC2's error code and message if the subnet, zone or security groups do not fit, else None.

        That includes a zone that does not offer the instance type.
        """
        subnet = self._subnet(form)
        if subnet is None:
            name = subnet_of(form)
            return "InvalidSubnetID.NotFound", f"The subnet ID '{name}' does not exist"
        if int(form.get("NetworkInterface.1.Ipv6AddressCount", "0")) and not subnet.ipv6_cidr_block_associations:
            return "InvalidParameterValue", f"No IPv6 CIDR block is associated with the subnet '{subnet.id}'"
        zone, name = subnet.availability_zone, form.get("InstanceType", "")
        if (form.get("Placement.AvailabilityZone") or zone) != zone:
            return "InvalidParameterCombination", f"The subnet {subnet.id} is not in the requested zone"
        spot = form.get(MARKET) == "spot"
        if zone not in self._zones.get(name, ()) or (spot and not sells_spot(name, zone)):
            message = f"Your requested instance type ({name}) is not supported in your requested zone ({zone})."
            return "Unsupported", message
        for group_id in groups_of(form):
            group = moto_backends.ec2_of(self._region).get_security_group_from_id(group_id)
            if group is None:
                return "InvalidGroup.NotFound", f"The security group '{group_id}' does not exist"
            if group.vpc_id != subnet.vpc_id:
                message = f"Security group {group_id} and subnet {subnet.id} belong to different networks."
                return "InvalidParameter", message
        return None

    def _capacity_error(self, form: Form, kind: str) -> Refused | None:
        """Return EC2's error code and message if the subnet lacks addresses or the offering capacity, else None."""
        subnet = self._subnet(form)
        count = int(form.get("MaxCount", "1"))
        if subnet.available_ip_address_count < count:
            return "InsufficientFreeAddressesInSubnet", f"There are not enough free addresses in subnet '{subnet.id}'"
        name, zone = form.get("InstanceType", ""), subnet.availability_zone
        key = self._capacity_key(name, zone, kind)
        left = self.capacity[key] if key else count
        if isinstance(left, str):
            return left, f"Refused for {name} in {zone}"
        if left < count:
            message = f"We currently do not have sufficient {name} capacity in the Availability Zone you requested"
            return "InsufficientInstanceCapacity", f"{message} ({zone})."
        return None

    def _use_capacity(self, form: Form, kind: str) -> None:
        """Subtract the launched instances from the offering's remaining capacity, if that is limited."""
        key = self._capacity_key(form.get("InstanceType", ""), self._subnet(form).availability_zone, kind)
        left = self.capacity.get(key)
        if isinstance(left, int):
            self.capacity[key] = left - int(form.get("MaxCount", "1"))

    def _capacity_key(self, name: str, zone: str, kind: str) -> str:
        """Return the most specific key of ``capacity`` that covers an offering, or an empty string."""
        keys = (f"{n}/{z}/{k}" for n in (name, "*") for z in (zone, "*") for k in (kind, "*"))
        return next((key for key in keys if key in self.capacity), "")

    def _subnet(self, form: Form) -> Any:  # noqa: ANN401 - moto's own
        """Return moto's object for the request's subnet, or None if it does not exist."""
        wanted = subnet_of(form)
        for by_zone in moto_backends.ec2_of(self._region).subnets.values():
            if wanted in by_zone:
                return by_zone[wanted]
        return None

    def _apply_ignored_settings(self, launched: tuple[str, ...], form: Form) -> None:
        """Give new instances the requested market type, and their disks the requested IOPS and throughput.

        Moto ignores the latter two, and treats every market type as spot.
        """
        asked = {m.get("DeviceName", ""): m for m in numbered(form, "BlockDeviceMapping")}
        backend = moto_backends.ec2_of(self._region)
        for instance_id in launched:
            instance = backend.get_instance(instance_id)
            instance.lifecycle = form.get(MARKET)
            for device, block in instance.get_block_device_mapping:
                volume = backend.volumes[block.volume_id]
                for field, name in (("Iops", "iops"), ("Throughput", "throughput")):
                    if value := asked.get(device, {}).get(f"Ebs.{field}"):
                        setattr(volume, name, int(value))


def too_large(encoded: str) -> bool:
    """Return whether base64-encoded userData exceeds EC2's size limit."""
    return len(encoded) * 3 // 4 - encoded[-2:].count("=") > MAX_USER_DATA_BYTES


def _interfaces_error(form: Form) -> Refused | None:
    """Return EC2's error code and message if the network interfaces conflict or do not fit the type, else None."""
    listed, kind = list(numbered(form, "NetworkInterface")), form.get("InstanceType", "")
    if len(listed) > 1 and any("AssociatePublicIpAddress" in one for one in listed):
        message = "The associatePublicIPAddress parameter cannot be specified when launching with multiple network "
        return "InvalidParameterCombination", f"{message}interfaces."
    if any("Ipv6AddressCount" in one and "Ipv6PrefixCount" in one for one in listed):
        message = "You can specify one and only one of ipv6Address or ipv6AddressCount or ipv6Prefix or ipv6PrefixCount"
        return "InvalidParameterValue", f"{message} in interfaces to create."
    cards = moto_backends.network_cards(kind)
    for one in listed:
        card, wanted = int(one.get("NetworkCardIndex", "0")), one.get("InterfaceType", "interface")
        if card >= len(cards) or int(one["DeviceIndex"]) >= cards[card]["MaximumNetworkInterfaces"]:
            return "AttachmentLimitExceeded", f"Interface count exceeds the limit for {kind}"
        if wanted not in cards[card]["InterfaceTypes"]:
            return "InvalidParameterCombination", f"{wanted} interfaces are not supported on {kind}"
    return None


def _options_error(form: Form) -> Refused | None:
    """Return EC2's error code and message if the type lacks the requested enclaves or tenancy, else None."""
    kind = form.get("InstanceType", "")
    if form.get("EnclaveOptions.Enabled") == "true" and not moto_backends.has_enclaves(kind):
        return "InvalidParameterValue", f"You cannot enable Nitro Enclaves for the instance type '{kind}'."
    if form.get("Placement.Tenancy") == "dedicated" and not sells_dedicated(kind):
        return "Unsupported", "The requested configuration is currently not supported."
    return None


def _profile_error(form: Form) -> Refused | None:
    """Return EC2's error code and message if the request names an unknown instance profile, else None."""
    name = form.get("IamInstanceProfile.Name", "")
    if name and name not in {p.name for p in moto_backends.iam().get_instance_profiles()}:
        message = f"Value ({name}) for parameter iamInstanceProfile.name is invalid. Invalid IAM Instance Profile name"
        return "InvalidParameterValue", message
    return None
