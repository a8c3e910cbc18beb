"""The working state of one scheduling run, which finds nodes for one set of pods.

``scheduler_steps.run_setup`` creates it, ``scheduler`` advances it, and ``run_result`` builds the result. Terms:

* An *offering* is an instance type in one zone with one capacity type. A *mask* is a set of them, as bits of an int.
* A *weight rank* numbers the distinct NodePool weights. 0 is the highest weight.
* A *domain* has one value, such as a zone, for each topology key that matters to a pod.
* An *assignment* is a set of identical pods that are to get new nodes in one domain.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

import msgspec

from agent.core.provisioning.bin_packing.offering_index import OfferingIndex
from agent.core.provisioning.bin_packing.offering_masks import OfferingMask
from agent.core.provisioning.limits import AllowedLaunch, LimitTracker
from agent.core.provisioning.pod_assignment.placer import Assignment, PodPlacer
from agent.core.provisioning.topology_domains.finder import DomainFinder
from agent.core.scheduling.hostname_constraints import HostRule
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.scheduling.selectors import SelectorRegistry
from agent.model.ec2 import CapacityError
from agent.model.names import PodKey


class AssignedPods(NamedTuple):
    """Some of the pods of one assignment."""

    assignment: Assignment
    keys: list[PodKey]


class NodeToLaunch(msgspec.Struct):
    """A new node that the limits have allowed, and the pods that it is for."""

    offerings: OfferingIndex
    allowed_launch: AllowedLaunch
    pods: list[AssignedPods]


class SchedulingRun(msgspec.Struct, frozen=True):
    """The working state of one scheduling run. ``placer``, ``limits`` and ``planned_nodes`` change as it proceeds."""

    inputs: SchedulingInput
    selectors: SelectorRegistry
    """The pod selectors of all affinity and topology spread rules."""
    offering_indexes: tuple[OfferingIndex, ...]
    """One index of offerings for each weight rank."""
    daemon_rules: tuple[HostRule, ...]
    """The host ports and anti-affinity of each DaemonSet's pods, in the order of each index's ``daemons``."""
    placer: PodPlacer
    """Knows which pods are still waiting, and where the others go."""
    limits: LimitTracker
    """Counts the existing and the planned nodes."""
    planned_nodes: list[NodeToLaunch] = msgspec.field(default_factory=list)

    @property
    def weight_rank_count(self) -> int:
        return len(self.offering_indexes)

    @property
    def is_at_cluster_limit(self) -> bool:
        """Whether a cluster-wide limit, such as maxNodes or launchesPerMinute, forbids any further launch."""
        return self.limits.why_cluster_limits_forbid() is not None

    def launchable_domains(self, avoided: Iterable[CapacityError], blocked_ranks: Collection[int]) -> DomainFinder:
        """Return a finder for the domains in which the limits and EC2's recent capacity errors allow a launch now.

        It also leaves out the ``avoided`` zones and instance types, and the pools of the ``blocked_ranks``.
        """
        errors = (*self.inputs.current_capacity_errors, *avoided)
        masks = []
        for rank, offerings in enumerate(self.offering_indexes):
            if rank in blocked_ranks:
                masks.append(0)
            else:
                available = offerings.usable_mask & ~offerings.mask_of_capacity_errors(errors)
                masks.append(available & self.limits.mask_within_limits(offerings))
        return self._domain_finder(masks)

    def all_domains(self) -> DomainFinder:
        """Return a finder for all domains of the pools, regardless of limits, capacity errors and avoided offerings."""
        return self._domain_finder([offerings.usable_mask for offerings in self.offering_indexes])

    def _domain_finder(self, mask_by_rank: Sequence[OfferingMask]) -> DomainFinder:
        best_effort = self.inputs.settings.min_values_policy == "BestEffort"
        return DomainFinder(self.offering_indexes, mask_by_rank, self.daemon_rules, best_effort)
