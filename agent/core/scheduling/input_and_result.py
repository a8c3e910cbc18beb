"""The input and the result of scheduling."""

from datetime import datetime

import msgspec

from agent.core.state.cluster import StateNode
from agent.model.actions import Launch
from agent.model.ec2 import CapacityError, InstanceType, NodeClass
from agent.model.kubernetes import RESOURCE_CLAIMS, DaemonSet, NodeClaim, NodePool, Pod
from agent.model.names import ClassName, PodKey, PoolName
from agent.model.plan import DecisionSettings, Placement
from agent.model.reasons import Reason, Refusal


class SchedulingResult(msgspec.Struct, frozen=True):
    """A placement or a refusal for every pod of the input."""

    launches: tuple[Launch, ...] = ()
    placements: tuple[Placement, ...] = ()
    """In an order in which kube-scheduler can bind them."""
    refusals: tuple[Refusal, ...] = ()
    waiting: tuple[PodKey, ...] = ()
    """Pods left without a place because launching was not allowed; they are decided once the batch window closes."""
    price_nano_usd: int = 0
    """The hourly price of all launches together."""
    lower_bound_nano_usd: int = 0
    """A lower bound on the hourly price of any set of nodes that holds the pods of the launches."""
    next_at: datetime | None = None
    """When more can be launched even if nothing else changes."""


class SchedulingInput(msgspec.Struct, frozen=True):
    """Pods to place and everything they may be placed on. The order within the sequences does not matter."""

    now: datetime
    pods: tuple[Pod, ...]
    """The pods to place: pending pods, and pods on nodes that are being removed."""
    bound: tuple[Pod, ...] = ()
    """Pods that are on nodes and use their room."""
    nodes: tuple[StateNode, ...] = ()
    strays: tuple[NodeClaim, ...] = ()
    """Joinery's instances whose claim is gone, as the claims that would adopt them. They count against limits."""
    decided: SchedulingResult = SchedulingResult()
    """Earlier decisions of this plan: its launches count as coming nodes, and its pods keep their places."""
    pools: tuple[NodePool, ...] = ()
    classes: tuple[NodeClass, ...] = ()
    instance_types: dict[ClassName, tuple[InstanceType, ...]] = {}
    daemonsets: tuple[DaemonSet, ...] = ()
    capacity_errors: tuple[CapacityError, ...] = ()
    avoided: tuple[CapacityError, ...] = ()
    """Zones and instance types that are used only for pods that get no node otherwise."""
    settings: DecisionSettings = DecisionSettings()
    launches: tuple[datetime, ...] = ()
    """When claims were created in the last minute."""
    reservations_at: datetime | None = None
    """When EC2 was asked how much room capacity reservations have. None: not known."""
    without: frozenset[str] = frozenset()
    """Names of nodes and claims that take no pods because this plan removes them."""
    closed: frozenset[str] = frozenset()
    """Names of nodes that keep their pods but take no more."""
    protected: dict[PoolName, datetime] = {}
    """Pools in protected mode, and when their next trial launch is due."""
    namespaces: dict[str, dict[str, str]] = {}
    """Labels of each namespace."""
    seed: str = ""
    """Random text of this cycle, from which claims are named."""
    join_version: str = ""
    """The Kubernetes version that new nodes are told to install. Empty: not known."""
    launch: bool = True
    """Whether new nodes may be launched. If not, only existing nodes are used."""
    narrow: bool = False
    """Limits are nearly reached: no fallback type of a launch may use more of them than the cheapest type that fits."""
    obstacles: dict[PodKey, Reason] = {}
    """Pods that get no node because of their volumes or of what happened to earlier nodes, with the reason."""
    running_prices: dict[str, int] = {}
    """As in ``Snapshot``."""
    undeleted: frozenset[str] = frozenset()
    """As in ``ClusterState``. They count against their pools' limits until their deletion is stored."""
    excluded_pools: dict[PodKey, dict[str, Reason]] = {}
    """For pods whose ``volume_terms`` Joinery has restricted to certain pools: why each other pool is ruled out."""

    @property
    def counted(self) -> tuple[NodeClaim, ...]:
        """The claims that count against cluster-wide limits: all of them, including leaving, planned and stray ones.

        The test node of a bake stops counting when EC2 stops billing it, because a pod may be waiting for its place.
        """
        claims = (node.claim for node in self.nodes if node.claim is not None)
        billed = (claim for claim in claims if not (claim.tested_image and claim.is_true("InstanceTerminating")))
        return (*billed, *self.coming, *self.strays)

    @property
    def limited(self) -> tuple[NodeClaim, ...]:
        """The claims that count against the pools' limits: staying nodes, planned launches and stray instances.

        A node does not count once its removal is stored. Otherwise a full pool could never replace a node, and a
        blocked drain would keep pods waiting. The cluster-wide limits still cover the cost of all nodes.
        Nor does the test node of a bake count: it is given back in the plan that takes its room.
        """
        there = (node for node in self.nodes if self.without.isdisjoint(node.names))
        staying = (node for node in there if not _is_removed(node) or self.undeleted & node.names)
        claims = (node.claim for node in staying if node.claim is not None and not node.claim.tested_image)
        return (*claims, *self.coming, *self.strays)

    @property
    def coming(self) -> tuple[NodeClaim, ...]:
        """The claims of the launches that this plan has already decided."""
        return tuple(launch.draft.claim(self.now) for launch in self.decided.launches)

    @property
    def refusals(self) -> tuple[CapacityError, ...]:
        """The capacity errors from EC2 that have not expired yet."""
        return tuple(error for error in self.capacity_errors if error.until > self.now)

    def refused(self, pod: Pod) -> Reason | None:
        """Return why the pod is refused before scheduling starts, or None if it may be scheduled.

        A pod is refused if it uses a feature that Joinery does not support, or if it is listed in ``obstacles``.
        """
        if not pod.unsupported:
            return self.obstacles.get(pod.key)
        if pod.device_claims and pod.unsupported == (RESOURCE_CLAIMS,):
            needs = "that needs Kubernetes 1.34 or later, and the rights that joinery install grants"
            return Reason("UnsupportedConstraint", f"its {RESOURCE_CLAIMS} cannot be read at present; {needs}")
        fields = ", ".join(pod.unsupported)
        sentence = f"Joinery does not support pods with {fields}, so no node is bought for it"
        return Reason("UnsupportedConstraint", sentence)


def _is_removed(pair: StateNode) -> bool:
    """Return whether the node is being removed. The disruption taint alone does not count: it may be lifted again."""
    if pair.claim is not None and (pair.claim.is_leaving or pair.claim.interruption is not None):
        return True
    return pair.node is not None and pair.node.meta.deleted_at is not None
