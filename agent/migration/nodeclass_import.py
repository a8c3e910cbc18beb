"""Converts a launch template into the spec of an EC2NodeClass that launches the same instances.

Every import comes through here. A launch configuration, or the instance of an existing worker, is first rewritten as
LaunchTemplateData. Most of its fields then map directly to fields of the class. Two things take more work: the
userData, which ``userdata.conversion`` rewrites, and ``amiFamily``, which is detected from the image's name or guessed.

A template can say more than a class can. The user gets a *note* on each setting that is lost: a message that says so,
and what to do instead. Every function with a parameter ``notes`` appends to that list. The order of the calls decides
the order of the notes, and of the fields in the printed manifest.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

import msgspec

from agent.aws.bundled_instance_types import ARCHITECTURES
from agent.manifests.kinds.ec2nodeclass_selectors import check_instance_tag_key
from agent.manifests.userdata_checks.ami_families import AMI_FAMILIES, LATEST
from agent.manifests.userdata_checks.cloud_init import InvalidUserData
from agent.manifests.userdata_checks.shell_scripts import TOKEN
from agent.migration.aws_response_models import Description, MissingDescription
from agent.migration.userdata.conversion import ImportedUserData, import_user_data
from agent.migration.userdata.kubelet_options import KubeletOptions
from agent.model import names
from agent.model.ec2 import CAPACITY_BLOCK, INTERRUPTIBLE

DEDICATED: Final = "dedicated"
"""The tenancy of Dedicated Instances."""
AMAZON_LINUX_2: Final = "Amazon Linux 2"
"""The only unsupported system that can still be imported, because Amazon Linux 2023 can replace it."""

_PROFILE_PLACEHOLDER: Final = "<instance-profile>"
"""The user has to replace this; `joinery check` rejects it."""
_SSM_IMAGE_PREFIX: Final = "resolve:ssm:"
"""Prefix of an SSM parameter's name or ARN, with an optional version or label. GetParameter accepts all these forms."""
_AWS_PUBLIC_PARAMETER: Final = re.compile(r"(arn:[^:]+:ssm:[^:]*::parameter)?/aws/service/")
"""Matches the start of a parameter that AWS publishes, such as ``/aws/service/canonical/...``, by name or by ARN."""

_HANDLED_TEMPLATE_FIELDS: Final = frozenset(
    {
        *("ImageId", "InstanceType", "InstanceRequirements", "IamInstanceProfile", "UserData", "BlockDeviceMappings"),
        *("NetworkInterfaces", "SecurityGroupIds", "SecurityGroups", "Monitoring", "MetadataOptions", "KeyName"),
        *("TagSpecifications", "InstanceMarketOptions", "CapacityReservationSpecification", "Placement"),
        *("CreditSpecification", "CpuOptions", "EbsOptimized", "InstanceInitiatedShutdownBehavior", "Operator"),
        "EnclaveOptions",
    }
)
"""The fields that the import converts, has a specific note for, or ignores on purpose. Others get a general note."""
_HANDLED_INTERFACE_FIELDS: Final = frozenset(
    {
        *("AssociatePublicIpAddress", "DeleteOnTermination", "Description", "DeviceIndex", "Groups", "SubnetId"),
        *("ConnectionTrackingSpecification", "InterfaceType", "Ipv4PrefixCount", "NetworkCardIndex"),
    }
)
"""The same for the fields of the first network interface."""
_EBS_FIELD_NAMES: Final = {
    "SnapshotId": "snapshotID",
    "VolumeType": "volumeType",
    "Iops": "iops",
    "Throughput": "throughput",
    "Encrypted": "encrypted",
    "KmsKeyId": "kmsKeyID",
    "VolumeInitializationRate": "volumeInitializationRate",
}
_METADATA_FIELD_NAMES: Final = {
    "HttpEndpoint": "httpEndpoint",
    "HttpProtocolIpv6": "httpProtocolIPv6",
    "HttpPutResponseHopLimit": "httpPutResponseHopLimit",
    "HttpTokens": "httpTokens",
}
_DROPPED_TAGS: Final = re.compile(r"aws:|k8s\.io/cluster-autoscaler/|kubernetes\.io/cluster|joinery\.sh/|Name$")
"""Matches the tag keys that are dropped: EC2's own, Cluster Autoscaler's, and those that Joinery sets (``Name``)."""

