"""The status document that `joinery status`, the status page and ``/api/v1/status`` all show.

The classes define its JSON (docs/reference/json.md), with ``StatusDocument`` at the top. Fields may be added, but never
renamed or dropped. Money is in US dollars at list price, CPU is in cores, and memory and storage are in bytes.
``status_problems`` derives the list of problems and the headline from a document.

In the names of classes, *Fleet* means all nodes of the cluster, not an EC2 Fleet. The fields ``trouble`` hold problems.

A *fixed* node is one that Joinery did not launch. A *baked image* is an AMI that Joinery has prepared from an
EC2NodeClass's base image, so that nodes start faster. A *builder* is the instance that prepares it.

This module must not import ``agent.core``, so that commands that only query the daemon start quickly.
"""

from datetime import datetime, timedelta
from typing import Final

import msgspec

from agent.model import times
from agent.model.pod_wait_times import PodWaitStats
from agent.report.formatting.json_output import API_VERSION

HOURS_PER_MONTH: Final = times.HOURS_PER_MONTH
FIXED_NODES_LABEL: Final = "fixed"
"""Shown instead of a NodePool for nodes that Joinery did not launch."""
BUILDERS: Final = "(builders)"
TEST_NODES: Final = "(test nodes)"
"""Shown instead of a NodePool for instances that never take pods. No NodePool can have these names."""
REMOVAL_PHASES: Final = frozenset({"Replacing", "Draining", "Terminating"})
"""Phases of a node that is being removed."""
LAUNCH_PHASES: Final = frozenset({"Launching", "Joining", "Starting"})
"""Phases of a node that is being launched and takes no pods yet."""
CLOSED: Final = "Closed"
"""The code of a pending pod whose NodePool is in its closed hours, in which it launches no nodes."""


class _Part(msgspec.Struct, frozen=True, rename="camel", gc=False):
    """Base of all parts of the document."""


class ResourceUsage(_Part, frozen=True):
    """How much of one resource pods request, and how much is allocatable."""

    requested: float = 0
    allocatable: float = 0

    @property
    def share(self) -> float:
        """The requested amount as a fraction of the allocatable; 0 if nothing is allocatable."""
        return self.requested / self.allocatable if self.allocatable else 0.0


class NodeStartup(_Part, frozen=True):
    """How long a node took to start."""

    steps: dict[str, int] = {}
    """The seconds of each finished step, in their order: request, boot, userData, join, ready, firstPod.

    Steps that cannot be measured separately are merged, with a name such as ``boot+userData+join``.
    """
    ready_seconds: int | None = None
    """The seconds from the creation of the NodeClaim until it was ready for pods; None until then."""
    baked: bool | None = None
    """Whether the instance started from a baked image; None if it has not reported that."""


class PoolStartup(_Part, frozen=True):
    """The median startup times of a pool's current nodes."""

    nodes: int
    """How many nodes were counted: those that have become ready."""
    baked_nodes: int
    """How many of them started from a baked image."""
    ready_seconds: int
    steps: dict[str, int]
    """The median seconds of each step, named as in ``NodeStartup.steps``."""


class ClassImage(_Part, frozen=True):
    """The image in use for one architecture of an EC2NodeClass that has baking enabled."""

    node_class: str
    architecture: str
    baked_image: str
    """The ID of the baked image in use; empty if nodes start from the base image."""
    baked_seconds: int | None
    """The median time until a node from this image, or else from the last baked one, is ready; None if unmeasured."""
    plain_seconds: int | None
    """The same for nodes from the base image."""


