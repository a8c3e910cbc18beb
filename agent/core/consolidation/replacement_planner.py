"""Plans a cheaper replacement for one set of nodes, and retries under tighter conditions if it is rejected.

The scheduler finds a replacement by list prices. Two checks can then reject it, and each allows one more attempt:

* If CPU credits would use up the saving, the scheduler runs again without T instances.
* If validation would reject the replacement in a later cycle, the scheduler runs again with new nodes only.

Prices are in nano-dollars per hour.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Protocol

import msgspec

from agent.core.consolidation.cpu_credits import CpuCreditEstimator, bar_from_t_instances
from agent.core.consolidation.savings import Replacement, SavingsPolicy, total_price
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.provisioning.nodeclaims import with_cheaper_fallbacks
from agent.core.state.cluster import ClusterState
from agent.model.actions import Launch
from agent.model.names import ClaimName

ValidationCheck = Callable[[Sequence[Candidate], Replacement], str]
"""Returns why validation would reject replacing these nodes, or "" if it would accept that."""


class ReplacementFinder(Protocol):
    """A function that runs the scheduler to find a cheaper replacement for some nodes."""

    def __call__(
        self, to_remove: Sequence[Candidate], /, *, launch: bool, excluded_targets: Collection[str] = ()
    ) -> Replacement | str:
        """Return the replacement, or a message that says why there is none.

        ``launch`` allows new nodes. The nodes named in ``excluded_targets`` take no pods.
        """


class Objection(msgspec.Struct, frozen=True):
    """Why a set of nodes cannot be consolidated."""

    message: str
    """The reason, for users."""
    is_rejection: bool = False
    """Whether the scheduler found a replacement, which was then rejected by validation or because of CPU credits."""
    credits_message: str | None = None
    """Why CPU credits ruled out one of the attempts, or None if they did not."""


class ReplacementPlanner(msgspec.Struct, frozen=True):
    """Plans replacements for the candidates of one search. It keeps no state between calls."""

    cluster: ClusterState
    savings: SavingsPolicy
    find_replacement: ReplacementFinder
    validation_objection: ValidationCheck | None
    """None if the replacements will not be carried out, and so need no validation."""
    original_candidates: Mapping[ClaimName, Candidate]
    """The candidates as kube-scheduler and validation see them, without the search's restrictions on their pods."""

    def plan(
        self, to_remove: Sequence[Candidate], *, launch: bool, excluded_targets: Collection[str]
    ) -> Replacement | Objection:
        """Return a cheaper replacement for the nodes, or an objection.

        ``launch`` allows new nodes. The nodes named in ``excluded_targets`` take no pods.

        The caller must still check the replacement with ``SavingsPolicy.accepts``. One that fails that check is
        returned too, and without having been validated.
        """
        outcome = self._plan_with_credits(to_remove, launch=launch, excluded_targets=excluded_targets)
        if isinstance(outcome, Objection):
            return outcome
        if self.validation_objection is None or not self.savings.accepts(to_remove, outcome):
            return outcome

        originals = [self.original_candidates[candidate.claim.name] for candidate in to_remove]
        message = self.validation_objection(originals, outcome)
        if not message:
            return outcome
        if not launch:
            return Objection(message, is_rejection=True)

        # kube-scheduler may prefer the node of a pod's other replicas to a gap on a fairly full node, but not to a
        # new, empty node. So try again with new nodes only.
        all_nodes = {str(node.name) for node in self.cluster.snapshot.nodes}.union(excluded_targets)
        on_new_nodes = self._plan_with_credits(to_remove, launch=True, excluded_targets=all_nodes)
        if isinstance(on_new_nodes, Objection):
            return Objection(message, is_rejection=True, credits_message=on_new_nodes.credits_message)
        if self.validation_objection(originals, on_new_nodes):
            return Objection(message, is_rejection=True)
        return on_new_nodes

    def _plan_with_credits(
        self, to_remove: Sequence[Candidate], *, launch: bool, excluded_targets: Collection[str]
    ) -> Replacement | Objection:
        """Return a replacement that is still cheaper with the cost of CPU credits, or an objection."""
        outcome = self.find_replacement(to_remove, launch=launch, excluded_targets=excluded_targets)
        if isinstance(outcome, str):
            return Objection(outcome)
        message = self.savings.credits_objection(to_remove, outcome)
        if not message:
            narrowed = self._with_affordable_fallbacks(to_remove, outcome)
            if narrowed is not None:
                return narrowed
            message = (
                "too few instance types or zones would be cheaper once the CPU credit charges of burstable (T) "
                "instances are included"
            )

        # The scheduler goes by list prices, so T instances would hide every other saving. Try again without them.
        # Barring the pods rules out new T instances, and ``excluded_or_t_nodes`` rules out the existing ones.
        barred = [bar_from_t_instances(candidate) for candidate in to_remove]
        excluded_or_t_nodes = {*excluded_targets, *self.savings.t_instances}
        second_try = self.find_replacement(barred, launch=launch, excluded_targets=excluded_or_t_nodes)
        if isinstance(second_try, Replacement) and self.savings.accepts(to_remove, second_try):
            return second_try
        return Objection(message, is_rejection=True, credits_message=message)

    def _with_affordable_fallbacks(
        self, to_remove: Sequence[Candidate], replacement: Replacement
    ) -> Replacement | None:
        """Narrow the launches to the offerings that save money after CPU credits. Returns None if too few remain.

        EC2 may launch any offering that a launch lists, so each of them has to be cheap enough.
        """
        estimator = CpuCreditEstimator(self.savings.t_instances, to_remove)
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
                return None
            narrowed_launches += narrowed
        return replacement.with_launches(narrowed_launches)