_UNSUPPORTED_SYSTEM: Final = re.compile(
    r"(\bamzn2-|\bamazon[ -]linux[ -]2\b)|\bfedora(?![ -]coreos)|\b(?:open)?suse\b|\bsles\b|\btalos\b|\bwindows"
    r"|\b(?:centos|rhel|red hat enterprise|rocky|almalinux)[ -](?:linux[ -])?(?:(?:server|stream|os)[ -])?[78]\b",
    re.IGNORECASE,
)
"""Finds a system that no ``amiFamily`` can set up, such as ``Windows`` or ``CentOS Stream 8``, in an image's text.

Group 1 is set only for Amazon Linux 2, as in ``amzn2-ami-hvm``.
"""
_ARM_ARCHITECTURE: Final = re.compile(r"\b(aarch64|arm64)\b")
"""Finds the architecture in a text such as ``al2023-ami-kernel-default-arm64``."""


class ImportedNodeClass(msgspec.Struct, frozen=True):
    """A converted launch template: the spec of an EC2NodeClass, plus the settings that go into the NodePool."""

    spec: dict[str, Any]
    kubelet: KubeletOptions
    """What the userData gave the kubelet, including the labels and taints."""
    architecture: str = ""
    """That of the image; "" if it is not known."""
    capacity_types: tuple[str, ...] = ()
    """The values for karpenter.sh/capacity-type; empty if the launch template leaves them to the group."""
    is_dedicated: bool = False


class ImagePlatform(msgspec.Struct, frozen=True):
    """An image's operating system and architecture."""

    family: str
    """A value for ``amiFamily``."""
    is_known: bool = True
    """False if the family is only a guess."""
    architecture: str = ""
    """Empty if it is not known."""


def template_from_configuration(configuration: Description) -> Description:
    """Convert a launch configuration into the equivalent LaunchTemplateData."""
    profile = None
    if name_or_arn := str(configuration.get("IamInstanceProfile") or ""):
        profile = {"Arn" if name_or_arn.startswith("arn:") else "Name": name_or_arn}
    security_groups = configuration.get("SecurityGroups") or []
    has_public_ip = configuration.get("AssociatePublicIpAddress")
    spot_price = configuration.get("SpotPrice")
    market_options = {"MarketType": "spot", "SpotOptions": {"MaxPrice": spot_price}} if spot_price else None
    tenancy = configuration.get("PlacementTenancy")
    return {
        "ImageId": configuration.get("ImageId"),
        "InstanceType": configuration.get("InstanceType"),
        "KeyName": configuration.get("KeyName"),
        "UserData": configuration.get("UserData"),
        "BlockDeviceMappings": configuration.get("BlockDeviceMappings"),
        "IamInstanceProfile": profile,
        "SecurityGroupIds": [group for group in security_groups if group.startswith("sg-")],
        "SecurityGroups": [group for group in security_groups if not group.startswith("sg-")],
        "Monitoring": configuration.get("InstanceMonitoring"),
        "MetadataOptions": configuration.get("MetadataOptions"),
        "NetworkInterfaces": [] if has_public_ip is None else [{"AssociatePublicIpAddress": has_public_ip}],
        "InstanceMarketOptions": market_options,
        "Placement": {"Tenancy": tenancy} if tenancy else None,
        "KernelId": configuration.get("KernelId"),
    }


