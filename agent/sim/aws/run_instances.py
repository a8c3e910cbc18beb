"""Simulates RunInstances, with the errors that moto lacks. ``create_fleet`` launches through this module too.

Moto launches almost anything, so a request that real EC2 rejects would pass every test. A launch here has three steps:

1. Check the request, the account's limits and the capacity. Each ``check`` function returns EC2's error code and
   message (a ``Rejection``), or None if all is well. The first error wins.
2. Let moto create the instances.
3. Record what moto ignores or gets wrong, such as the market type and the reservation.

Throughout, ``form`` is the flattened parameters of the RunInstances request.
"""

from collections.abc import Callable
from itertools import product
from typing import Final

from agent.sim.aws import moto_backends
from agent.sim.aws.account import SimulatedAccount
from agent.sim.aws.block_devices import check_block_devices, with_root_volume
from agent.sim.aws.capacity_reservations import (
    MARKET_TYPE_PARAMETER,
    TARGET_RESERVATION_PARAMETER,
    SimulatedReservations,
)
from agent.sim.aws.client_tokens import CallResult
from agent.sim.aws.moto_backends import MotoObject
from agent.sim.aws.placement_groups import SimulatedPlacementGroups
from agent.sim.aws.prices import is_sold_as_spot, supports_dedicated_tenancy
from agent.sim.aws.query_protocol import (
    OK,
    AwsCall,
    AwsResponse,
    Form,
    Rejection,
    WsgiApp,
    all_texts,
    forward_to_moto,
    list_items,
    query_error,
    security_groups_of,
    subnet_of,
)

_MAX_USER_DATA_BYTES: Final = 16_384
_DEFAULT_INSTANCE_TYPE: Final = "m1.small"
"""What EC2 launches if the request names no type. The simulation lacks this type, and so rejects such a request.

The code that runs after ``_check_instance_type`` can therefore rely on ``InstanceType`` being in the form.
"""


