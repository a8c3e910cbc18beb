"""Disrupts all nodes of pools that are closed now (``joinery.sh/closed``). Their pods wait until the pool opens."""

from collections.abc import Sequence

from agent.core.cluster import ClusterState
from agent.core.disruption.candidates import Candidate
from agent.core.disruption.method import Method
from agent.core.disruption.planning import Planning
from agent.core.windows import next_buying_time


class Closed(Method):
    """Disrupts the nodes of pools that are closed by their schedule, as many at a time as the budgets allow."""

    reason = "Closed"

    def why(self, cluster: ClusterState, candidate: Candidate) -> str | None:
        """Return a sentence with the time when the node's pool opens again, or None if it is open."""
        opens = next_buying_time(candidate.pool, cluster.snapshot.now)
        return f"NodePool {candidate.pool.name} is closed until {opens:%Y-%m-%d %H:%M} UTC" if opens else None

    def disrupt(self, planning: Planning, candidates: Sequence[Candidate]) -> None:
        """Disrupt the nodes of closed pools, even if their pods have no other place.

        A node stays if a budget, an annotation or a pod blocks its disruption. The cause is recorded in ``planning``.
        """
        sentences = self._explanations(planning.cluster, candidates)
        going = []
        for candidate in candidates:
            if candidate.claim.name not in sentences:
                continue
            hold = self.hold(planning.cluster, candidate) or planning.budgets.hold(candidate.pool, self.reason)
            if hold is not None:
                planning.hold(candidate.node.name, hold, self.reason)
                continue
            planning.budgets.take(candidate.pool)
            going.append(candidate)
        planning.disrupt(going, self.reason, sentences, planning.simulate(going, self.reason))