def node_class_from_template(
    template: Description,
    subnets: Iterable[str],
    group_tags: Mapping[str, str],
    image: Description | None,
    notes: list[str],
    profile: str = "",
) -> ImportedNodeClass:
    """Convert a launch template into a node class that launches the same instances.

    Args:
        template: The LaunchTemplateData.
        subnets: The IDs of the Auto Scaling group's subnets. An import of workers adds its own later.
        group_tags: The tags that the group puts on its instances.
        image: EC2's description of the template's image, if available.
        notes: Receives a note for everything that cannot be carried over.
        profile: The name of an instance profile to use instead of the template's.

    Raises:
        MissingDescription: The image's operating system is not supported.
    """
    user_data = _convert_user_data(template, notes)
    image_id = str(template.get("ImageId") or "")
    disks = _block_device_mappings(template, image, notes)
    # The first disk need not be the root disk, but this is only a hint for guessing the operating system.
    root_device = str(disks[0]["deviceName"]) if disks else str((image or {}).get("RootDeviceName", ""))
    platform = detect_system(image_id, image, user_data.old_text, root_device)

    spec = _image_fields(image_id, image, platform, notes)
    spec["subnetSelectorTerms"] = [{"id": subnet} for subnet in subnets]
    spec["securityGroupSelectorTerms"] = _security_group_terms(template, notes)
    spec["instanceProfile"] = profile or _instance_profile(template, notes)
    spec |= _instance_option_fields(template, notes)
    if disks:
        spec["blockDeviceMappings"] = disks
    if user_data.kubelet.settings:
        spec["kubelet"] = user_data.kubelet.settings
    if tags := _tags(template, group_tags, notes):
        spec["tags"] = tags
    if user_data.text.strip():
        spec["userData"] = user_data.text
    reservation_terms, capacity_types = _purchase_options(template, notes)
    if reservation_terms:
        spec["capacityReservationSelectorTerms"] = reservation_terms

    for field, value in template.items():
        if field not in _HANDLED_TEMPLATE_FIELDS and _differs_from_default(value):
            notes.append(
                f"the launch template sets {field}, for which an EC2NodeClass has no field, so new nodes launch "
                "without that setting"
            )
    is_dedicated = (template.get("Placement") or {}).get("Tenancy") == DEDICATED
    return ImportedNodeClass(spec, user_data.kubelet, platform.architecture, capacity_types, is_dedicated)


def _differs_from_default(value: object) -> bool:
    """Return whether a value differs from EC2's default, which templates often spell out."""
    if isinstance(value, dict):
        return any(map(_differs_from_default, value.values()))
    return value not in (None, "", False, [], "default")


def _rename_fields(source: Description, field_names: Mapping[str, str]) -> dict[str, Any]:
    """Return those of the listed fields that are set. ``field_names`` maps EC2's names to those of an EC2NodeClass."""
    return {new_name: source[name] for name, new_name in field_names.items() if source.get(name) is not None}


def _convert_user_data(template: Description, notes: list[str]) -> ImportedUserData:
    """Return the template's userData, converted for the class. The result is empty if the userData cannot be read."""
    try:
        imported = import_user_data(str(template.get("UserData") or ""))
    except InvalidUserData as error:
        notes.append(
            f"{error}. The userData is left out: add its labels and taints to the NodePool, "
            "and put any setup commands other than the join into spec.userData of the EC2NodeClass"
        )
        return ImportedUserData("", KubeletOptions())
    notes += imported.notes
    return imported


def _image_fields(
    image_id: str, image: Description | None, platform: ImagePlatform, notes: list[str]
) -> dict[str, Any]:
    """Return ``amiFamily`` and ``amiSelectorTerms``. Raises ``MissingDescription`` for an unsupported system."""
    unsupported_name = unsupported_system(image_id, image)
    if unsupported_name == AMAZON_LINUX_2:
        notes.append(
            f"{unsupported_name} is not supported, so new nodes get the base image of Amazon Linux 2023 instead; check "
            "that your userData works on that system"
        )
        return {"amiFamily": "AL2023", "amiSelectorTerms": [{"alias": f"al2023@{LATEST}"}]}
    if unsupported_name:
        raise MissingDescription(
            f"image {image_id} runs {unsupported_name}, which is not supported; start from examples/general.yaml"
        )

    fields: dict[str, Any] = {"amiFamily": platform.family}
    if image_id.startswith(_SSM_IMAGE_PREFIX):
        parameter = image_id.removeprefix(_SSM_IMAGE_PREFIX)
        fields["amiSelectorTerms"] = [{"ssmParameter": parameter}]
        if not _AWS_PUBLIC_PARAMETER.match(parameter):
            notes.append(
                "the AMI ID comes from your own SSM parameter, which Joinery's IAM policy does not cover; grant the "
                f"daemon's role ssm:GetParameter on {parameter}"
            )
    elif image_id:
        fields["amiSelectorTerms"] = [{"id": image_id}]
    else:
        notes.append(
            f"the launch template names no image, so new nodes get the newest {platform.family} AMI; to choose "
            "another, set spec.amiSelectorTerms"
        )
    if not platform.is_known:
        notes.append(
            f"the operating system of {image_id or 'the image'} is a guess: check amiFamily: {platform.family}"
        )
    return fields