class InstanceLauncher:
    """Validates and executes launches, and tracks the remaining capacity."""

    def __init__(self, moto: WsgiApp, region: str) -> None:
        self._moto = moto
        self._region = region
        self._zones_by_type = moto_backends.zones_by_instance_type(region)
        self._architectures_by_type = moto_backends.architectures_by_instance_type()
        self.reservations = SimulatedReservations(region)
        self.placement_groups = SimulatedPlacementGroups(region)
        self.account = SimulatedAccount()
        """The admin API replaces this object, so do not keep a reference to it."""
        self.may_use_kms_key: Callable[[AwsCall, str], bool] = lambda _call, _key: True
        """Returns whether the caller may encrypt volumes with a key. The server replaces it with IAM's check."""
        self.efa_interface_counts: dict[str, int] = {}
        """The number of EFA-only network interfaces, by instance ID."""
        self.capacity: dict[str, int | str] = {}
        """Maps ``TYPE/ZONE/CAPACITY-TYPE`` to the number of instances left, or to an error code to fail with.

        Each part of a key may be ``*``, and the most specific key applies. Without a key, capacity is unlimited.
        """

    def run_instances(self, call: AwsCall, form: Form) -> CallResult:
        """Launch instances, or reject the request as EC2 would.

        ``call`` only identifies the caller. For a fleet it is the CreateFleet call, and ``form`` is derived from it.
        """
        capacity_type = _capacity_type(form)
        count = _instance_count(form)
        rejection = (
            # This comes first, because the other checks assume that the instance type and the subnet exist.
            self._check_request(form)
            or self.account.check_launch(
                self._region, form.get("InstanceType", _DEFAULT_INSTANCE_TYPE), capacity_type, count
            )
            or self._check_capacity(form, capacity_type)
            or self.reservations.check_launch(form)
            or self.placement_groups.check_launch(form, self._find_subnet(form).availability_zone)
        )
        if rejection is not None:
            return CallResult(query_error(*rejection))

        response = forward_to_moto(self._moto, call, with_root_volume(form, self._find_image(form)))
        if response.status != OK:
            return CallResult(response)

        self._subtract_capacity(form, capacity_type)
        instance_ids = _launched_instance_ids(response)
        self._record_launch(instance_ids, form)
        if not self._may_encrypt_volumes(call, form):
            self._fail_after_launch(instance_ids)
        return CallResult(response, instance_ids)

    def _check_request(self, form: Form) -> Rejection | None:
        """Return EC2's error if the request is invalid, else None. Capacity is not checked."""
        if is_user_data_too_large(form.get("UserData", "")):
            return "InvalidUserData.Malformed", f"User data is limited to {_MAX_USER_DATA_BYTES} bytes"
        # The type and the image come first, because the later checks look them up.
        return (
            self._check_instance_type(form)
            or self._check_image(form)
            or check_block_devices(form, self._find_image(form))
            or self._check_network(form)
            or _check_network_interfaces(form)
            or _check_enclaves_and_tenancy(form)
            or _check_instance_profile(form)
            or self._check_key_pair(form)
        )

    def _check_instance_type(self, form: Form) -> Rejection | None:
        instance_type = form.get("InstanceType", _DEFAULT_INSTANCE_TYPE)
        if instance_type not in self._architectures_by_type:
            return "InvalidParameterValue", f"Invalid value '{instance_type}' for InstanceType."
        return None

    def _check_image(self, form: Form) -> Rejection | None:
        image = self._find_image(form)
        if image is None:
            return "InvalidAMIID.NotFound", f"The image id '[{form.get('ImageId', '')}]' does not exist"
        if image.state != "available":
            return "InvalidAMIID.Unavailable", f"AMI '{image.id}' is {image.state}, and cannot be run"
        architectures = self._architectures_by_type[form.get("InstanceType", "")]
        if image.architecture not in architectures:
            message = (
                f"The architecture '{','.join(sorted(architectures))}' of the specified instance type does not match "
                f"the architecture '{image.architecture}' of the specified AMI."
            )
            return "InvalidParameterValue", message
        return None

    def _check_network(self, form: Form) -> Rejection | None:
        """Check the subnet, that its zone offers the instance type, and that the security groups are in its VPC."""
        subnet = self._find_subnet(form)
        if subnet is None:
            return "InvalidSubnetID.NotFound", f"The subnet ID '{subnet_of(form)}' does not exist"
        requests_ipv6 = int(form.get("NetworkInterface.1.Ipv6AddressCount", "0")) != 0
        if requests_ipv6 and not subnet.ipv6_cidr_block_associations:
            return "InvalidParameterValue", f"No IPv6 CIDR block is associated with the subnet '{subnet.id}'"

        zone = subnet.availability_zone
        requested_zone = form.get("Placement.AvailabilityZone")
        if requested_zone and requested_zone != zone:
            return "InvalidParameterCombination", f"The subnet {subnet.id} is not in the requested zone"
        instance_type = form.get("InstanceType", "")
        is_offered = zone in self._zones_by_type.get(instance_type, ())
        is_spot = form.get(MARKET_TYPE_PARAMETER) == "spot"
        if not is_offered or (is_spot and not is_sold_as_spot(instance_type, zone)):
            message = (
                f"Your requested instance type ({instance_type}) is not supported in your requested zone ({zone})."
            )
            return "Unsupported", message

        for group_id in security_groups_of(form):
            group = moto_backends.ec2_backend(self._region).get_security_group_from_id(group_id)
            if group is None:
                return "InvalidGroup.NotFound", f"The security group '{group_id}' does not exist"
            if group.vpc_id != subnet.vpc_id:
                message = f"Security group {group_id} and subnet {subnet.id} belong to different networks."
                return "InvalidParameter", message
        return None

    def _check_key_pair(self, form: Form) -> Rejection | None:
        name = form.get("KeyName")
        if name and name not in moto_backends.ec2_backend(self._region).key_pairs:
            return "InvalidKeyPair.NotFound", f"The key pair '{name}' does not exist"
        return None

    def _check_capacity(self, form: Form, capacity_type: str) -> Rejection | None:
        """Check that the subnet has enough free addresses, and that the offering has enough instances left."""
        subnet = self._find_subnet(form)
        count = _instance_count(form)
        if subnet.available_ip_address_count < count:
            return "InsufficientFreeAddressesInSubnet", f"There are not enough free addresses in subnet '{subnet.id}'"

        instance_type = form.get("InstanceType", "")
        zone = subnet.availability_zone
        key = self._capacity_key(instance_type, zone, capacity_type)
        if key is None:
            return None
        count_or_error_code = self.capacity[key]
        if isinstance(count_or_error_code, str):
            return count_or_error_code, f"Refused for {instance_type} in {zone}"
        if count_or_error_code < count:
            message = (
                f"We currently do not have sufficient {instance_type} capacity in the Availability Zone you requested "
                f"({zone})."
            )
            return "InsufficientInstanceCapacity", message
        return None

    def _subtract_capacity(self, form: Form, capacity_type: str) -> None:
        """Count a launch against its offering's capacity, if that is limited. Termination does not give it back."""
        zone = self._find_subnet(form).availability_zone
        key = self._capacity_key(form.get("InstanceType", ""), zone, capacity_type)
        if key is None:
            return
        remaining = self.capacity[key]
        if isinstance(remaining, int):
            self.capacity[key] = remaining - _instance_count(form)

    def _capacity_key(self, instance_type: str, zone: str, capacity_type: str) -> str | None:
        """Return the most specific key of ``capacity`` that covers an offering, or None if it is unlimited.

        An exact instance type outranks an exact zone, which outranks an exact capacity type.
        """
        for type_part, zone_part, capacity_part in product((instance_type, "*"), (zone, "*"), (capacity_type, "*")):
            key = f"{type_part}/{zone_part}/{capacity_part}"
            if key in self.capacity:
                return key
        return None

    def _record_launch(self, instance_ids: tuple[str, ...], form: Form) -> None:
        # This comes first, because an instance's market type decides whether an open reservation takes it.
        self._apply_settings_that_moto_ignores(instance_ids, form)
        self.reservations.record_launch(instance_ids, form)
        self.placement_groups.record_launch(instance_ids, form)
        interfaces = list_items(form, "NetworkInterface")
        efa_count = sum(interface.get("InterfaceType") == "efa-only" for interface in interfaces)
        self.efa_interface_counts |= dict.fromkeys(instance_ids, efa_count)

    def _apply_settings_that_moto_ignores(self, instance_ids: tuple[str, ...], form: Form) -> None:
        """Give new instances the requested market type, and their volumes the requested IOPS and throughput."""
        mappings = {mapping.get("DeviceName", ""): mapping for mapping in list_items(form, "BlockDeviceMapping")}
        backend = moto_backends.ec2_backend(self._region)
        for instance_id in instance_ids:
            instance = backend.get_instance(instance_id)
            instance.lifecycle = form.get(MARKET_TYPE_PARAMETER)  # moto treats every market type as spot
            for device, attachment in instance.get_block_device_mapping:
                volume = backend.volumes[attachment.volume_id]
                mapping = mappings.get(device, {})
                if iops := mapping.get("Ebs.Iops"):
                    volume.iops = int(iops)
                if throughput := mapping.get("Ebs.Throughput"):
                    volume.throughput = int(throughput)

    def _may_encrypt_volumes(self, call: AwsCall, form: Form) -> bool:
        """Return whether the caller may use the KMS keys of all encrypted volumes."""
        keys = {
            mapping.get("Ebs.KmsKeyId", self.account.ebs_key)
            for mapping in list_items(form, "BlockDeviceMapping")
            if mapping.get("Ebs.Encrypted") == "true"
        }
        keys.discard("")  # the key that AWS manages, which everybody may use
        return all(self.may_use_kms_key(call, key) for key in keys)

    def _fail_after_launch(self, instance_ids: tuple[str, ...]) -> None:
        """Terminate new instances, as EC2 does if it cannot encrypt their volumes. The call itself still succeeds."""
        backend = moto_backends.ec2_backend(self._region)
        backend.terminate_instances(list(instance_ids))
        for instance_id in instance_ids:
            reason = backend.get_instance(instance_id).state_reason
            reason.code = "Client.InternalError"
            reason.message = "Client.InternalError: Client error on launch"

    def _find_image(self, form: Form) -> MotoObject:
        """Return the request's image, or None if it does not exist."""
        return moto_backends.ec2_backend(self._region).amis.get(form.get("ImageId", ""))

    def _find_subnet(self, form: Form) -> MotoObject:
        """Return the request's subnet, or None if it does not exist."""
        subnet_id = subnet_of(form)
        for subnets_of_zone in moto_backends.ec2_backend(self._region).subnets.values():
            if subnet_id in subnets_of_zone:
                return subnets_of_zone[subnet_id]
        return None


