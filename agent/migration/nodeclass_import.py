"""Converts a launch template or configuration into an EC2NodeClass, and detects its image's operating system."""

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

import msgspec

from agent.aws.bundled_instance_types import ARCHITECTURES
from agent.manifests.kinds.ec2nodeclass_selectors import instance_tag
from agent.manifests.userdata_checks.ami_families import AMI_FAMILIES, LATEST
from agent.manifests.userdata_checks.cloud_init import InvalidUserData
from agent.manifests.userdata_checks.shell_scripts import TOKEN
from agent.migration.aws_response_models import Description, MissingDescription
from agent.migration.userdata.conversion import ImportedUserData, import_user_data
from agent.migration.userdata.kubelet_options import KubeletOptions
from agent.model import names
from agent.model.ec2 import CAPACITY_BLOCK, INTERRUPTIBLE

DEDICATED: Final = "dedicated"
PROFILE: Final = "<instance-profile>"
"""A placeholder that the user has to replace; `joinery check` rejects it."""
_PARAMETER: Final = "resolve:ssm:"
"""Prefix of an SSM parameter's name or ARN, with an optional version or label. GetParameter accepts all these forms."""
_HANDLED: Final = frozenset(
    {
        *("ImageId", "InstanceType", "InstanceRequirements", "IamInstanceProfile", "UserData", "BlockDeviceMappings"),
        *("NetworkInterfaces", "SecurityGroupIds", "SecurityGroups", "Monitoring", "MetadataOptions", "KeyName"),
        *("TagSpecifications", "InstanceMarketOptions", "CapacityReservationSpecification", "Placement"),
        *("CreditSpecification", "CpuOptions", "EbsOptimized", "InstanceInitiatedShutdownBehavior", "Operator"),
        "EnclaveOptions",
    }
)
_INTERFACE: Final = frozenset(
    {
        *("AssociatePublicIpAddress", "DeleteOnTermination", "Description", "DeviceIndex", "Groups", "SubnetId"),
        *("ConnectionTrackingSpecification", "InterfaceType", "Ipv4PrefixCount", "NetworkCardIndex"),
    }
)
_EBS: Final = {
    "SnapshotId": "snapshotID",
    "VolumeType": "volumeType",
    "Iops": "iops",
    "Throughput": "throughput",
    "Encrypted": "encrypted",
    "KmsKeyId": "kmsKeyID",
    "VolumeInitializationRate": "volumeInitializationRate",
}
_METADATA: Final = {
    "HttpEndpoint": "httpEndpoint",
    "HttpProtocolIpv6": "httpProtocolIPv6",
    "HttpPutResponseHopLimit": "httpPutResponseHopLimit",
    "HttpTokens": "httpTokens",
}
_DROPPED_TAGS: Final = re.compile(r"aws:|k8s\.io/cluster-autoscaler/|kubernetes\.io/cluster|joinery\.sh/|Name$")
"""Matches the tags that are not carried over: EC2's own, Cluster Autoscaler's, and those that Joinery sets."""

AMAZON_LINUX_2: Final = "Amazon Linux 2"
_UNSUPPORTED: Final = re.compile(
    r"(\bamzn2-|\bamazon[ -]linux[ -]2\b)|\bfedora(?![ -]coreos)|\b(?:open)?suse\b|\bsles\b|\btalos\b|\bwindows"
    r"|\b(?:centos|rhel|red hat enterprise|rocky|almalinux)[ -](?:linux[ -])?(?:(?:server|stream|os)[ -])?[78]\b",
    re.IGNORECASE,
)
"""Matches the names and descriptions of images that no family can set up."""
_ARM: Final = re.compile(r"\b(aarch64|arm64)\b")


class ImportedNodeClass(msgspec.Struct, frozen=True):
    """A converted launch template: the spec of an EC2NodeClass, plus the settings that go into the NodePool."""

    spec: dict[str, Any]
    kubelet: KubeletOptions
    architecture: str = ""
    capacity: tuple[str, ...] = ()
    """The capacity types that the launch template prescribes; empty if it leaves them open."""
    is_dedicated: bool = False