def _block_device_mappings(template: Description, image: Description | None, notes: list[str]) -> list[dict[str, Any]]:
    """Return ``blockDeviceMappings`` for the template's EBS volumes.

    A volume that has neither a known size nor a snapshot is left out, with a note.
    """
    image_mappings = (image or {}).get("BlockDeviceMappings") or ()
    image_ebs_by_device = {mapping.get("DeviceName"): mapping.get("Ebs") or {} for mapping in image_mappings}
    mappings = []
    for mapping in template.get("BlockDeviceMappings") or ():
        device = mapping.get("DeviceName")
        ebs = mapping.get("Ebs")
        if not ebs:
            is_instance_store = mapping.get("VirtualName") is not None
            if not is_instance_store:  # then it is a NoDevice entry
                notes.append(
                    f"the launch template suppresses the AMI's disk {device} (NoDevice), which an EC2NodeClass cannot "
                    "do, so new nodes get that disk if their AMI defines it"
                )
            continue

        disk = _rename_fields(ebs, _EBS_FIELD_NAMES)
        size_gib = ebs.get("VolumeSize") or image_ebs_by_device.get(device, {}).get("VolumeSize")
        if size_gib:
            disk["volumeSize"] = f"{size_gib}Gi"
        elif "snapshotID" not in disk:
            notes.append(
                f"the size of disk {device} comes from the AMI and is not known, so the launch template's settings for "
                "that disk are left out; to keep those settings, add the disk to spec.blockDeviceMappings with a "
                "volumeSize"
            )
            continue
        if ebs.get("DeleteOnTermination") is False:
            disk["deleteOnTermination"] = False
        mappings.append({"deviceName": device, "ebs": disk})
    return mappings


def _security_group_terms(template: Description, notes: list[str]) -> list[dict[str, str]]:
    """Return the selector terms for the template's security groups, or for the VPC's default group if it has none."""
    interfaces = template.get("NetworkInterfaces") or [{}]
    group_ids = [*(template.get("SecurityGroupIds") or ()), *(interfaces[0].get("Groups") or ())]
    terms = [{"id": group_id} for group_id in dict.fromkeys(group_ids)]
    terms += [{"name": group_name} for group_name in template.get("SecurityGroups") or ()]
    if not terms:
        notes.append(
            "the launch template names no security group, so new nodes get the VPC's default security group; to use "
            "another, edit spec.securityGroupSelectorTerms"
        )
        return [{"name": "default"}]
    return terms


def _instance_profile(template: Description, notes: list[str]) -> str:
    """Return the name of the template's instance profile, or a placeholder if it has none."""
    profile = template.get("IamInstanceProfile") or {}
    name_in_arn = str(profile.get("Arn") or "").rpartition("/")[2]
    name = str(profile.get("Name") or name_in_arn)
    if not name:
        notes.append(
            f"the launch template has no instance profile; replace {_PROFILE_PLACEHOLDER} with a profile whose role "
            "is allowed to read the join token (docs/operate/security.md, The node)"
        )
        return _PROFILE_PLACEHOLDER
    notes.append(
        f"the role of instance profile {name} must be allowed to read the join token, or new nodes cannot join the "
        "cluster (docs/operate/security.md, The node)"
    )
    return name


