"""Plans a cheaper replacement for one set of nodes, and retries under tighter conditions if it is rejected.

The scheduler finds a replacement by list prices. Two checks can then reject it, and each allows one retry:

1. If the CPU credits of burstable (T) instances would use up the saving, the scheduler runs again without them.
2. If validation would reject the replacement in a later cycle, step 1 is repeated with new nodes only.

So the scheduler runs up to four times. Prices are in nano-dollars per hour.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final, Protocol

import msgspec

from agent.core.consolidation.cpu_credits import CpuCreditEstimator, bar_from_t_instances
from agent.core.consolidation.objections import NotWorthwhile, Objection, ObjectionCause
from agent.core.consolidation.savings import ConsolidationCommand, Replacement, SavingsPolicy, total_price
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.provisioning.launch_drafts.cheaper_fallbacks import with_cheaper_fallbacks
from agent.core.state.cluster import ClusterState
from agent.model.actions import Launch
from agent.model.names import ClaimName

_TOO_FEW_FALLBACKS: Final = (
    "too few instance types or zones would be cheaper once the CPU credit charges of burstable (T) "
    "instances are included"
)

type PlanOutcome = ConsolidationCommand | NotWorthwhile | Objection
type ValidationCheck = Callable[[Sequence[Candidate], Replacement], Objection | None]


class ReplacementFinder(Protocol):
    """A function that runs the scheduler once, to find a replacement that is cheaper by list prices."""

    def __call__(
        self, to_remove: Sequence[Candidate], /, *, may_launch: bool, excluded_targets: Collection[str]
    ) -> Replacement | Objection: ...


class ReplacementPlanner(msgspec.Struct, frozen=True):
    """Plans replacements for the candidates of one search. It keeps no state between calls."""

    cluster: ClusterState
    savings: SavingsPolicy
    find_replacement: ReplacementFinder
    find_validation_objection: ValidationCheck | None
    """None if the replacements will not be carried out, and so need no validation."""
    original_candidates: Mapping[ClaimName, Candidate]
    """The candidates as kube-scheduler and validation see them, without the search's restrictions on their pods."""

    def plan(
        self, to_remove: Sequence[Candidate], *, may_launch: bool, excluded_targets: Collection[str]
    ) -> PlanOutcome:
        """Return a command that has passed every check, or why there is none.

        ``may_launch`` allows new nodes. The nodes named in ``excluded_targets`` take no pods.
        """
        replacement = self._find_with_credits(to_remove, may_launch=may_launch, excluded_targets=excluded_targets)
        if isinstance(replacement, Objection):
            return replacement
        if message := self.savings.objection(to_remove, replacement):
            return NotWorthwhile(to_remove, replacement, message)
        if objection := self._validate(to_remove, replacement):
            return self._retry_on_new_nodes(to_remove, excluded_targets, objection) if may_launch else objection
        return ConsolidationCommand(to_remove, replacement)

    def _validate(self, to_remove: Sequence[Candidate], replacement: Replacement) -> Objection | None:
        if self.find_validation_objection is None:
            return None
        originals = [self.original_candidates[candidate.claim.name] for candidate in to_remove]
        return self.find_validation_objection(originals, replacement)

    def _retry_on_new_nodes(
        self, to_remove: Sequence[Candidate], excluded_targets: Collection[str], first_objection: Objection
    ) -> PlanOutcome:
        """Plan again without any existing node as a target. If that is rejected too, the first objection stands.

        kube-scheduler may prefer the node of a pod's other replicas to a gap on a fairly full node, but not to a new,
        empty node. Unlike in ``plan``, validation comes first: a rejected retry keeps the first objection, whatever it
        would save.
        """
        all_nodes = {str(node.name) for node in self.cluster.snapshot.nodes}.union(excluded_targets)
        replacement = self._find_with_credits(to_remove, may_launch=True, excluded_targets=all_nodes)
        if isinstance(replacement, Objection):
            return msgspec.structs.replace(first_objection, retry_objection=replacement)
        if self._validate(to_remove, replacement):
            return first_objection
        if message := self.savings.objection(to_remove, replacement):
            return NotWorthwhile(to_remove, replacement, message)
        return ConsolidationCommand(to_remove, replacement)

    def _find_with_credits(
        self, to_remove: Sequence[Candidate], *, may_launch: bool, excluded_targets: Collection[str]
    ) -> Replacement | Objection:
        """Return a replacement that is still cheaper with the cost of CPU credits, or an objection."""
        by_list_price = self.find_replacement(to_remove, may_launch=may_launch, excluded_targets=excluded_targets)
        if isinstance(by_list_price, Objection):
            return by_list_price
        with_credits = self._apply_credits(to_remove, by_list_price)
        if isinstance(with_credits, Replacement):
            return with_credits
        retried = self._retry_without_t_instances(to_remove, may_launch=may_launch, excluded_targets=excluded_targets)
        return retried or with_credits

    def _retry_without_t_instances(
        self, to_remove: Sequence[Candidate], *, may_launch: bool, excluded_targets: Collection[str]
    ) -> Replacement | None:
        """Return a worthwhile replacement that uses no T instance, or None. Their low list prices hide such savings."""
        # Barring the pods rules out new T instances, and ``excluded_or_t_nodes`` rules out the existing ones.
        barred = [bar_from_t_instances(candidate) for candidate in to_remove]
        excluded_or_t_nodes = {*excluded_targets, *self.savings.load_by_t_node}
        replacement = self.find_replacement(barred, may_launch=may_launch, excluded_targets=excluded_or_t_nodes)
        if isinstance(replacement, Replacement) and self.savings.accepts(to_remove, replacement):
            return replacement
        return None

    def _apply_credits(self, to_remove: Sequence[Candidate], replacement: Replacement) -> Replacement | Objection:
        """Return the replacement with only the offerings that save money after CPU credits, or an objection.

        EC2 may launch any offering that a launch lists, so each of them has to be cheap enough.
        """
        if message := self.savings.credits_objection(to_remove, replacement):
            return Objection(ObjectionCause.CPU_CREDITS, message)

        estimator = CpuCreditEstimator(self.savings.load_by_t_node, to_remove)
        credit_cost = estimator.added_cost(replacement.launches, replacement.result.placements)
        launches = tuple(map(estimator.without_costlier_fallbacks, replacement.launches))
        is_unaffected_by_credits = not credit_cost and launches == replacement.launches
        if not replacement.price or is_unaffected_by_credits:  # the price is 0 if nothing is launched
            return replacement

        total_ceiling = total_price(to_remove) - credit_cost
        narrowed_launches: list[Launch] = []
        for launch in launches:
            # Each launch gets a share of the ceiling in proportion to its price.
            ceiling = total_ceiling * launch.price_nano_usd // replacement.price
            narrowed = with_cheaper_fallbacks((launch,), self.cluster.snapshot.instance_types, ceiling)
            if narrowed is None:
                return Objection(ObjectionCause.CPU_CREDITS, _TOO_FEW_FALLBACKS)
            narrowed_launches += narrowed
        return replacement.with_launches(narrowed_launches)
