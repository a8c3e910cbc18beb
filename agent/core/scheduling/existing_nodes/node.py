"""A node that can take pods without a new launch: its labels, taints and free capacity.

That includes nodes that are still on their way, or Joinery would launch a second node for the same pods. These may not
have a definite instance type or zone yet. So labels are described as sets of possible values, and a pod is accepted
only if all of them suit it.
"""

from enum import IntEnum, auto

import msgspec

from agent.core.scheduling.equivalent_pods import PodGroup, PodRules
from agent.core.scheduling.hostname_constraints import EMPTY_HOST, NO_HOST_RULE, HostRule, HostState
from agent.core.scheduling.preference_relaxation import PreferenceLevel
from agent.core.scheduling.requirements import Requirements
from agent.core.scheduling.taints import (
    booked_request_of,
)
from agent.model import names
from agent.model.kubernetes import Taint
from agent.model.names import PodKey
from agent.model.plan import Placement
from agent.model.resources import Resources


class NodeStage(IntEnum):
    """How far a node has started. Pods fill nodes in this order."""

    INITIALIZED = auto()
    """It has finished starting. A Node without a NodeClaim always counts as initialized."""
    STARTING = auto()
    """Its Node object exists, but it is not initialized."""
    FUTURE = auto()
    """It is only a NodeClaim, or a launch that was decided earlier in the same cycle."""


class ExistingNode(msgspec.Struct, gc=False, eq=False):
    """A current or future node. ``free`` and ``host_state`` change as pods are placed on it."""

    name: str
    """The name of the Node, or of the NodeClaim if the node has not joined."""
    stage: NodeStage
    labels: Requirements
    """The values that its labels have or may still get."""
    taints: tuple[Taint, ...]
    free: Resources
    """If you increase this, call ``record_freed_capacity`` on every ``NodeList`` that contains the node."""
    intended_pods: tuple[PodKey, ...] = ()
    """The pods that it was launched for."""
    takes_no_pods: bool = False
    """Whether it takes no pods, because it is being removed or is only a test node."""
    launch: int | None = None
    """The ID of its launch, if that was decided in this cycle."""
    host_state: HostState = EMPTY_HOST
    """What its pods mean for further pods, through host ports and rules about the hostname."""

    @property
    def is_booked(self) -> bool:
        """Whether only the pods of one ProvisioningRequest may use the node, which has a booking taint for that."""
        return bool(self.taints and booked_request_of(self.taints))

    def domain(self, key: str) -> str | None:
        """Return the node's domain for a topology key, or None if it has none or it is not known yet."""
        return self.name if key == names.HOSTNAME else self.labels.get(key).only_value

    def is_domain_settled(self, key: str) -> bool:
        """Return whether the node's domain for a topology key is settled: it has exactly one, or none at all."""
        values = self.labels.by_key.get(key)  # None for a missing label, where ``labels.get`` would allow any value
        if values is None or values.only_value is not None:
            return True
        may_have_label = values.members or values.complement
        return not may_have_label

    def accepts(self, rules: PodRules, level: PreferenceLevel) -> bool:
        """Return whether the node's taints and labels allow these pods at this level of preferences.

        Neither capacity nor ``takes_no_pods`` is checked.
        """
        if rules.untolerated_taint(self.taints, soft=level.avoids_soft_taints) is not None:
            return False
        return any(self._surely_meets(alternative) for alternative in level.alternatives)

    @staticmethod
    def acceptance_key(rules: PodRules, level: PreferenceLevel) -> tuple[object, ...]:
        """Return all that ``accepts`` reads of the pods, as a cache key."""
        return rules.tolerations, level.avoids_soft_taints, level.alternatives

    def count_fitting(self, group: PodGroup, rule: HostRule, limit: int) -> int:
        """Return how many pods of the group fit here, up to ``limit``. Labels and taints are not checked."""
        if not group.requests.fits_in(self.free):
            return 0
        if rule is not NO_HOST_RULE:
            limit = self.host_state.count_fitting(rule, limit)
        if limit <= 1:  # one pod is already known to fit
            return limit
        return group.requests.count_fitting_in(self.free, limit)

    def add_pods(self, group: PodGroup, rule: HostRule, count: int) -> None:
        """Place ``count`` pods of the group on the node, without checking that they fit."""
        requests = group.requests if count == 1 else group.requests * count  # avoids a copy in the common case
        self.free = self.free - requests
        if rule is not NO_HOST_RULE:
            self.host_state = self.host_state.with_pods(rule, count)

    def placement(self, pod: PodKey) -> Placement:
        """Return the record that the pod is placed on this Node, NodeClaim or launch."""
        if self.launch is not None:
            return Placement(pod, launch=self.launch)
        if self.stage is NodeStage.FUTURE:
            return Placement(pod, claim=self.name)
        return Placement(pod, node=self.name)

    def _surely_meets(self, requirements: Requirements) -> bool:
        """Return whether the node meets the requirements, whichever values its still unknown labels get."""
        for key, allowed_values in requirements:
            possible_values = self.labels.by_key.get(key)
            is_met = allowed_values.absent if possible_values is None else possible_values <= allowed_values
            if not is_met:
                return False
        return True