def _instance_option_fields(template: Description, notes: list[str]) -> dict[str, Any]:
    """Return the spec fields for instance metadata, monitoring, enclaves, network, key pair, placement and CPU."""
    fields = _metadata_fields(template.get("MetadataOptions") or {}, notes)
    if (template.get("Monitoring") or {}).get("Enabled"):
        fields["detailedMonitoring"] = True
    if (template.get("EnclaveOptions") or {}).get("Enabled"):
        fields["enclaveOptions"] = {"enabled": True}
    fields |= _network_fields(template.get("NetworkInterfaces") or [], notes)
    if key_name := template.get("KeyName"):
        fields["keyName"] = key_name
    fields |= _placement_fields(template.get("Placement") or {}, notes)
    fields |= _cpu_fields(template, notes)
    return fields


def _metadata_fields(options: Description, notes: list[str]) -> dict[str, Any]:
    metadata_options = _rename_fields(options, _METADATA_FIELD_NAMES)
    if options.get("InstanceMetadataTags") == "enabled":
        notes.append(
            "the launch template's InstanceMetadataTags is not carried over, so tags are not in the instance metadata "
            "of new nodes; change any script that reads tags there to call the EC2 API"
        )
    if "httpTokens" not in metadata_options:  # an EC2NodeClass then requires tokens
        notes.append(
            "new nodes allow IMDSv2 only; if a script or pod still uses IMDSv1, set metadataOptions.httpTokens: "
            "optional in the EC2NodeClass"
        )
    return {"metadataOptions": metadata_options} if metadata_options else {}


def _placement_fields(placement: Description, notes: list[str]) -> dict[str, Any]:
    for field in ("HostId", "HostResourceGroupArn"):
        if placement.get(field):
            notes.append(
                f"the launch template's placement {field} {placement[field]} is not carried over, because Joinery does "
                "not use Dedicated Hosts"
            )
    if placement.get("Tenancy") == "host":
        notes.append(
            "instances run on Dedicated Hosts, which Joinery cannot use: new nodes share their hardware with other "
            f"accounts. To get Dedicated Instances instead, add the requirement {names.TENANCY}: {DEDICATED} to the "
            "NodePool"
        )
    if placement.get("PartitionNumber"):
        notes.append(
            f"the partition {placement['PartitionNumber']} of the placement group is not carried over, so EC2 chooses "
            "a partition for each new node"
        )

    if placement.get("GroupId"):
        return {"placementGroupSelector": {"id": placement["GroupId"]}}
    if placement.get("GroupName"):
        return {"placementGroupSelector": {"name": placement["GroupName"]}}
    return {}


def _cpu_fields(template: Description, notes: list[str]) -> dict[str, Any]:
    if (template.get("CreditSpecification") or {}).get("CpuCredits") == "standard":
        notes.append(
            "the launch template's CpuCredits: standard is not carried over, so burstable instances get the account's "
            "default credit mode; if that mode is unlimited, EC2 charges for extra CPU credits"
        )
    cpu_options = template.get("CpuOptions") or {}
    if cpu_options.get("AmdSevSnp") == "enabled":
        notes.append(
            "AMD SEV-SNP is not carried over; keep workloads that need this memory encryption on your existing nodes"
        )
    if cpu_options.get("CoreCount") or cpu_options.get("ThreadsPerCore") == 1:
        notes.append(
            "the number of cores and threads (CpuOptions) is not carried over, so new nodes get the default number "
            "for their instance type"
        )

    if cpu_options.get("NestedVirtualization") == "enabled":
        return {"cpuOptions": {"nestedVirtualization": "enabled"}}
    return {}