class FleetNode(_Part, frozen=True):
    """A node, from the moment its NodeClaim exists until its instance is gone."""

    name: str
    """The node's name, or the NodeClaim's name until the node exists."""
    phase: str
    """Launching, Joining, Starting, Booked, Ready, NotReady, Cordoned, Replacing, Draining, Terminating or Orphaned.

    Baking is the phase of a builder, which never becomes a node.
    """
    since: datetime | None = None
    """When the phase began, if that is known."""
    reason: str = ""
    """Why it is being removed, what is wrong with it, or what a builder or a test node is for."""
    node_claim: str = ""
    node_pool: str = ""
    """Empty if Joinery did not launch it. Builders have ``BUILDERS``, and test nodes have ``TEST_NODES``."""
    instance_type: str = ""
    capacity_type: str = ""
    zone: str = ""
    price_per_hour: float | None = None
    """None if the price is not known."""
    idle_per_hour: float = 0
    """The part of the price that pays for capacity no pod requests."""
    created_at: datetime | None = None
    resources: dict[str, ResourceUsage] = {}
    labels: dict[str, str] = {}
    startup: NodeStartup | None = None
    """None if Joinery did not launch it, or has not yet."""
    used_memory: int | None = None
    """The bytes that its pods currently use; None if that is not known."""

    @property
    def used_share(self) -> float | None:
        """The used memory as a fraction of the allocatable; None if either is not known."""
        allocatable = self.resources.get("memory", ResourceUsage()).allocatable
        if self.used_memory is None or not allocatable:
            return None
        return self.used_memory / allocatable


class UsedMemory(_Part, frozen=True):
    """The memory that pods currently use, summed over the nodes that have metrics."""

    used: int
    allocatable: float
    """The allocatable memory of the same nodes."""
    unmeasured_nodes: int = 0
    """The number of nodes that run pods but have no metrics. Both amounts leave them out."""

    @property
    def share(self) -> float:
        """The used memory as a fraction of the allocatable."""
        return self.used / self.allocatable


class PoolLimit(_Part, frozen=True):
    """One of a NodePool's limits."""

    resource: str
    used: float
    limit: float


class AllowedDisruptions(_Part, frozen=True):
    """How many nodes a NodePool's budgets allow to be disrupted for one reason."""

    reason: str
    allowed: int | None
    """How many more nodes may be disrupted now; None for any number."""
    message: str
    """A message that says which budget sets that number."""


class FleetPool(_Part, frozen=True):
    """A NodePool, with totals over its nodes."""

    name: str
    weight: int = 0
    replicas: int | None = None
    """How many nodes a static pool keeps; None for other pools."""
    ready: int = 0
    """The number of nodes that are neither being launched nor being removed, even if they are NotReady. Orphaned
    instances are not counted."""
    coming: int = 0
    """The number of nodes that are being launched."""
    going: int = 0
    """The number of nodes that are being removed."""
    price_per_hour: float = 0
    idle_per_hour: float = 0
    resources: dict[str, ResourceUsage] = {}
    limits: tuple[PoolLimit, ...] = ()
    disruptions: tuple[AllowedDisruptions, ...] = ()
    budgets_change_at: datetime | None = None
    """When a window of its budgets next opens or closes."""
    trouble: str = ""
    """Why it cannot launch nodes now; empty if it can."""
    startup: PoolStartup | None = None
    """None while none of its nodes has become ready."""
    unpriced_nodes: int = 0
    """The number of nodes that ``price_per_hour`` leaves out, because their price is not known."""
    not_ready: int = 0
    """How many of the nodes that ``ready`` counts have the phase NotReady."""

    @property
    def nodes(self) -> int:
        """How many nodes it has, in any phase but Orphaned."""
        return self.ready + self.coming + self.going


class PoolReason(_Part, frozen=True):
    """Why one NodePool launches no node for a pod. ``node_pool`` is empty if no pool could change the reason."""

    node_pool: str
    code: str
    message: str


class PendingPod(_Part, frozen=True):
    """A pod without a node."""

    name: str
    """``namespace/name``."""
    state: str
    """Launching (a node is being launched for it), Placed (it fits on a node), Refused (it gets no node) or
    Waiting (not decided yet).
    """
    message: str
    """What happens next, or why nothing does."""
    created_at: datetime | None = None
    cpu: float = 0
    memory: float = 0
    code: str = ""
    """Why it is unschedulable, as a code for programs; otherwise empty. A Waiting pod can have one too."""
    workload: str = ""
    """``namespace/name`` of its Deployment or other owner, or its own if it has none."""
    reasons: tuple[PoolReason, ...] = ()
    """For an unschedulable pod, each pool's reason. The pool that comes closest to fitting is first."""
    expendable: bool = False
    """Whether its priority is so low that it is meant to wait for free capacity."""
    waits_from: datetime | None = None
    """If its pool is or was closed, the time before which it does not count as waiting. Only a daemon knows that."""
    workload_kind: str = ""

    @property
    def is_meant_to_wait(self) -> bool:
        """Whether the user intends it to be pending: it is expendable, or its pool is in its closed hours."""
        return self.expendable or self.code == CLOSED

    def waited(self, now: datetime) -> timedelta:
        """Return how long it has waited for a node. The time before its pool opened does not count."""
        known_times = [moment for moment in (self.created_at, self.waits_from) if moment is not None]
        waiting_since = max(known_times, default=now)
        return max(timedelta(0), now - waiting_since)


