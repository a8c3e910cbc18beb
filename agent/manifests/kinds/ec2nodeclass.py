"""The model of EC2NodeClass (karpenter.k8s.aws/v1), which says how instances are launched.

It has Karpenter's fields and a few extensions, such as ``bake`` (launch from a *baked image*: an AMI on which Joinery
has installed the node's software in advance). The models of nested fields are in ``ec2nodeclass_selectors``,
``ec2nodeclass_hardware`` and ``kubelet_config``. ``ec2nodeclass_to_model`` converts a parsed manifest for planning.

The docstrings of the models and their fields are published in the CRD and the manual. After a change, run
`make generate`. Editing a field of the spec makes nodes drift, unless ``drift_hashes`` excludes that field.
"""

from typing import Annotated, Final, Literal

from pydantic import AfterValidator, Field

from agent.manifests.kinds.ec2nodeclass_cross_field_checks import CLASS_RULES
from agent.manifests.kinds.ec2nodeclass_hardware import (
    BlockDeviceMapping,
    ConnectionTracking,
    CpuOptions,
    EnclaveOptions,
    MetadataOptions,
    NetworkInterface,
)
from agent.manifests.kinds.ec2nodeclass_selectors import (
    INSTANCE_TAGS_RULE,
    AmiSelectorTerm,
    CapacityReservationSelectorTerm,
    PlacementGroupSelector,
    SecurityGroupSelectorTerm,
    SubnetSelectorTerm,
    check_instance_tag_key,
    check_instance_tag_value,
)
from agent.manifests.kinds.kubelet_config import Kubelet
from agent.manifests.kinds.metadata import CONDITION_LIST, OBSERVED_GENERATION, SHORT_NAME_RULE, Conditions, ObjectMeta
from agent.manifests.userdata_checks.ami_families import FamilyName, family_of_alias
from agent.manifests.validation.aws_names import InstanceProfileName, RoleName
from agent.manifests.validation.base_models import CrossFieldRule, SpecModel, StatusModel
from agent.manifests.validation.cron_schedules import Schedule
from agent.manifests.validation.string_formats import Between, Boolean, Integer, NonEmpty
from agent.model import names
from agent.model.target_groups import TARGET_GROUP_ARN, split_arns

InstanceTagKey = Annotated[str, AfterValidator(check_instance_tag_key)]
InstanceTagValue = Annotated[str, AfterValidator(check_instance_tag_value)]
MAX_TERMS: Final = 30
"""The most selector terms in one list."""