def _network_fields(interfaces: list[Description], notes: list[str]) -> dict[str, Any]:
    """Return the spec fields for the template's network interfaces. Most settings are taken from the first one."""
    if not interfaces:
        return {}
    first, *others = interfaces
    fields: dict[str, Any] = {}
    if first.get("AssociatePublicIpAddress") is not None:
        fields["associatePublicIPAddress"] = first["AssociatePublicIpAddress"]
    if first.get("Ipv4PrefixCount"):
        fields["ipPrefixCount"] = first["Ipv4PrefixCount"]
    if timeouts := first.get("ConnectionTrackingSpecification"):
        # The class has the same names in camelCase: TcpEstablishedTimeout becomes tcpEstablishedTimeout.
        fields["connectionTracking"] = {name[0].lower() + name[1:]: value for name, value in timeouts.items() if value}
    if others or first.get("InterfaceType") == "efa":
        fields["networkInterfaces"] = list(_network_interfaces(interfaces))

    has_own_subnet = any(other.get("SubnetId") for other in others)
    has_own_groups = any(other.get("Groups") not in (None, first.get("Groups")) for other in others)
    if has_own_subnet or has_own_groups:
        notes.append(
            "on new nodes, additional network interfaces get the subnet and security groups of the first interface, "
            "because an EC2NodeClass cannot set these per interface"
        )
    for name, value in first.items():
        if name not in _HANDLED_INTERFACE_FIELDS and value not in (None, "", False, 0, [], {}):
            notes.append(
                f"the launch template's network interface sets {name}, which is not carried over, so new nodes launch "
                "without that setting"
            )
    return fields


def _network_interfaces(interfaces: list[Description]) -> Iterator[dict[str, Any]]:
    """Yield the ``networkInterfaces`` entries for a template's network interfaces.

    If the primary interface is an EFA, it yields two entries: an ordinary interface and an EFA-only one. Any other EFA
    interface yields an EFA-only entry.
    """
    for interface in interfaces:
        card_index = interface.get("NetworkCardIndex") or 0
        device_index = interface.get("DeviceIndex") or 0
        is_efa = interface.get("InterfaceType") in {"efa", "efa-only"}
        is_primary = card_index == 0 and device_index == 0
        interface_type = "efa-only" if is_efa and not is_primary else "interface"
        yield {"networkCardIndex": card_index, "deviceIndex": device_index, "interfaceType": interface_type}
        if is_efa and is_primary:
            yield {"networkCardIndex": 0, "deviceIndex": 1, "interfaceType": "efa-only"}


def _tags(template: Description, group_tags: Mapping[str, str], notes: list[str]) -> dict[str, str]:
    """Return the node class's tags: the template's volume and instance tags, overridden by the group's tags.

    They are merged because a node class tags volumes and instances alike. Reserved tags are left out, and so are tags
    that contain a join token.
    """
    instance_tags = _template_tags(template, "instance") | dict(group_tags)
    all_tags = _template_tags(template, "volume") | instance_tags
    class_tags = {}
    for key, value in all_tags.items():
        if _DROPPED_TAGS.match(key):
            continue
        if TOKEN.search(value):
            notes.append(f"the tag {key} contains a join token, and is left out")
            continue
        try:
            class_tags[check_instance_tag_key(key)] = value
        except ValueError:  # pydantic's validation error is one
            notes.append(f"the tag {key} is reserved for Joinery")
            continue
        if key not in instance_tags:
            notes.append(
                f"the tag {key}, which only volumes had, is now set on instances too, because spec.tags applies to both"
            )

    if cluster_tag_keys := sorted(key for key in all_tags if key.startswith("kubernetes.io/cluster")):
        notes.append(
            f"the tag {cluster_tag_keys[0]} is left out of the EC2NodeClass; Joinery copies the tag to new nodes as "
            "long as the control plane or another node that Joinery did not launch has it"
        )
    return class_tags


def _template_tags(template: Description, resource_type: str) -> dict[str, str]:
    """Return the tags that a template gives to resources of one type, such as ``volume``."""
    specifications = template.get("TagSpecifications") or ()
    tags_by_type = {entry.get("ResourceType"): entry.get("Tags") or () for entry in specifications}
    return {str(tag.get("Key")): str(tag.get("Value") or "") for tag in tags_by_type.get(resource_type, ())}


def _purchase_options(template: Description, notes: list[str]) -> tuple[list[dict[str, str]], tuple[str, ...]]:
    """Return the template's capacity reservation selector terms and its capacity types.

    The capacity types are empty if the template does not prescribe any.
    """
    market_options = template.get("InstanceMarketOptions") or {}
    market_type = market_options.get("MarketType")
    note_spot_price((market_options.get("SpotOptions") or {}).get("MaxPrice"), notes)
    terms, is_reserved_only = reservation_selector_terms(template.get("CapacityReservationSpecification") or {}, notes)
    if not terms:
        return [], (("spot",) if market_type == "spot" else ())
    if is_reserved_only or market_type in {CAPACITY_BLOCK, INTERRUPTIBLE}:
        return terms, ("reserved",)
    return terms, ("reserved", "on-demand")


