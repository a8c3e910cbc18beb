"""The input and the result of one scheduling run, which ``core.provisioning.scheduler.schedule`` carries out.

A run finds an existing or a new node for each of some pods. Provisioning runs it for pending pods. Disruption runs it
as a simulation: for the pods of some nodes, and without those nodes.

The *plan* is everything that one cycle of the daemon decides. It can take several runs, and ``decided`` passes the
results of the earlier ones to the next.
"""

from datetime import datetime

import msgspec

from agent.core.state.state_nodes import StateNode
from agent.model.actions import Launch
from agent.model.ec2 import CapacityError, InstanceType, NodeClass
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.kubernetes import RESOURCE_CLAIMS_FIELD, DaemonSet, NodeClaim, NodePool, Pod
from agent.model.names import ClassName, PodKey, PoolName
from agent.model.plan import Placement
from agent.model.reasons import Reason, SchedulingFailure


class SchedulingResult(msgspec.Struct, frozen=True):
    """For each pod of the input, its node or the reason why it has none."""

    launches: tuple[Launch, ...] = ()
    """The new nodes to launch."""
    placements: tuple[Placement, ...] = ()
    """The node of each pod that has one, in an order in which kube-scheduler can bind the pods."""
    failures: tuple[SchedulingFailure, ...] = ()
    """The pods that are unschedulable, with the reasons."""
    waiting: tuple[PodKey, ...] = ()
    """The pods that need a new node while launching was not allowed. They are decided when the batch window closes."""
    price_nano_usd: int = 0
    """The hourly price of all launches together."""
    lower_bound_nano_usd: int = 0
    """A lower bound on the hourly price of any set of nodes that could run the pods of the launches."""
    next_at: datetime | None = None
    """When more can be launched even if nothing else changes, or None if waiting does not help."""
    is_rate_limited: bool = False
    """Whether launchesPerMinute has delayed a launch in the scheduler's last run."""


