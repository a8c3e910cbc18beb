"""The input of a decision: ``decide`` turns a ``Snapshot`` into a ``Plan``.

Snapshots are saved as JSON, so that a plan can be reproduced anywhere, also by a later release. A renamed field
therefore keeps its key with ``msgspec.field(name=...)``. Add a new field at the end, with a default that means "not
known" or "none", because older snapshots lack it.

In field names, ``claim`` is a NodeClaim, ``pool`` a NodePool, and ``class`` an EC2NodeClass. Prices are in nano-dollars
(10^-9 USD) per hour. Other terms:

* A *fixed worker* is a worker node that Joinery did not launch.
* Data on a node blocks the node's removal, unless the user has marked it as *disposable*.
"""

from datetime import datetime

import msgspec

from agent.model.baking.inventory import BakingState
from agent.model.capacity_buffers import CapacityBuffer
from agent.model.catalog import InstanceTypeCatalog
from agent.model.ec2 import Instance, InstanceType, NodeClass, RetainedVolume
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.in_process_state import InProcessState
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.kubernetes import (
    CertificateRequest,
    DaemonSet,
    Job,
    Node,
    NodeClaim,
    NodePool,
    Pod,
    PodDisruptionBudget,
    Service,
    VolumeAttachment,
    Workload,
)
from agent.model.names import ClassName, InstanceId, PodKey
from agent.model.node_overlays import NodeOverlay
from agent.model.plan import ConsolidationResult, InternalError
from agent.model.provisioning_requests import ProvisioningRequest
from agent.model.target_groups import TargetGroup
from agent.model.volumes import AttachLimits, LonghornReplica, PersistentVolume, PersistentVolumeClaim, StorageClass