def note_spot_price(price: object, notes: list[str]) -> None:
    """Add a note that a maximum spot price cannot be carried over, if one is set."""
    if price:
        notes.append(
            f"the maximum spot price (${price} per hour) is not carried over; spot instances never cost more than the "
            "on-demand price"
        )


def reservation_selector_terms(specification: Description, notes: list[str]) -> tuple[list[dict[str, str]], bool]:
    """Convert the CapacityReservationSpecification of a template or a group into selector terms.

    Also returns whether only reserved capacity may be used.
    """
    # A launch template has these fields in the singular, and an Auto Scaling group in the plural.
    target = specification.get("CapacityReservationTarget") or {}
    reservation_ids = [target.get("CapacityReservationId"), *(target.get("CapacityReservationIds") or ())]
    has_resource_group = bool(
        target.get("CapacityReservationResourceGroupArn") or target.get("CapacityReservationResourceGroupArns")
    )
    if has_resource_group:
        notes.append(
            "capacity reservations are selected by a resource group, which is not carried over; to use those "
            "reservations, select them by ID or tags in spec.capacityReservationSelectorTerms of the EC2NodeClass"
        )

    terms = [{"id": reservation_id} for reservation_id in reservation_ids if reservation_id]
    preference = specification.get("CapacityReservationPreference")
    prefers_reservations = preference in {"open", "capacity-reservations-first", "capacity-reservations-only"}
    if prefers_reservations and not terms and not has_resource_group:
        terms = [{"instanceMatchCriteria": "open"}]  # none is named, so EC2 would use any open one
    return terms, preference == "capacity-reservations-only"


def unsupported_system(image_id: str, image: Description | None) -> str:
    """Return the name of the image's system if it is known to be unsupported, or else ""."""
    match = _UNSUPPORTED_SYSTEM.search(_searchable_text(image_id, image))
    if match is None:
        return ""
    return AMAZON_LINUX_2 if match[1] else match[0]


def detect_system(image_id: str, image: Description | None, user_data: str, root_device: str) -> ImagePlatform:
    """Return the operating system of an image. If the image's name does not tell it, the result is a guess.

    Args:
        image_id: The image as the launch template names it: an ID, or ``resolve:ssm:`` and a parameter.
        image: EC2's description of the image, if available.
        user_data: The full text of the userData.
        root_device: The device name of the first disk.
    """
    architecture = ARCHITECTURES.get(str((image or {}).get("Architecture")), "")
    if not architecture and _ARM_ARCHITECTURE.search(f"{image_id} {user_data}"):
        architecture = "arm64"

    image_text = _searchable_text(image_id, image)
    for family in AMI_FAMILIES:
        if family.image_names and re.search(family.image_names, image_text, re.IGNORECASE):
            return ImagePlatform(family.name, architecture=architecture)
    return ImagePlatform(_guess_family(user_data, root_device), is_known=False, architecture=architecture)


def _searchable_text(image_id: str, image: Description | None) -> str:
    """Return all texts that may name an image's operating system, joined by spaces."""
    texts = [str((image or {}).get(field, "")) for field in ("Name", "ImageLocation", "Description")]
    return " ".join([image_id, *texts])


def _guess_family(user_data: str, root_device: str) -> str:
    """Return the likeliest ``amiFamily``, judging by the commands in the userData and the root device's name."""
    for family in AMI_FAMILIES:
        if family.user_data_pattern and re.search(family.user_data_pattern, user_data):
            return family.name

    uses_dnf = re.search(r"\b(dnf|yum)\b", user_data) is not None
    package_manager = "dnf" if uses_dnf else "apt"
    for family in AMI_FAMILIES:
        if family.package_manager == package_manager and family.root_device == root_device:
            return family.name
    return "AL2023" if uses_dnf else "Ubuntu"