def from_configuration(configuration: Description) -> Description:
    """Convert a launch configuration into the equivalent LaunchTemplateData."""
    profile = str(configuration.get("IamInstanceProfile") or "")
    groups = configuration.get("SecurityGroups") or []
    interface = {"AssociatePublicIpAddress": configuration.get("AssociatePublicIpAddress")}
    return {
        "ImageId": configuration.get("ImageId"),
        "InstanceType": configuration.get("InstanceType"),
        "KeyName": configuration.get("KeyName"),
        "UserData": configuration.get("UserData"),
        "BlockDeviceMappings": configuration.get("BlockDeviceMappings"),
        "IamInstanceProfile": {"Arn" if profile.startswith("arn:") else "Name": profile} if profile else None,
        "SecurityGroupIds": [group for group in groups if group.startswith("sg-")],
        "SecurityGroups": [group for group in groups if not group.startswith("sg-")],
        "Monitoring": configuration.get("InstanceMonitoring"),
        "MetadataOptions": configuration.get("MetadataOptions"),
        "NetworkInterfaces": [interface] if interface["AssociatePublicIpAddress"] is not None else [],
        "InstanceMarketOptions": {"MarketType": "spot", "SpotOptions": {"MaxPrice": configuration["SpotPrice"]}}
        if configuration.get("SpotPrice")
        else None,
        "Placement": {"Tenancy": configuration["PlacementTenancy"]} if configuration.get("PlacementTenancy") else None,
        "KernelId": configuration.get("KernelId"),
    }


