"""The base classes for reasons for disruption. Both the plan and `joinery explain` use their methods.

Most subclasses only define when they apply, and inherit the rest. ``disrupt.METHODS`` lists them in order.
"""

from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Sequence
from datetime import datetime
from typing import Final

from agent.core.disruption.plan_builder import Planning
from agent.core.disruption.simulation import Simulation, Stuck
from agent.core.disruption_blockers.blocking_rules import (
    Hold,
    HoldKind,
    first_hold,
)
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.running_gangs import (
    as_group,
    held_by_budgets,
    held_by_other_node,
    held_by_pause,
    sharing_gangs,
    with_gangs,
)
from agent.core.state.cluster import ClusterState
from agent.core.state.leaving_nodes import Urgency, policy_of
from agent.model.names import ClaimName
from agent.model.reasons import ReasonCode

STUCK_GANGS: Final = 8
"""After this many gangs whose pods have no other place, no further gang is simulated in the same cycle."""
TRIED_ALONE: Final = 3
"""If the first nodes cannot be replaced, so many others are simulated one by one: those whose pods ask for least."""


class Method(ABC):
    """A reason for disrupting nodes, such as drift.

    By default the reason is voluntary: budgets, pods and annotations can block it, and a node is drained only when its
    replacement is ready. Nodes without pods go first, then the oldest nodes. Nodes with Job pods go last.
    """

    reason: ReasonCode

    @property
    def is_voluntary(self) -> bool:
        """Whether it uses the pool's disruption budgets. At most one voluntary reason acts in a plan."""
        return bool(policy_of(self.reason).budget)

    @property
    def heeds_pause(self) -> bool:
        """Whether it waits while Joinery is paused or EC2 cannot be read."""
        return policy_of(self.reason).urgency is not Urgency.FORCED

    @abstractmethod
    def why(self, cluster: ClusterState, candidate: Candidate) -> str | None:
        """Return why the node should be disrupted, or None if this reason does not apply to it."""

    def why_not(self, cluster: ClusterState, candidate: Candidate) -> str | None:
        """Return why this reason does not apply to the node.

        Returns the empty string if the reason does apply, and None if there is nothing worth reporting.
        """
        return None if self.why(cluster, candidate) is None else ""

    def due_at(self, candidate: Candidate) -> datetime | None:
        """Return when this reason will apply just because time has passed, or None."""
        del candidate
        return None

    def hold(self, cluster: ClusterState, candidate: Candidate) -> Hold | None:
        """Return what keeps the node from being disrupted for this reason, or None.

        Does not check disruption budgets, nor whether the pods fit elsewhere.
        """
        return first_hold(cluster, candidate, self.reason)

    def excluded_targets(self, cluster: ClusterState, affected: Sequence[Candidate]) -> set[str]:
        """Return the names of the ``affected`` nodes that get no pods from the others, even if nothing else can."""
        del cluster, affected
        return set()

    def disrupt(self, planning: Planning, candidates: Sequence[Candidate]) -> None:
        """Add to ``planning`` the disruption of each node that can go now for this reason.

        If the reason applies to a node that has to stay, the obstacle is recorded in ``planning``.
        """
        sentences = self._explanations(planning.cluster, candidates)
        affected = sorted((c for c in candidates if c.claim.name in sentences), key=_disruption_order)
        holds = {c.claim.name: self.hold(planning.cluster, c) for c in affected}
        holds |= self._disrupt_gangs(planning, affected, sentences, holds)
        for candidate in affected:
            if (hold := holds[candidate.claim.name]) is not None:
                planning.hold(candidate.node.name, hold, self.reason)
        free = [c for c in affected if holds[c.claim.name] is None and c.claim.name not in planning.gone]
        # Pods are not sent to nodes that are disrupted next, unless no node can be launched for them.
        excluded = self.excluded_targets(planning.cluster, affected)
        later = set[str]()
        if len(planning.budgets.within(free, self.reason)) < len(free):
            later = {c.node.name for c in free}
        going, simulation, stuck = self._replaceable(planning, free, later | excluded)
        if later and stuck and not going:
            going, simulation, stuck = self._replaceable(planning, free, excluded)
        planning.disrupt(going, self.reason, sentences, simulation)
        for candidate in going:
            planning.budgets.take(candidate.pool)
        for candidate in free:
            hold = (
                stuck[candidate.claim.name].hold
                if candidate.claim.name in stuck
                else planning.budgets.hold(candidate.pool, self.reason)
            )
            if hold is not None and candidate.claim.name not in planning.gone:
                planning.hold(candidate.node.name, hold, self.reason)

    def fall_back(self, planning: Planning, candidates: Sequence[Candidate]) -> None:
        """Handle a failure of ``disrupt``. By default nothing is done, and the next cycle tries again."""
        del planning, candidates

    def _explanations(self, cluster: ClusterState, candidates: Sequence[Candidate]) -> dict[ClaimName, str]:
        """Return, by claim name, why each node should go. Nodes that this reason does not apply to are left out."""
        sentences = dict[ClaimName, str]()
        for candidate in candidates:
            if why := self.why(cluster, candidate):
                sentences[candidate.claim.name] = why
        return sentences

    def _disrupt_gangs(
        self,
        planning: Planning,
        affected: Sequence[Candidate],
        sentences: Mapping[ClaimName, str],
        holds: Mapping[ClaimName, Hold | None],
    ) -> dict[ClaimName, Hold]:
        """Disrupt all ``affected`` nodes of a gang at once, or none of them.

        ``holds`` has the obstacles of individual nodes. Returns an obstacle, by claim name, for each node that must
        stay because of its gang. If a gang has just one affected node and nothing blocks that node, the caller handles
        it.
        """
        cluster = planning.cluster
        known = {c.node.name for c in planning.candidates}
        stuck = 0
        staying = dict[ClaimName, Hold]()
        for group in sharing_gangs(affected):
            own = next((as_group(group, hold) for c in group if (hold := holds[c.claim.name])), None)
            hold = own or held_by_pause(cluster, group) or held_by_other_node(cluster, group, known)
            if hold is None and len(group) > 1:
                hold = held_by_budgets(cluster, planning.budgets, group, self.reason)
                if hold is None and stuck >= STUCK_GANGS:
                    hold = as_group(
                        group, Hold(f"Node {group[0].node.name}", "other gangs were checked first", kind=HoldKind.GANG)
                    )
                elif hold is None:
                    hold = self._replace_together(planning, group, sentences, {c.node.name for c in affected})
                    stuck += hold is not None
            if hold is not None:
                staying |= {c.claim.name: holds[c.claim.name] or hold for c in group}
        return staying

    def _replace_together(
        self,
        planning: Planning,
        group: Sequence[Candidate],
        sentences: Mapping[ClaimName, str],
        closed: Collection[str],
    ) -> Hold | None:
        """Disrupt all nodes of the group if all their pods fit elsewhere.

        Returns None on success, and otherwise the obstacle. No pods are moved to the nodes named in ``closed``.
        """
        simulation = planning.simulate(group, self.reason, closed=closed)
        if simulation.stuck:
            return as_group(group, next(iter(simulation.stuck.values())).hold)
        planning.disrupt(group, self.reason, sentences, simulation)
        for candidate in group:
            planning.budgets.take(candidate.pool)
        return None

    def _replaceable(
        self, planning: Planning, free: Sequence[Candidate], closed: Collection[str] = ()
    ) -> tuple[list[Candidate], Simulation, dict[ClaimName, Stuck]]:
        """Choose as many of the ``free`` nodes as the budgets allow and as can be replaced.

        Returns (chosen nodes, simulation of their removal, obstacles). The obstacles say, by claim name, why other
        nodes cannot be replaced. No pods are moved to the nodes named in ``closed``.

        One irreplaceable node does not block the others. If a launch limit is in the way, fewer nodes are chosen.
        """
        going = planning.budgets.within(free, self.reason)
        stuck = dict[ClaimName, Stuck]()
        simulation = planning.simulate(going, self.reason, closed=closed)
        if not simulation.stuck:
            return going, simulation, stuck
        stuck = planning.simulate(free, self.reason, braked=False).stuck
        # A temporary obstacle may only mean that all nodes together need too much; one alone may still go.
        possible = [c for c in free if c.claim.name not in stuck or stuck[c.claim.name].passes]
        going = planning.budgets.within(sorted(possible, key=lambda c: c.claim.name in stuck), self.reason)
        others = [c for c in possible if c not in going[:1] and planning.budgets.hold(c.pool, self.reason) is None]
        alone = sorted(others, key=lambda c: c.disturbance)[:TRIED_ALONE]
        while (simulation := planning.simulate(going, self.reason, closed=closed)).stuck:
            # Drop the stuck nodes. If all are stuck, try half as many, and at last a few others alone.
            going = [c for c in going if c.claim.name not in simulation.stuck] or going[: len(going) // 2]
            if not going:
                stuck |= simulation.stuck
                going = alone[:1]
                alone = alone[1:]
        if going:
            return going, simulation, stuck
        for candidate in others:
            sentence = "other nodes were checked first, and none of them can be replaced"
            hold = Hold(f"NodePool {candidate.pool.name}", sentence, kind=HoldKind.NO_REPLACEMENT)
            stuck.setdefault(candidate.claim.name, Stuck(hold, passes=True))
        return going, simulation, stuck


class Forced(Method):
    """A reason that disrupts nodes regardless of budgets. Their pods are placed elsewhere if possible."""

    @property
    def goes_at_once(self) -> bool:
        """Whether the node's drain begins before its replacement is ready."""
        return not self.heeds_pause

    def disrupt(self, planning: Planning, candidates: Sequence[Candidate]) -> None:
        """Disrupt every node that this reason applies to, and plan places for its pods.

        Unless ``goes_at_once`` is set, a node stays while a hold keeps it, or its pods need a replacement that cannot
        be launched. The other nodes of its gang then stay too.
        """
        going, sentences = self._affected_nodes(planning, candidates)
        if self.goes_at_once:
            simulation = self._simulate(planning, going)
        else:
            going, simulation = self._without_waiting(planning, going)
        # The sentence is stored, so it gets only what stays true. The drain says which pods have no place at present.
        final = {name: stuck.hold.message for name, stuck in simulation.stuck.items() if stuck.is_final}
        sentences |= {name: f"{sentences[name]}; {message}" for name, message in final.items()}
        planning.disrupt(going, self.reason, sentences, simulation, at_once=self.goes_at_once)

    def fall_back(self, planning: Planning, candidates: Sequence[Candidate]) -> None:
        """Handle a failure of ``disrupt``: disrupt the nodes without replacements, so that their pods become pending.

        Does nothing unless ``goes_at_once`` is set.
        """
        if self.goes_at_once:
            going, sentences = self._affected_nodes(planning, candidates)
            planning.disrupt(going, self.reason, sentences, at_once=True)

    def _simulate(self, planning: Planning, going: Sequence[Candidate]) -> Simulation:
        """Return where the pods of the ``going`` nodes would go."""
        return planning.simulate(going, self.reason, into_promised=True)

    def _without_waiting(self, planning: Planning, due: Sequence[Candidate]) -> tuple[list[Candidate], Simulation]:
        """Return the ``due`` nodes that need not wait, with the simulation of their removal. Record why the others do.

        Nodes that compete for what a limit leaves can all get stuck, so a few are then tried alone.
        """
        held = {c.claim.name: hold for c in due if (hold := self.hold(planning.cluster, c)) is not None}
        going, simulation, waiting = self._without_stuck(planning, due, held)
        free = [c for c in due if c.claim.name not in held]
        rivals = [c for c in free if not c.gangs] if not going and len(free) > 1 else []
        for rival in sorted(rivals, key=lambda c: c.disturbance)[:TRIED_ALONE]:
            going, simulation, _ = self._without_stuck(planning, [rival], {})
            if going:
                del waiting[rival.claim.name]
                break
        for candidate in due:
            if candidate.claim.name in waiting:
                planning.hold(candidate.node.name, waiting[candidate.claim.name], self.reason)
        return going, simulation

    def _without_stuck(
        self, planning: Planning, going: Sequence[Candidate], held: Mapping[ClaimName, Hold]
    ) -> tuple[list[Candidate], Simulation, dict[ClaimName, Hold]]:
        """Leave out the ``held`` nodes, those that cannot be replaced, and their gangs.

        Returns (remaining nodes, simulation of their removal, holds of the others by claim name).
        """
        waiting = dict[ClaimName, Hold]()
        while True:
            waiting |= with_gangs(planning.cluster, going, held)
            going = [c for c in going if c.claim.name not in waiting]
            simulation = self._simulate(planning, going)
            held = {name: stuck.hold for name, stuck in simulation.stuck.items() if not stuck.is_final}
            if not held:
                return going, simulation, waiting

    def _affected_nodes(
        self, planning: Planning, candidates: Sequence[Candidate]
    ) -> tuple[list[Candidate], dict[ClaimName, str]]:
        """Return the nodes that this reason applies to, and the explanation for each by claim name."""
        sentences = self._explanations(planning.cluster, candidates)
        return [c for c in candidates if c.claim.name in sentences], sentences


def _disruption_order(candidate: Candidate) -> tuple[bool, float, float, ClaimName]:
    created = candidate.claim.meta.created_at
    age = created.timestamp() if created is not None else 0.0
    return bool(candidate.pods), candidate.job_rank, age, candidate.claim.name
