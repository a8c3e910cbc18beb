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
    """Operating system of the nodes. Ubuntu, Debian, RHEL and Flatcar are Joinery's extensions. Not needed with an
    alias."""
    ami_selector_terms: tuple[AmiSelectorTerm, ...] = Field(default=(), max_length=MAX_TERMS)
    """Selects images. Each architecture uses the newest match. Unset: the newest image of the family, which is
    looked up once and pinned in the status. Required for Custom."""
    ami_refresh: Schedule | None = None
    """Joinery's extension: when to switch to the newest matching image, as a cron schedule in UTC. Unset: when the
    terms change, or with `joinery ami bump`. Skipped if no daemon is running then."""
    ami_drift_action: Literal["ReplaceNode"] | None = None
    """What happens to a node whose image is no longer selected. It is always replaced, which is Karpenter's default."""
    bake: Boolean | None = None
    """Joinery's extension: whether to build images with preinstalled packages, so that nodes start faster. Requires the
    setting bakeImages. Unset: yes, if the EC2NodeClass uses the distribution's image and Joinery's join script, and
    allows a node for at most $1 an hour. Changing it replaces no node."""
    subnet_selector_terms: tuple[SubnetSelectorTerm, ...] = Field(min_length=1, max_length=MAX_TERMS)
    """Where nodes are launched. If a zone has several matching subnets, the one with the most free addresses is
    used."""
    security_group_selector_terms: tuple[SecurityGroupSelectorTerm, ...] = Field(min_length=1, max_length=MAX_TERMS)
    """Security groups of the nodes: all that match any of the terms."""
    capacity_reservation_selector_terms: tuple[CapacityReservationSelectorTerm, ...] = Field(
        default=(), max_length=MAX_TERMS
    )
    """Capacity reservations that may be used."""
    placement_group_selector: PlacementGroupSelector | None = None
    """Placement group of the nodes."""
    role: RoleName | None = None
    """Name of the nodes' IAM role. Its existing instance profile is used."""
    instance_profile: InstanceProfileName | None = None
    """Name of the nodes' instance profile. Exactly one of this and role must be set."""
    user_data: str | None = None
    """Your own script or configuration, which runs before the node joins, in addition to Joinery's script. If it calls
    kubeadm join, or amiFamily is Custom, you set up the node yourself. EC2 allows 16 KiB for both scripts together."""
    tags: dict[InstanceTagKey, InstanceTagValue] = Field(
        default_factory=dict, max_length=40, json_schema_extra={"x-kubernetes-validations": [INSTANCE_TAGS_RULE]}
    )
    """Additional tags for instances, volumes and launch templates."""
    kubelet: Kubelet = Field(default_factory=dict)
    """Fields of KubeletConfiguration v1beta1, which override the cluster's own. Joinery uses maxPods, podsPerCore,
    kubeReserved, systemReserved and evictionHard to calculate how many pods fit on a node."""
    block_device_mappings: tuple[BlockDeviceMapping, ...] = Field(default=(), max_length=50)
    """Disks of the nodes. Unset: the image's own, with at least 20 GiB for the kubelet's directory."""
    instance_store_policy: Literal["RAID0"] | None = None
    """RAID0: local disks become one file system for the kubelet and the container runtime. With Custom, your own
    script must mount them. Unset: they are not used."""
    network_interfaces: tuple[NetworkInterface, ...] = Field(default=(), max_length=150)
    """Network cards of the nodes. Unset: one, and the EFA adapters that pods request. List them all for EFA on types
    whose first card cannot take an adapter, such as p6-b300.48xlarge and hpc6id.32xlarge."""
    detailed_monitoring: Boolean | None = None
    """Whether CloudWatch collects metrics every minute instead of every five, which costs extra. Unset: no."""
    associate_public_ip_address: Boolean | None = Field(None, alias="associatePublicIPAddress")
    """Whether nodes get a public address. Unset: the subnet's default."""
    ip_prefix_count: Annotated[Integer, Between(0)] | None = Field(
        None, alias="ipPrefixCount", json_schema_extra={"format": "int32"}
    )
    """IPv4 prefixes for the first network card. Ignored where nodes have an IPv6 address."""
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
    """Joinery's extension: false turns EC2's source/destination check off before pods are scheduled. Pod networks
    without a tunnel need this. Unset: it stays on."""
    key_name: Annotated[NonEmpty, Field(max_length=255)] | None = None
    """Joinery's extension: name of the EC2 key pair for SSH. Unset: none."""
    ecr_credential_provider: Boolean | None = None
    """Joinery's extension: whether nodes install the kubelet's credential provider, to pull from ECR with the node's
    role. Unset: yes, once any pod uses an ECR image."""
    connection_tracking: ConnectionTracking | None = None
    """Idle timeouts of tracked connections."""
    context: NonEmpty | None = None
    """Context of CreateFleet requests, which EC2 reserves for internal use."""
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
    """Subnet id."""
    zone: str
    """Availability zone."""
    zone_id: str | None = Field(None, alias="zoneID")
    """The zone's id, which is the same in all accounts."""


class SecurityGroupStatus(StatusModel):
    """A selected security group."""

    id: str
    """Group id."""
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
    """Image id."""
    name: str | None = None
    """Image name."""
    deprecated: bool | None = None
    """Whether its owner has deprecated it."""
    requirements: tuple[StatusRequirement, ...] = ()
    """Compatible instance types."""


class CapacityReservationStatus(StatusModel):
    """A selected reservation."""

    id: str
    """Reservation id."""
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
    """Group id."""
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
    """Pinned images."""
    capacity_reservations: tuple[CapacityReservationStatus, ...] = ()
    """Reservations found."""
    placement_group: PlacementGroupStatus | None = None
    """Placement group found."""
    instance_profile: str | None = None
    """Instance profile in use."""
    observed_generation: Integer | None = OBSERVED_GENERATION
    """The spec generation that this status reflects; -1 until the daemon has written it."""
    conditions: Conditions = CONDITION_LIST
    """Ready, AMIsReady, SubnetsReady, SecurityGroupsReady, InstanceProfileReady, CapacityReservationsReady,
    PlacementGroupReady, ValidationSucceeded, Baked, ClusterUsesECR."""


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