def from_template(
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
        subnets: The IDs of the group's subnets.
        group_tags: The tags that the group puts on its instances.
        image: EC2's description of the template's image, if available.
        notes: Receives a note for everything that cannot be carried over.
        profile: The name of an instance profile to use instead of the template's.
    """
    user_data = _user_data(template, notes)
    spec: dict[str, Any] = {}
    image_id = str(template.get("ImageId") or "")
    disks = _block_device_mappings(template, image, notes)
    architecture = _set_image(spec, image_id, image, user_data, disks, notes)
    spec["subnetSelectorTerms"] = [{"id": subnet} for subnet in subnets]
    spec["securityGroupSelectorTerms"] = _security_group_terms(template, notes)
    spec["instanceProfile"] = profile or _instance_profile(template, notes)
    spec |= _instance_options(template, notes)
    if disks:
        spec["blockDeviceMappings"] = disks
    if user_data.kubelet.settings:
        spec["kubelet"] = user_data.kubelet.settings
    if tags := _tags(template, group_tags, notes):
        spec["tags"] = tags
    if user_data.text.strip():
        spec["userData"] = user_data.text
    terms, capacity = _purchase_options(template, notes)
    if terms:
        spec["capacityReservationSelectorTerms"] = terms
    for name, value in template.items():
        if name not in _HANDLED and _is_set(value):
            notes.append(f"the launch template sets {name}, for which an EC2NodeClass has no field")
    is_dedicated = (template.get("Placement") or {}).get("Tenancy") == DEDICATED
    return ImportedNodeClass(spec, user_data.kubelet, architecture, capacity, is_dedicated)


def _is_set(value: object) -> bool:
    """Return whether a value differs from EC2's default, which templates often spell out."""
    if isinstance(value, dict):
        return any(map(_is_set, value.values()))
    return value not in (None, "", False, [], "default")


def _user_data(template: Description, notes: list[str]) -> ImportedUserData:
    """Convert the template's userData, and append the conversion's notes to ``notes``.

    If the userData cannot be read, adds a note about that and returns an empty result.
    """
    try:
        imported = import_user_data(str(template.get("UserData") or ""))
    except InvalidUserData as error:
        notes.append(
            f"{_without_excerpts(str(error))}. It is left out: add its labels and taints to the NodePool, and write "
            "again what else it does besides joining"
        )
        return ImportedUserData("", KubeletOptions())
    notes += imported.notes
    return imported


def _without_excerpts(fault: str) -> str:
    """Return an error message without the excerpts that the YAML parser quotes, which may contain secrets."""
    return re.sub(r'in "<unicode string>", (line \d+), column \d+: .*? \^', r"in \1", fault)


def _set_image(
    spec: dict[str, Any],
    image_id: str,
    image: Description | None,
    user_data: ImportedUserData,
    disks: list[Any],
    notes: list[str],
) -> str:
    """Set ``amiFamily`` and ``amiSelectorTerms`` in ``spec``. Returns the image's architecture, or "" if unknown."""
    root = str(disks[0]["deviceName"]) if disks else str((image or {}).get("RootDeviceName", ""))
    operating_system = detect_system(image_id, image, user_data.old_text, root)
    if (other := unsupported_system(image_id, image)) == AMAZON_LINUX_2:
        spec |= {"amiFamily": "AL2023", "amiSelectorTerms": [{"alias": f"al2023@{LATEST}"}]}
        notes.append(f"{other} is not supported, so new nodes get a plain Amazon Linux 2023")
        return operating_system.architecture
    if other:
        raise MissingDescription(
            f"image {image_id} is one of {other}, which is not supported; start from examples/general.yaml"
        )
    spec["amiFamily"] = operating_system.family
    if image_id.startswith(_PARAMETER):
        parameter = image_id.removeprefix(_PARAMETER)
        spec["amiSelectorTerms"] = [{"ssmParameter": parameter}]
        if not re.match(r"(arn:[^:]+:ssm:[^:]*::parameter)?/aws/service/", parameter):
            notes.append(f"Joinery's IAM policy only reads AWS's own images; allow it ssm:GetParameter on {parameter}")
    elif image_id:
        spec["amiSelectorTerms"] = [{"id": image_id}]
    else:
        notes.append(f"the launch template names no image, so the newest one of {operating_system.family} is used")
    if not operating_system.is_known:
        notes.append(
            f"the operating system of {image_id or 'the image'} is a guess: check amiFamily: {operating_system.family}"
        )
    return operating_system.architecture


def _block_device_mappings(template: Description, image: Description | None, notes: list[str]) -> list[dict[str, Any]]:
    """Return ``blockDeviceMappings`` for the template's EBS volumes.

    A volume that has neither a known size nor a snapshot is left out, with a note.
    """
    sizes = {
        mapping.get("DeviceName"): mapping.get("Ebs") or {}
        for mapping in (image or {}).get("BlockDeviceMappings") or ()
    }
    mappings = []
    for mapping in template.get("BlockDeviceMappings") or ():
        device, ebs = mapping.get("DeviceName"), mapping.get("Ebs")
        if not ebs:
            if mapping.get("VirtualName") is None:
                notes.append(f"the disk {device} of the image is switched off, which an EC2NodeClass cannot do")
            continue
        disk = {field: ebs[name] for name, field in _EBS.items() if ebs.get(name) is not None}
        size = ebs.get("VolumeSize") or (sizes.get(device) or {}).get("VolumeSize")
        if size:
            disk["volumeSize"] = f"{size}Gi"
        if ebs.get("DeleteOnTermination") is False:
            disk["deleteOnTermination"] = False
        if not size and "snapshotID" not in disk:
            notes.append(
                f"the size of disk {device} is the image's, which is not known here; add a "
                "blockDeviceMapping with volumeSize, or the disk stays as the image has it"
            )
            continue
        mappings.append({"deviceName": device, "ebs": disk})
    return mappings


def _security_group_terms(template: Description, notes: list[str]) -> list[dict[str, str]]:
    """Return the selector terms for the template's security groups, or for the VPC's default group if it has none."""
    interfaces = template.get("NetworkInterfaces") or [{}]
    ids = [*(template.get("SecurityGroupIds") or ()), *(interfaces[0].get("Groups") or ())]
    terms = [{"id": group} for group in dict.fromkeys(ids)]
    terms += [{"name": group} for group in template.get("SecurityGroups") or ()]
    if not terms:
        notes.append("the launch template names no security group, which means the VPC's own: default")
        terms = [{"name": "default"}]
    return terms


def _instance_profile(template: Description, notes: list[str]) -> str:
    """Return the name of the template's instance profile, or the placeholder ``PROFILE`` if it has none."""
    profile = template.get("IamInstanceProfile") or {}
    name = str(profile.get("Name") or str(profile.get("Arn") or "").rpartition("/")[2])
    if not name:
        notes.append(
            "the launch template has no instance profile; replace " + PROFILE + " by one that may read the "
            "join token (docs/operate/security.md, The node)"
        )
        return PROFILE
    notes.append(
        f"the role of instance profile {name} also has to read the join token (docs/operate/security.md, The node)"
    )
    return name


def _instance_options(template: Description, notes: list[str]) -> dict[str, Any]:
    """Return the spec fields for instance metadata, monitoring, enclaves, network, placement and CPU options.

    Adds a note for each setting that cannot be carried over.
    """
    spec: dict[str, Any] = {}
    options = template.get("MetadataOptions") or {}
    if metadata_options := {field: options[name] for name, field in _METADATA.items() if options.get(name) is not None}:
        spec["metadataOptions"] = metadata_options
    if options.get("InstanceMetadataTags") == "enabled":
        notes.append("tags are not in the instance metadata of new nodes; scripts that read them there must ask EC2")
    if "httpTokens" not in metadata_options:
        notes.append(
            "nodes answer IMDSv2 only; if anything on them still uses IMDSv1, set metadataOptions.httpTokens: optional"
        )
    if (template.get("Monitoring") or {}).get("Enabled"):
        spec["detailedMonitoring"] = True
    if (template.get("EnclaveOptions") or {}).get("Enabled"):
        spec["enclaveOptions"] = {"enabled": True}
    _set_network_fields(spec, template.get("NetworkInterfaces") or [], notes)
    if key := template.get("KeyName"):
        spec["keyName"] = key
    placement = template.get("Placement") or {}
    for name, field in (("GroupName", "name"), ("GroupId", "id")):
        if placement.get(name):
            spec["placementGroupSelector"] = {field: placement[name]}
    notes += [
        f"the placement {name} {placement[name]} is not carried over; Joinery does not use any"
        for name in ("HostId", "HostResourceGroupArn")
        if placement.get(name)
    ]
    if placement.get("Tenancy") == "host":
        notes.append(
            "instances run on Dedicated Hosts, which Joinery cannot use: new nodes share their hardware with other "
            f"accounts. For Dedicated Instances, require {names.TENANCY}: {DEDICATED}"
        )
    if placement.get("PartitionNumber"):
        notes.append(f"the partition {placement['PartitionNumber']} of the placement group is not carried over")
    if (template.get("CreditSpecification") or {}).get("CpuCredits") == "standard":
        notes.append("burstable instances get the account's default for CPU credits instead of standard")
    processor = template.get("CpuOptions") or {}
    if processor.get("NestedVirtualization") == "enabled":
        spec["cpuOptions"] = {"nestedVirtualization": "enabled"}
    if processor.get("AmdSevSnp") == "enabled":
        notes.append("AMD SEV-SNP is not carried over; the memory of new nodes is not encrypted with it")
    if processor.get("CoreCount") or processor.get("ThreadsPerCore") == 1:
        notes.append("the number of cores and threads is not carried over; instances have all of their type")
    return spec


def _set_network_fields(spec: dict[str, Any], interfaces: list[Description], notes: list[str]) -> None:
    """Add the settings of the template's network interfaces to ``spec``, with notes on those that have no field."""
    if not interfaces:
        return
    first = interfaces[0]
    if first.get("AssociatePublicIpAddress") is not None:
        spec["associatePublicIPAddress"] = first["AssociatePublicIpAddress"]
    if first.get("Ipv4PrefixCount"):
        spec["ipPrefixCount"] = first["Ipv4PrefixCount"]
    if tracking := first.get("ConnectionTrackingSpecification"):
        spec["connectionTracking"] = {name[0].lower() + name[1:]: value for name, value in tracking.items() if value}
    if len(interfaces) > 1 or first.get("InterfaceType") == "efa":
        spec["networkInterfaces"] = list(_network_interfaces(interfaces))
    if any(other.get("SubnetId") or other.get("Groups") not in (None, first.get("Groups")) for other in interfaces[1:]):
        notes.append("further network interfaces get the subnet and security groups of the first, not their own")
    for name, value in first.items():
        if name not in _INTERFACE and value not in (None, "", False, 0, [], {}):
            notes.append(f"the network interface sets {name}, which is not carried over")


def _network_interfaces(listed: list[Description]) -> Iterator[dict[str, Any]]:
    """Yield the ``networkInterfaces`` entries for a template's network interfaces.

    If the primary interface is an EFA, it yields two entries: an ordinary interface and an EFA-only one. Any other EFA
    interface yields an EFA-only entry.
    """
    for one in listed:
        card, device = one.get("NetworkCardIndex") or 0, one.get("DeviceIndex") or 0
        efa, first = one.get("InterfaceType") in {"efa", "efa-only"}, (card, device) == (0, 0)
        kind = "efa-only" if efa and not first else "interface"
        yield {"networkCardIndex": card, "deviceIndex": device, "interfaceType": kind}
        if efa and first:
            yield {"networkCardIndex": 0, "deviceIndex": 1, "interfaceType": "efa-only"}


def _tags(template: Description, group_tags: Mapping[str, str], notes: list[str]) -> dict[str, str]:
    """Return the node class's tags: the template's volume and instance tags, overridden by the group's tags.

    They are merged because a node class tags volumes and instances alike. Reserved tags are left out, and so are tags
    that contain a join token. Appends to ``notes``.
    """
    by_kind = {
        specification.get("ResourceType"): specification.get("Tags") or ()
        for specification in template.get("TagSpecifications") or ()
    }
    tags: dict[str, str] = {}
    for kind in ("volume", "instance"):
        tags |= {str(tag.get("Key")): str(tag.get("Value") or "") for tag in by_kind.get(kind, ())}
    tags |= group_tags
    of_instances = {str(tag.get("Key")) for tag in by_kind.get("instance", ())} | group_tags.keys()
    kept = {}
    for key, value in tags.items():
        if _DROPPED_TAGS.match(key):
            continue
        if TOKEN.search(value):
            notes.append(f"the tag {key} holds a join token, and is left out")
            continue
        try:
            kept[instance_tag(key)] = value
        except ValueError:
            notes.append(f"the tag {key} is reserved for Joinery")
            continue
        if key not in of_instances:
            notes.append(f"the tag {key}, which only volumes had, is on instances too")
    if clusters := sorted(key for key in tags if key.startswith("kubernetes.io/cluster")):
        notes.append(
            f"the tag {clusters[0]} is not in the class; new nodes get it as long as the control plane or another "
            "node that Joinery did not launch has it"
        )
    return kept


def _purchase_options(template: Description, notes: list[str]) -> tuple[list[dict[str, str]], tuple[str, ...]]:
    """Return the template's capacity reservation selector terms and its capacity types.

    The capacity types are empty if the template does not prescribe any.
    """
    market = template.get("InstanceMarketOptions") or {}
    spot = market.get("MarketType") == "spot"
    note_spot_price((market.get("SpotOptions") or {}).get("MaxPrice"), notes)
    terms, only = reservations(template.get("CapacityReservationSpecification") or {}, notes)
    if not terms:
        return [], ("spot",) if spot else ()
    only = only or market.get("MarketType") in {CAPACITY_BLOCK, INTERRUPTIBLE}
    return terms, ("reserved",) if only else ("reserved", "on-demand")


def note_spot_price(price: object, notes: list[str]) -> None:
    """Add a note that a maximum spot price cannot be carried over, if one is set."""
    if price:
        notes.append(
            f"the highest price for spot instances (${price} per hour) has no field; spot is never bought for "
            "more than the on-demand price"
        )


def reservations(specification: Description, notes: list[str]) -> tuple[list[dict[str, str]], bool]:
    """Convert a CapacityReservationSpecification into selector terms.

    Also returns whether only reserved capacity may be used.
    """
    target = specification.get("CapacityReservationTarget") or {}
    ids = [target.get("CapacityReservationId"), *(target.get("CapacityReservationIds") or ())]
    arns = target.get("CapacityReservationResourceGroupArn") or target.get("CapacityReservationResourceGroupArns")
    if arns:
        notes.append(
            "capacity reservations are chosen by a resource group; name them in "
            "capacityReservationSelectorTerms, by id or tags"
        )
    preference = specification.get("CapacityReservationPreference")
    terms = [{"id": reservation} for reservation in ids if reservation]
    if not terms and not arns and preference in {"open", "capacity-reservations-first", "capacity-reservations-only"}:
        terms = [{"instanceMatchCriteria": "open"}]
    return terms, preference == "capacity-reservations-only"


class ImagePlatform(msgspec.Struct, frozen=True):
    """An image's operating system family and architecture."""

    family: str
    is_known: bool = True
    """False if the family is only a guess."""
    architecture: str = ""


def unsupported_system(image: str, described: Mapping[str, Any] | None) -> str:
    """Return the name of the image's system if it is known and no family has it, else ""."""
    found = _UNSUPPORTED.search(_description(image, described))
    if found is None:
        return ""
    return AMAZON_LINUX_2 if found[1] else found[0]


def _description(image: str, described: Mapping[str, Any] | None) -> str:
    return " ".join([image, *(str((described or {}).get(key, "")) for key in ("Name", "ImageLocation", "Description"))])


def detect_system(image: str, described: Mapping[str, Any] | None, user_data: str, root_device: str) -> ImagePlatform:
    """Return the operating system of a group's image.

    Args:
        image: The image as the launch template names it: an ID, or ``resolve:ssm:`` and a parameter.
        described: EC2's description of the image, if available.
        user_data: The full text of the group's userData.
        root_device: The device name of the first disk.
    """
    description = _description(image, described)
    architecture = ARCHITECTURES.get(str((described or {}).get("Architecture")), "")
    if not architecture:
        architecture = "arm64" if _ARM.search(f"{image} {user_data}") else ""
    for family in AMI_FAMILIES:
        if family.image_names and re.search(family.image_names, description, re.IGNORECASE):
            return ImagePlatform(family.name, architecture=architecture)
    for family in AMI_FAMILIES:
        if family.only_here and re.search(family.only_here, user_data):
            return ImagePlatform(family.name, is_known=False, architecture=architecture)
    manager, likeliest = ("dnf", "AL2023") if re.search(r"\b(dnf|yum)\b", user_data) else ("apt", "Ubuntu")
    candidates = (
        family.name
        for family in AMI_FAMILIES
        if family.package_manager == manager and family.root_device == root_device
    )
    return ImagePlatform(next(candidates, likeliest), is_known=False, architecture=architecture)