class EC2NodeClassSpec(SpecModel):
    """How the class's machines are made."""

    ami_family: FamilyName | None = None
    """The operating system. Required unless a term has an `alias`. With `Custom`, your `userData` must set up and join
    the node. `AL2` and Windows nodes cannot join. Karpenter lacks `Ubuntu`, `Debian`, `RHEL` and `Flatcar`."""
    ami_selector_terms: tuple[AmiSelectorTerm, ...] = Field(default=(), max_length=MAX_TERMS)
    """Selects AMIs. Joinery records the newest match for each architecture in `status.amis`, and keeps using it until
    you edit the terms or run `joinery ami bump`. Required for `Custom`. Default: the distribution's official AMI."""
    ami_refresh: Schedule | None = None
    """Joinery only. A cron schedule in UTC for switching to the newest matching AMI, which replaces the nodes. If
    Joinery is down at that time, it skips the update."""
    ami_drift_action: Literal["ReplaceNode"] | None = None
    """Has no effect, because Joinery always replaces nodes whose AMI is no longer selected."""
    bake: Boolean | None = None
    """Joinery only. Whether to build a *baked image*: an AMI with containerd and the kubelet preinstalled, so that
    nodes start faster. Requires `bakeImages: true` in Joinery's settings. Default: `true`, unless you select your own
    AMI, call `kubeadm join` yourself, or allow only nodes above $1 per hour. Flatcar, Bottlerocket and `Custom` are
    never baked. Changing this field replaces no nodes."""
    subnet_selector_terms: tuple[SubnetSelectorTerm, ...] = Field(min_length=1, max_length=MAX_TERMS)
    """Subnets to launch in. In each zone, Joinery uses the one with the most free addresses."""
    security_group_selector_terms: tuple[SecurityGroupSelectorTerm, ...] = Field(min_length=1, max_length=MAX_TERMS)
    """Security groups. Nodes get all matching groups."""
    capacity_reservation_selector_terms: tuple[CapacityReservationSelectorTerm, ...] = Field(
        default=(), max_length=MAX_TERMS
    )
    """Capacity reservations that may be used."""
    placement_group_selector: PlacementGroupSelector | None = None
    """Placement group of the nodes."""
    role: RoleName | None = None
    """Name of the nodes' IAM role, which must already have an instance profile."""
    instance_profile: InstanceProfileName | None = None
    """Name of the nodes' instance profile. Set either this or `role`."""
    user_data: str | None = None
    """Your setup script or configuration, which Joinery's boot script runs before joining the cluster. If it calls
    `kubeadm join`, it must also provide containerd, the kubelet and kubeadm. Both scripts share EC2's limit of 16
    KiB."""
    tags: dict[InstanceTagKey, InstanceTagValue] = Field(
        default_factory=dict, max_length=40, json_schema_extra={"x-kubernetes-validations": [INSTANCE_TAGS_RULE]}
    )
    """Additional tags for instances, volumes and launch templates. Keys may have 127 characters, and values 256."""
    kubelet: Kubelet = Field(default_factory=dict)
    """KubeletConfiguration fields that override the cluster's. Joinery uses `maxPods`, `podsPerCore`, `kubeReserved`,
    `systemReserved` and `evictionHard` to calculate which pods fit on a node."""
    block_device_mappings: tuple[BlockDeviceMapping, ...] = Field(default=(), max_length=50)
    """The nodes' disks. Default: the AMI's disks, with the kubelet's at least 20 GiB."""
    instance_store_policy: Literal["RAID0"] | None = None
    """Combines the instance store disks into one file system for the kubelet and containerd. With `amiFamily: Custom`,
    your script must mount them. Default: they are unused."""
    network_interfaces: tuple[NetworkInterface, ...] = Field(default=(), max_length=150)
    """The nodes' network interfaces. Default: one, plus the Elastic Fabric Adapters (EFA) that pods request. To use EFA
    on types whose first network card lacks it, such as p6-b300.48xlarge and hpc6id.32xlarge, list every interface
    yourself."""
    detailed_monitoring: Boolean | None = None
    """Enables CloudWatch's one-minute metrics, which cost extra. Default: `false`."""
    associate_public_ip_address: Boolean | None = Field(None, alias="associatePublicIPAddress")
    """Whether nodes get a public address. Default: the subnet's default."""
    ip_prefix_count: Annotated[Integer, Between(0)] | None = Field(
        None, alias="ipPrefixCount", json_schema_extra={"format": "int32"}
    )
    """Number of IPv4 prefixes for the first network interface. Ignored for nodes with an IPv6 address."""
    metadata_options: MetadataOptions = Field(
        default=MetadataOptions.model_construct(),
        # The CRD's default. It must repeat the defaults of the fields of MetadataOptions.
        json_schema_extra={
            "default": {
                "httpEndpoint": "enabled",
                "httpProtocolIPv6": "disabled",
                "httpPutResponseHopLimit": 1,
                "httpTokens": "required",
            }
        },
    )
    """The nodes' metadata service."""
    source_dest_check: Boolean | None = None
    """Joinery only. EC2's source/destination check. Set `false` if your pod network uses no encapsulation. Default:
    `true`."""
    key_name: Annotated[NonEmpty, Field(max_length=255)] | None = None
    """Joinery only. The EC2 key pair for SSH."""
    ecr_credential_provider: Boolean | None = None
    """Joinery only. Whether new nodes install the kubelet plugin that pulls from ECR with the node's role. Default:
    `true` once any pod has used an ECR image."""
    connection_tracking: ConnectionTracking | None = None
    """Idle times after which security groups drop a connection."""
    context: NonEmpty | None = None
    """Reserved by AWS. Leave it unset."""
    cpu_options: CpuOptions | None = None
    """Processor options."""
    enclave_options: EnclaveOptions | None = None
    """Nitro Enclaves."""

    RULES = CLASS_RULES

    @property
    def family(self) -> str:
        """The family in effect: amiFamily, else that of the alias, else Custom."""
        if self.ami_family is not None:
            return self.ami_family
        for term in self.ami_selector_terms:
            if term.alias:
                return family_of_alias(term.alias).name
        return "Custom"


class SubnetStatus(StatusModel):
    """A selected subnet."""

    id: str
    """Subnet ID."""
    zone: str
    """Availability zone."""
    zone_id: str | None = Field(None, alias="zoneID")
    """The zone's ID, which is the same in all accounts."""