class SchedulingInput(msgspec.Struct, frozen=True):
    """The pods to schedule, and everything that they may be scheduled on. The order within tuples does not matter."""

    now: datetime
    pods: tuple[Pod, ...]
    """The pods to schedule: pending pods, and pods on nodes that are being removed."""
    bound: tuple[Pod, ...] = ()
    """The pods that remain on their nodes, and use capacity there."""
    nodes: tuple[StateNode, ...] = ()
    """All Nodes and NodeClaims, in pairs where both exist."""
    stand_in_claims: tuple[NodeClaim, ...] = ()
    """Stand-in NodeClaims for Joinery's instances that have lost theirs. They count against limits."""
    decided: SchedulingResult = SchedulingResult()
    """The result of this plan's earlier runs. Its launches count as future nodes, and its pods keep their nodes."""
    pools: tuple[NodePool, ...] = ()
    classes: tuple[NodeClass, ...] = ()
    instance_types: dict[ClassName, tuple[InstanceType, ...]] = {}
    daemonsets: tuple[DaemonSet, ...] = ()
    capacity_errors: tuple[CapacityError, ...] = ()
    """The offerings that EC2 has recently failed to launch. Some of the errors may have expired."""
    avoided: tuple[CapacityError, ...] = ()
    """Zones and instance types whose nodes have recently failed. They are used only if a pod gets no node otherwise."""
    settings: DecisionSettings = DecisionSettings()
    launch_times: tuple[datetime, ...] = ()
    """The creation times of the NodeClaims of the last minute, for the limit on the launch rate."""
    reservations_at: datetime | None = None
    """When the free capacity of capacity reservations was read from EC2, or None if that is unknown."""
    removed_nodes: frozenset[str] = frozenset()
    """The names of Nodes and NodeClaims to treat as gone, because this plan removes them."""
    excluded_nodes: frozenset[str] = frozenset()
    """The names of nodes that keep their pods, but get no new ones."""
    protected_pools: dict[PoolName, datetime] = {}
    """The NodePools in *protected mode*, with the time of their next trial launch.

    Several nodes of such a pool have failed to join, so it launches only one node at a time, as a trial.
    """
    namespaces: dict[str, dict[str, str]] = {}
    """The labels of each namespace."""
    seed: str = ""
    """Random text from which new NodeClaims get their names. It is an input so that scheduling is deterministic."""
    join_version: str = ""
    """The Kubernetes version that new nodes are told to install, or "" if it is unknown."""
    may_launch: bool = True
    """Whether new nodes may be launched. If not, only existing nodes are used."""
    restricts_fallbacks: bool = False
    """Whether a launch may only fall back to instance types that use no more of the limits than its cheapest type.

    This is set when the limits are nearly reached.
    """
    known_unschedulable: dict[PodKey, Reason] = {}
    """The pods that are already known to get no node, because of their volumes or of earlier failed launches."""
    running_prices: dict[str, int] = {}
    """By ``offering_key``, the hourly prices of running instances in nano-dollars, even if no class offers them now."""
    pending_deletions: frozenset[str] = frozenset()
    """The NodeClaims whose deletion this plan requests. The request may fail, so they still count against limits."""
    excluded_pools: dict[PodKey, dict[str, Reason]] = {}
    """For pods whose ``extra_node_terms`` Joinery has restricted to certain pools: why each other pool is ruled out."""

    @property
    def claims_for_cluster_limits(self) -> tuple[NodeClaim, ...]:
        """The NodeClaims that count against cluster-wide limits, including terminating, planned and stray ones."""
        claims = []
        for state_node in self.nodes:
            claim = state_node.claim
            if claim is None:
                continue
            # A node that only tests a baked image (an AMI that Joinery prepares) stops counting as soon as EC2 stops
            # billing it, because a pod may be waiting for its share of the limit.
            is_finished_image_test = claim.tested_image and claim.is_true("InstanceTerminating")
            if not is_finished_image_test:
                claims.append(claim)
        return (*claims, *self.planned_claims, *self.stand_in_claims)

    @property
    def claims_for_pool_limits(self) -> tuple[NodeClaim, ...]:
        """The NodeClaims that count against their NodePool's limits, including planned and stray ones."""
        claims = []
        for state_node in self.nodes:
            claim = state_node.claim
            # A node that tests an image is removed by the same plan that needs its share of the limit.
            if claim is None or claim.tested_image:
                continue
            if not self.removed_nodes.isdisjoint(state_node.names):
                continue
            # A node stops counting once its removal is stored in the API server. Otherwise a full pool could never
            # replace a node, and a blocked drain would keep pods waiting. The cluster-wide limits still cover its cost.
            if _is_removal_decided(state_node) and self.pending_deletions.isdisjoint(state_node.names):
                continue
            claims.append(claim)
        return (*claims, *self.planned_claims, *self.stand_in_claims)

    @property
    def planned_claims(self) -> tuple[NodeClaim, ...]:
        """The NodeClaims of the launches that this plan has already decided."""
        return tuple(launch.draft.to_nodeclaim(self.now) for launch in self.decided.launches)

    @property
    def current_capacity_errors(self) -> tuple[CapacityError, ...]:
        """The capacity errors from EC2 that have not expired yet."""
        return tuple(error for error in self.capacity_errors if error.until > self.now)

    def known_failure_reason(self, pod: Pod) -> Reason | None:
        """Return why the pod is known to be unschedulable before the run starts, or None if it may be scheduled.

        That is so if it uses a feature that Joinery does not support, or if it is listed in ``known_unschedulable``.
        """
        if not pod.unsupported:
            return self.known_unschedulable.get(pod.key)
        # Joinery does support ResourceClaims (DRA). They are listed as unsupported only while it cannot read them.
        if pod.device_claims and pod.unsupported == (RESOURCE_CLAIMS_FIELD,):
            message = (
                "the pod's ResourceClaims cannot be read at present, so Joinery launches no node for it; check that "
                "Kubernetes is 1.34 or later, and that Joinery has the RBAC permissions that joinery install grants"
            )
            return Reason("UnsupportedConstraint", message)
        fields = ", ".join(pod.unsupported)
        message = f"Joinery does not support pods with {fields}, so no node is launched for this pod"
        return Reason("UnsupportedConstraint", message)


def _is_removal_decided(state_node: StateNode) -> bool:
    """Return whether the node is deleted, interrupted, or has a NodeClaim that is marked for disruption.

    Unlike in ``StateNode.is_being_removed``, the disruption taint alone does not count, because it may be removed
    again.
    """
    claim = state_node.claim
    if claim is not None and (claim.is_being_removed or claim.interruption is not None):
        return True
    return state_node.node is not None and state_node.node.meta.deleted_at is not None
