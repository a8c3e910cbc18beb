"""Explains why a NodePool that is ready launches no node for a pod.

The pool's offerings are narrowed down in three steps, and the step that leaves none is the cause:

1. *suitable*: the offering has the labels and the size that the pod needs.
2. *available*: EC2 has not recently failed to launch it.
3. *launchable*: it is not in a capacity reservation that cannot be used.

If some are left, the cause is a topology rule, minValues or a limit.

An *offering* is an instance type in one zone with one capacity type. A set of offerings is an ``int`` bit mask over an
``OfferingIndex``, so ``a & ~b`` means the offerings of ``a`` that are not in ``b``.
"""

import msgspec

from agent.core.provisioning.bin_packing.offering_index import OfferingIndex
from agent.core.provisioning.bin_packing.offering_masks import OfferingMask
from agent.core.provisioning.fallbacks.required_by_min_values import find_unmet_min_values
from agent.core.provisioning.instance_type_mismatches.pods import suitable_offerings, why_incompatible
from agent.core.provisioning.limits import LimitTracker
from agent.core.provisioning.unschedulable_reasons.capacity_errors import (
    explain_capacity_errors,
    explain_capacity_errors_within_limits,
)
from agent.core.scheduling.equivalent_pods import PodGroup
from agent.model.kubernetes import NodePool
from agent.model.reasons import Reason


def why_pool_launches_nothing(
    pool: NodePool, offerings: OfferingIndex, limits: LimitTracker, group: PodGroup, topology_message: str | None
) -> Reason:
    """Return why the pool launches no node for a group of equal pods.

    ``limits`` includes the nodes that are planned. ``topology_message`` describes the affinity or spread rule that
    blocks the pods, if there is one. If a limit forbids a launch, that wait is recorded in ``limits``, so that the
    result can say when launchesPerMinute allows the next one.
    """
    suitable = suitable_offerings(offerings, pool.name, group)
    if not suitable:
        return why_incompatible(offerings, pool, group)

    reservations = limits.reservations
    available = suitable & ~offerings.mask_of_capacity_errors(limits.inputs.current_capacity_errors)
    if not available:
        reservations_full = reservations.why_blocked(pool.name, offerings, suitable)
        return reservations_full or explain_capacity_errors(limits.inputs, offerings, pool.name, suitable)

    in_unusable_reservations = reservations.blocked_mask(offerings)
    launchable = available & ~in_unusable_reservations
    if not launchable:
        reservations_full = reservations.why_blocked(pool.name, offerings, available)
        assert reservations_full is not None, "only reserved offerings are blocked, and there is a reason for those"
        return reservations_full

    rejected_by_ec2 = suitable & ~available & ~in_unusable_reservations
    remaining = _RemainingOfferings(pool, offerings, limits, launchable, rejected_by_ec2)
    forbidding_limit = limits.why_forbidden(offerings, pool.name, remaining.candidates)
    if forbidding_limit is not None:
        limits.record_wait(forbidding_limit)
    return remaining.why_not_launched(forbidding_limit, topology_message)


class _RemainingOfferings(msgspec.Struct, frozen=True):
    """The offerings of one pool that suit a pod. Each ``_why_`` method returns None if its cause does not apply."""

    pool: NodePool
    offerings: OfferingIndex
    limits: LimitTracker
    launchable: OfferingMask
    rejected_by_ec2: OfferingMask
    """The offerings that would be launchable too, but for recent capacity errors."""

    @property
    def candidates(self) -> OfferingMask:
        """Both kinds of offerings. Limits and minValues are judged by these, because capacity errors are temporary."""
        return self.launchable | self.rejected_by_ec2

    def why_not_launched(self, forbidding_limit: Reason | None, topology_message: str | None) -> Reason:
        """Return the first cause that applies.

        1. A topology rule. Its message also names the first of 3 and 5 that applies, but never 2 or 4.
        2. The pool has too few types for minValues.
        3. No node is allowed: ``forbidding_limit`` rules out all candidates, or EC2 lacks those that would do.
        4. Too few types for minValues are within the limits.
        5. A limit has rejected a node earlier in this run.
        """
        no_node_allowed = forbidding_limit or self._why_ec2_is_the_obstacle()
        # This limit has rejected a node that the run had planned. It may still allow a smaller one, so it comes last.
        earlier_rejection = self.limits.rejection_by_pool.get(self.pool.name)

        if topology_message is not None:
            second_cause = no_node_allowed or earlier_rejection
            message = topology_message if second_cause is None else f"{topology_message}; {second_cause}"
            return Reason("FailedScheduling", message)
        return (
            self._why_too_few_types()
            or no_node_allowed
            or self._why_too_few_types_within_limits()
            or earlier_rejection
            or _unknown_cause(self.pool)
        )

    def _why_ec2_is_the_obstacle(self) -> Reason | None:
        """Blame EC2 if what it has left is too large for a limit or too few for minValues, and the rest would do.

        For example, a limit leaves 4 CPUs, and EC2 has capacity only for the types with 8.
        """
        if not self.rejected_by_ec2:
            return None
        is_forbidden = self.limits.why_forbidden(self.offerings, self.pool.name, self.launchable) is not None
        launchable_is_blocked = is_forbidden or not self._meets_min_values_within_limits(self.launchable)
        if not launchable_is_blocked:
            return None
        would_work_without_errors = self._meets_min_values_within_limits(self.candidates)
        if not would_work_without_errors:
            return None
        return explain_capacity_errors_within_limits(
            self.limits.inputs, self.offerings, self.pool.name, self.rejected_by_ec2
        )

    def _why_too_few_types(self) -> Reason | None:
        shortfall = self._min_values_shortfall(self.candidates)
        if shortfall is None:
            return None
        return Reason("NoCompatibleInstanceTypes", f"{shortfall}; lower minValues or allow more types")

    def _why_too_few_types_within_limits(self) -> Reason | None:
        shortfall = self._min_values_shortfall(self._within_limits(self.candidates))
        if shortfall is None:
            return None
        advice = f"raise {self.limits.limit_names}, or lower minValues"
        return Reason("LimitExceeded", f"{shortfall} within the limits; {advice}")

    def _meets_min_values_within_limits(self, mask: OfferingMask) -> bool:
        return self._min_values_shortfall(self._within_limits(mask)) is None

    def _within_limits(self, mask: OfferingMask) -> OfferingMask:
        """Return the offerings in ``mask`` of which the limits allow one more node."""
        return mask & self.limits.mask_within_limits(self.offerings)

    def _min_values_shortfall(self, mask: OfferingMask) -> str | None:
        """Return a message if the offerings in ``mask`` are too few for the pool's strict minValues."""
        unmet = find_unmet_min_values(self.offerings, self.pool, mask)
        if unmet is None or self.limits.inputs.settings.min_values_policy == "BestEffort":
            return None
        requirement, value_count = unmet
        return (
            f"NodePool {self.pool.name} requires {requirement.min_values} different values of {requirement.key} "
            f"(minValues), but the types that are large enough for the pod have only {value_count}"
        )


def _unknown_cause(pool: NodePool) -> Reason:
    message = (
        f"NodePool {pool.name} has instance types that fit each pod, but Joinery found no set of new nodes for all of "
        "them together; check the pods' affinity and topology spread rules"
    )
    return Reason("FailedScheduling", message)