class SecurityGroupStatus(StatusModel):
    """A selected security group."""

    id: str
    """Group ID."""
    name: str | None = None
    """Group name."""


class StatusRequirement(StatusModel):
    """A label that nodes of the image must have."""

    key: str
    """The label."""
    operator: Literal["In", "NotIn", "Exists", "DoesNotExist", "Gt", "Lt", "Gte", "Lte"]
    """How it is compared."""
    values: tuple[str, ...] = ()
    """Values to compare with."""


class AmiStatus(StatusModel):
    """A pinned image for new nodes."""

    id: str
    """Image ID."""
    name: str | None = None
    """Image name."""
    deprecated: bool | None = None
    """Whether its owner has deprecated it."""
    requirements: tuple[StatusRequirement, ...] = ()
    """Compatible instance types."""


class CapacityReservationStatus(StatusModel):
    """A selected reservation."""

    id: str
    """Reservation ID."""
    availability_zone: str | None = None
    """Its zone."""
    instance_type: str | None = None
    """Its type."""
    instance_match_criteria: str | None = None
    """open or targeted."""
    owner_id: str | None = Field(None, alias="ownerID")
    """Account that owns it."""
    reservation_type: str | None = None
    """default or capacity-block."""
    state: str | None = None
    """active or expiring."""
    interruptible: bool | None = None
    """Whether EC2 may interrupt it."""
    end_time: str | None = Field(None, json_schema_extra={"format": "date-time"})
    """When it ends."""


class PlacementGroupStatus(StatusModel):
    """The placement group that the selector found."""

    id: str
    """Group ID."""
    name: str | None = None
    """Group name."""
    strategy: str | None = None
    """cluster, partition or spread."""
    partition_count: int | None = None
    """How many partitions it has, if its strategy is partition."""


class EC2NodeClassStatus(StatusModel):
    """What the class's terms were resolved to; written by the daemon."""

    subnets: tuple[SubnetStatus, ...] = ()
    """Subnets found."""
    security_groups: tuple[SecurityGroupStatus, ...] = ()
    """Security groups found."""
    amis: tuple[AmiStatus, ...] = ()
    """The AMIs selected for new nodes."""
    capacity_reservations: tuple[CapacityReservationStatus, ...] = ()
    """Reservations found."""
    placement_group: PlacementGroupStatus | None = None
    """Placement group found."""
    instance_profile: str | None = None
    """Instance profile in use."""
    observed_generation: Integer | None = OBSERVED_GENERATION
    """The `metadata.generation` that Joinery last processed, or -1."""
    conditions: Conditions = CONDITION_LIST
    """Whether Joinery can launch instances."""


def _has_valid_userdata_mode(manifest: EC2NodeClassManifest) -> bool:
    """Check the annotation joinery.sh/userdata. With "jinja", ``spec.userData`` is a template."""
    return manifest.metadata.annotations.get(names.USERDATA_MODE, "") in {"", "jinja"}


def _has_valid_target_groups(manifest: EC2NodeClassManifest) -> bool:
    arns = split_arns(manifest.metadata.annotations.get(names.TARGET_GROUPS, ""))
    return all(TARGET_GROUP_ARN.fullmatch(arn) for arn in arns)


class EC2NodeClassManifest(SpecModel):
    """An EC2NodeClass configures instances: their image, network, disks, role, and how they join."""

    api_version: Literal["karpenter.k8s.aws/v1"]
    """karpenter.k8s.aws/v1."""
    kind: Literal["EC2NodeClass"]
    """EC2NodeClass."""
    metadata: ObjectMeta
    """Name, labels, annotations."""
    spec: EC2NodeClassSpec
    """Instance configuration."""
    status: EC2NodeClassStatus = EC2NodeClassStatus.model_construct()
    """The resolved AWS resources."""

    RULES = (
        SHORT_NAME_RULE,
        CrossFieldRule(
            f"{names.USERDATA_MODE} must be jinja or left out",
            is_valid=_has_valid_userdata_mode,
            reads=("metadata",),
            at="metadata.annotations",
        ),
        CrossFieldRule(
            f"{names.TARGET_GROUPS} must be ARNs of target groups, separated by commas",
            is_valid=_has_valid_target_groups,
            reads=("metadata",),
            at="metadata.annotations",
        ),
    )