class OpenProvisioningRequest(_Part, frozen=True):
    """A ProvisioningRequest that has not ended."""

    name: str
    """``namespace/name``."""
    state: str
    """Waiting, Refused, Provisioning, Provisioned or Ignored."""
    pods: int
    message: str
    created_at: datetime | None = None


class Problem(_Part, frozen=True):
    """A problem to report to the user."""

    kind: str
    """The kind of the affected object, such as NodePool, or else a subject such as Daemon or Cluster."""
    name: str
    code: str
    """A stable code, for programs."""
    message: str
    title: str = ""
    """A short form, for the headline."""
    handled: bool = False
    """Whether it needs no action, because the daemon deals with it or it is harmless."""
    topic: str = ""
    """Symptoms of one cause share a topic, which the webhook reports once. If empty, code and name are the topic."""
    wasted_per_hour: float = 0.0
    """The dollars that a pool wastes, or that leaked nodes cost. The webhook reports again once this has doubled."""


class PlanItem(_Part, frozen=True):
    """One item of the current plan: a launch, a disruption, or a disruption that is blocked."""

    action: str
    """launch, disrupt or keep."""
    object: str
    node_pool: str
    price_per_hour: float
    """How much the step changes the hourly cost; negative for a saving."""
    message: str


class PoolCost(_Part, frozen=True):
    """What the nodes of one pool and capacity type cost."""

    node_pool: str
    capacity_type: str
    nodes: int
    price_per_hour: float
    idle_per_hour: float


class FleetCost(_Part, frozen=True):
    """What the fleet costs."""

    per_hour: float = 0
    per_month: float = 0
    """The cost of 730 hours at the current price."""
    own_per_hour: float = 0
    """The part of the cost that is for the nodes that Joinery launched."""
    max_per_hour: float | None = None
    """The cap on ``own_per_hour``, which is the setting maxPricePerHour; None if it is not set or not known."""
    spot_saves_per_hour: float = 0
    """How much less the spot instances cost than they would on demand."""
    idle_per_hour: float = 0
    """The part of the cost that pays for capacity no pod requests."""
    unpriced_nodes: int = 0
    """The number of nodes left out because their price is unknown."""
    estimated_nodes: int = 0
    """The number of nodes counted at another region's prices."""
    prices_of: str = ""
    """The region whose prices are used for the ``estimated_nodes``."""
    shares: tuple[PoolCost, ...] = ()
    namespaces: dict[str, float] = {}
    """The hourly cost of each namespace's pods, highest first."""
    emptied_nodes: int = 0
    """The number of fixed nodes that `joinery replace` has drained, and whose instances still run."""
    emptied_per_hour: float = 0
    """The part of the cost that is for those nodes, as far as their prices are known."""

    @property
    def is_known(self) -> bool:
        """Whether the totals are meaningful. They are not if they are 0 only because prices are missing."""
        return bool(self.per_hour) or not self.unpriced_nodes

    @property
    def idle_share(self) -> float:
        """The idle cost as a fraction of the total cost."""
        return self.idle_per_hour / self.per_hour if self.per_hour else 0.0


class SavingsSinceBaseline(_Part, frozen=True):
    """How much less the cluster has cost than the baseline: its fixed nodes before Joinery's first launch."""

    per_hour: float
    """The average saving over the recorded history; negative if the cluster has cost more."""
    seconds: int
    """How much time that average covers."""
    fixed_at: datetime
    """When the baseline was taken."""
    fixed_per_hour: float
    """The hourly cost of the baseline."""
    fixed_unpriced_nodes: int = 0
    """How many of the baseline's nodes have no known price, and are left out of ``fixed_per_hour``."""