class ClusterIdentity(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The identity of a cluster. ``uid`` is the UID of the namespace kube-system, which is unique, unlike the name."""

    name: str
    uid: str
    region: str = ""


class FixedInstance(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The EC2 instance of a node that Joinery did not launch. Decisions only check whether it is burstable."""

    id: InstanceId
    instance_type: str
    zone: str
    capacity_type: str = "on-demand"
    price_nano_usd: int = 0
    """Per hour, or 0 if the region's prices are not known."""
    auto_scaling_group: str = ""


class Snapshot(msgspec.Struct, frozen=True, omit_defaults=True):
    """The state of the cluster and of EC2 at one instant. ``decide`` sees nothing else.

    It includes Joinery's own writes, even those that the watches have not reported yet.
    """

    now: datetime
    cluster: ClusterIdentity
    settings: DecisionSettings = msgspec.field(default=DecisionSettings(), name="limits")
    seed: str = ""
    """Random text, new in each cycle, from which the names of new NodeClaims are derived."""

    # Which parts of the decision run in this cycle.
    provision: bool = True
    """Whether nodes may be launched for pending pods. False while the daemon is still batching them."""
    disrupt: bool = True
    """Whether voluntary disruptions may begin."""
    consolidate: bool = True
    """Whether this decision searches for consolidations itself.

    If False, it uses ``search_result``, or repeats the last result while that is None. The daemon runs the search in
    another process, because it is by far the slowest step.
    """
    search_result: ConsolidationResult | None = msgspec.field(default=None, name="consolidated")
    """The result of a consolidation search on an earlier snapshot."""

    # Nodes, pods and Karpenter's objects.
    pods: tuple[Pod, ...] = ()
    nodes: tuple[Node, ...] = ()
    claims: tuple[NodeClaim, ...] = ()
    pools: tuple[NodePool, ...] = ()
    classes: tuple[NodeClass, ...] = ()
    instance_types: dict[ClassName, tuple[InstanceType, ...]] = {}
    """By EC2NodeClass, because its kubelet settings, disks, subnets and AMIs decide a type's capacity and offerings."""
    overlays: tuple[NodeOverlay, ...] = ()
    """They are already applied to ``instance_types``, and are listed here to report their errors and conflicts."""
    buffers: tuple[CapacityBuffer, ...] = ()
    provisioning_requests: tuple[ProvisioningRequest, ...] = msgspec.field(default=(), name="requests")

    # What is known from AWS.
    instances: tuple[Instance, ...] | None = msgspec.field(default=(), name="machines")
    """The instances with the cluster's tag, and those of NodeClaims that have lost it. None if EC2 was unreadable."""
    instances_listed_at: datetime | None = msgspec.field(default=None, name="machines_at")
    """When ``instances`` was read. Many cycles may see the same listing, which must be counted only once."""
    unqueried_instances: tuple[InstanceId, ...] = msgspec.field(default=(), name="unasked")
    """The instances of NodeClaims that are missing from ``instances``, but have not been looked up by ID yet.

    They may only have lost their tags, so they do not count as gone.
    """
    fixed_instances: dict[str, FixedInstance] = {}
    """The instances that were found for the nodes that Joinery did not launch, by node name."""
    terminated_workers: tuple[str, ...] = ()
    """The instance IDs of drained fixed workers that EC2 lists as terminated, so that their Nodes can be deleted."""
    join_version: str = ""
    """The Kubernetes version that new nodes are told to install, or "" if it is not known."""
    reservations_at: datetime | None = None
    """When the free capacity of the capacity reservations was last read, or None if that is not known."""
    baking: BakingState | None = None
    """The AMIs that Joinery has built, and which EC2NodeClasses want them. None if they have not been listed."""

    # The rules of workloads.
    pdbs: tuple[PodDisruptionBudget, ...] = ()
    daemonsets: tuple[DaemonSet, ...] = ()
    jobs: dict[str, Job] = {}
    """By UID. A Job that is not known counts as one without retries."""
    min_counts: dict[str, int] = {}
    """How many pods of each PodGroup must start together, by its ``namespace/name``."""
    gang_topologies: dict[str, str] = {}
    """The label that must be equal on the nodes of all pods of a PodGroup, by its ``namespace/name``."""

    # Storage.
    attachments: tuple[VolumeAttachment, ...] = ()
    volumes: tuple[PersistentVolume, ...] = ()
    volume_claims: tuple[PersistentVolumeClaim, ...] = ()
    storage_classes: tuple[StorageClass, ...] = ()
    attach_limits: tuple[AttachLimits, ...] = ()

    # Namespaces and node admission.
    namespaces: dict[str, dict[str, str]] = {}
    """The labels of each namespace, for affinity terms that select namespaces."""
    certificate_requests: tuple[CertificateRequest, ...] = ()
    token_ids: tuple[str, ...] = ()
    """The IDs (not the secrets) of Joinery's bootstrap tokens that are still valid."""

    # The daemon's own state.
    busy: tuple[str, ...] = ()
    """The keys of the objects for which an action is in progress. Nothing is decided for them until it ends.

    ``daemon.act.action_objects`` defines the keys, such as a NodeClaim's name, an instance's ID or a pod's UID. An
    evicted pod stays busy until its eviction shows in ``pods``.
    """
    configmap: StateConfigMap = msgspec.field(default=StateConfigMap(), name="approvals")
    """What the user has allowed or paused, and the daemon's state that survives a restart."""
    in_process_state: InProcessState = msgspec.field(default=InProcessState(), name="memory")
    """What the previous decision has passed on. It is lost in a restart."""
    internal_errors: tuple[InternalError, ...] = msgspec.field(default=(), name="faults")
    """Internal errors while this snapshot was built. The snapshot lacks the parts that failed."""

    # What serves traffic, and must keep serving during a drain.
    services: tuple[Service, ...] = ()
    workloads: dict[str, Workload] = {}
    """By UID: all Deployments, and the ReplicaSets and StatefulSets that want pods."""
    target_groups: dict[str, TargetGroup] | None = None
    """The target groups of the EC2NodeClasses that have been read so far, by ARN.

    None outside the daemon. Every node then counts as registered in its target groups.
    """

    # Prices.
    running_prices: dict[str, int] = {}
    """The region's prices of the running offerings, by ``offering_key``, even those that no class allows any more."""
    fallback_price_region: str = msgspec.field(default="", name="prices_of")
    """The region whose prices are used because this region's are not known, or "" if they are known."""

    # More about workloads and their pods.
    stopped_workloads: tuple[Workload, ...] = ()
    """The Deployments and StatefulSets that are scaled to zero."""
    may_patch_pods: bool = True
    """False if ``settings.hand_over`` is on, but the daemon is known to lack the permission to patch pods."""
    used_memory: dict[PodKey, int] = {}
    """The bytes that each measured pod uses at present. Empty if there are no pod metrics."""
    evicted_pods: tuple[Pod, ...] = ()
    """The pods that kubelets have evicted most recently, including those that were deleted since."""

    # The data and the network of nodes.
    retained_volumes: tuple[RetainedVolume, ...] = msgspec.field(default=(), name="left_disks")
    """The EBS volumes that have outlived their instances, as EC2 last listed them."""
    disposable: tuple[str, ...] = ()
    """What Namespaces' annotations mark as disposable: names of namespaces, and ``namespace/name`` of workloads."""
    network_tests: tuple[Pod, ...] | None = None
    """The pods that test the pod network of new nodes. They are not in ``pods``. None if their DaemonSet is missing."""
    longhorn_replicas: tuple[LonghornReplica, ...] = ()
    """Also empty while Longhorn's Replica objects cannot be read."""

    def __post_init__(self) -> None:
        """Wrap each class's instance types in an ``InstanceTypeCatalog``, so snapshot copies share its caches."""
        if not all(isinstance(types, InstanceTypeCatalog) for types in self.instance_types.values()):
            catalogs = {name: InstanceTypeCatalog.of(types) for name, types in self.instance_types.items()}
            msgspec.structs.force_setattr(self, "instance_types", catalogs)