def is_user_data_too_large(base64_text: str) -> bool:
    """Return whether userData exceeds EC2's limit, which applies to the decoded bytes."""
    # Four characters of base64 hold three bytes, less one for each "=" at the end.
    padding = base64_text[-2:].count("=")
    decoded_bytes = len(base64_text) * 3 // 4 - padding
    return decoded_bytes > _MAX_USER_DATA_BYTES


def _capacity_type(form: Form) -> str:
    if form.get(TARGET_RESERVATION_PARAMETER):
        return "reserved"
    return form.get(MARKET_TYPE_PARAMETER, "on-demand")


def _instance_count(form: Form) -> int:
    """Return how many instances to launch. MinCount is ignored: the simulation launches all of them or none."""
    return int(form.get("MaxCount", "1"))


def _launched_instance_ids(response: AwsResponse) -> tuple[str, ...]:
    return tuple(text for text in all_texts(response, "instanceId") if text.startswith("i-"))


def _check_network_interfaces(form: Form) -> Rejection | None:
    interfaces = list(list_items(form, "NetworkInterface"))
    if len(interfaces) > 1 and any("AssociatePublicIpAddress" in interface for interface in interfaces):
        message = (
            "The associatePublicIPAddress parameter cannot be specified when launching with multiple network "
            "interfaces."
        )
        return "InvalidParameterCombination", message
    if any("Ipv6AddressCount" in interface and "Ipv6PrefixCount" in interface for interface in interfaces):
        message = (
            "You can specify one and only one of ipv6Address or ipv6AddressCount or ipv6Prefix or ipv6PrefixCount "
            "in interfaces to create."
        )
        return "InvalidParameterValue", message

    instance_type = form.get("InstanceType", "")
    cards = moto_backends.network_cards(instance_type)
    for interface in interfaces:
        card_index = int(interface.get("NetworkCardIndex", "0"))
        if card_index >= len(cards) or int(interface["DeviceIndex"]) >= cards[card_index]["MaximumNetworkInterfaces"]:
            return "AttachmentLimitExceeded", f"Interface count exceeds the limit for {instance_type}"
        interface_type = interface.get("InterfaceType", "interface")
        if interface_type not in cards[card_index]["InterfaceTypes"]:
            return "InvalidParameterCombination", f"{interface_type} interfaces are not supported on {instance_type}"
    return None


def _check_enclaves_and_tenancy(form: Form) -> Rejection | None:
    instance_type = form.get("InstanceType", "")
    if form.get("EnclaveOptions.Enabled") == "true" and not moto_backends.supports_enclaves(instance_type):
        return "InvalidParameterValue", f"You cannot enable Nitro Enclaves for the instance type '{instance_type}'."
    if form.get("Placement.Tenancy") == "dedicated" and not supports_dedicated_tenancy(instance_type):
        return "Unsupported", "The requested configuration is currently not supported."
    return None


def _check_instance_profile(form: Form) -> Rejection | None:
    name = form.get("IamInstanceProfile.Name", "")
    if name and name not in {profile.name for profile in moto_backends.iam_backend().get_instance_profiles()}:
        message = f"Value ({name}) for parameter iamInstanceProfile.name is invalid. Invalid IAM Instance Profile name"
        return "InvalidParameterValue", message
    return None