class DaemonStatus(_Part, frozen=True):
    """The state of the daemon that serves this document."""

    version: str
    host: str = ""
    leading: bool = True
    leader: str = ""
    """Who holds the Lease, if another daemon does."""
    dry_run: bool = False
    cycle_age_seconds: float = 0
    """How long ago the last cycle ended."""
    waiting: str = ""
    """Why it cannot make decisions now; empty if it can."""
    token_expires_at: datetime | None = None
    """When the newest bootstrap token expires."""
    faults: tuple[str, ...] = ()
    """One message for each source that it cannot read now, as "SOURCE cannot be read: ERROR".

    The part before the colon becomes a problem's title and topic, which is compared with ``API_UNREADABLE``.
    """
    is_denied: bool = False
    """Whether AWS denies it even the list of instances, for lack of permissions or credentials."""
    stuck: str = ""
    """Why it needs a restart, such as a thread that hangs; empty if it needs none."""


class NodeChange(_Part, frozen=True):
    """A node that was launched or removed."""

    at: datetime
    action: str
    """The value "bought" for a launch, or "removed"."""
    node: str
    """The name of its NodeClaim, or a builder's instance ID."""
    node_pool: str
    instance_type: str
    capacity_type: str
    price_per_hour: float
    reason: str
    pods: tuple[str, ...] = ()
    """Some of the pods that it was launched for, as ``namespace/name``."""
    launched_at: datetime | None = msgspec.field(default=None, name="boughtAt")
    """For a removed node, when it was launched."""
    instance: str = ""
    """The ID of its instance, which is its node's name by default."""
    launched_for: dict[str, float] = msgspec.field(default_factory=dict, name="boughtFor")
    """What it was launched for, as fractions of its price, such as ``{"Deployment shop/cart": 1}``."""
    node_name: str = ""
    """For a removed node, the name of its Node, if it had one."""
    is_estimate: bool = False
    """Whether the price is that of another region, because this region's prices had not been read."""

    @property
    def is_builder(self) -> bool:
        """Whether it is about a builder, which is an instance without a NodeClaim. ``node`` is then its ID."""
        return self.node_pool == BUILDERS

    @property
    def cost(self) -> float:
        """The cost of a removed node over its whole life, at its launch price. It is 0 if this change is a launch."""
        lifetime = self.at - self.launched_at if self.launched_at is not None else timedelta(0)
        return self.price_per_hour * lifetime.total_seconds() / 3600


class StatusDocument(_Part, frozen=True):
    """The whole status document: the cluster's nodes, pools, costs and problems at one moment."""

    at: datetime
    cluster: str = ""
    region: str = ""
    paused: bool = False
    money: FleetCost = FleetCost()
    resources: dict[str, ResourceUsage] = {}
    nodes: tuple[FleetNode, ...] = ()
    pools: tuple[FleetPool, ...] = ()
    pending_pods: tuple[PendingPod, ...] = ()
    provisioning_requests: tuple[OpenProvisioningRequest, ...] = ()
    trouble: tuple[Problem, ...] = ()
    """Includes the handled problems, and lacks those that ``problems_needing_attention`` derives from other fields."""
    plan: tuple[PlanItem, ...] = ()
    changes: tuple[NodeChange, ...] = ()
    """The launches and removals of the last day, newest first."""
    waits: PodWaitStats | None = None
    """How long the new pods of the last day waited for a node. Only a daemon knows that."""
    daemon: DaemonStatus | None = None
    """None if the status has only what the cluster's objects show. An item of ``trouble`` then says why."""
    api_version: str = API_VERSION
    kind: str = "Status"
    used_memory: UsedMemory | None = None
    """None if no node has metrics."""
    saved: SavingsSinceBaseline | None = None
    """None until Joinery has launched a node in a cluster with fixed nodes. Only a daemon knows that."""
    images: tuple[ClassImage, ...] = ()
