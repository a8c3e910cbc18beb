"""Disrupts all nodes of pools that are closed now (``joinery.sh/closed``). Their pods wait until the pool opens."""

from collections import Counter
from collections.abc import Iterable, Sequence

from agent.core.cluster import ClusterState
from agent.core.disruption.candidates import Candidate
from agent.core.disruption.holds import Hold, HoldKind
from agent.core.disruption.method import Method
from agent.core.disruption.planning import Planning
from agent.core.lifecycle.replicas import is_replica
from agent.core.scheduling.pods import budgets_of
from agent.core.windows import next_buying_time
from agent.model.kubernetes import Pod
from agent.model.names import PodKey
from agent.model.reasons import count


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
        cluster = planning.cluster
        sentences = self._explanations(cluster, candidates)
        held = {one: self.hold(cluster, one) for one in candidates if one.claim.name in sentences}
        pod_budgets = _PodBudgets(planning, [one for one, hold in held.items() if hold is None])
        going = []
        for candidate, own_hold in held.items():
            hold = own_hold or pod_budgets.hold(candidate) or planning.budgets.hold(candidate.pool, self.reason)
            if hold is not None:
                planning.hold(candidate.node.name, hold, self.reason)
                continue
            planning.budgets.take(candidate.pool)
            pod_budgets.take(candidate)
            going.append(candidate)
        planning.disrupt(going, self.reason, sentences, planning.simulate(going, self.reason))


class _PodBudgets:
    """Counts the replicas that would be down until their pool opens against their PodDisruptionBudgets.

    No successor becomes ready meanwhile, so a budget does not open again. A drain that needed more evictions than it
    allows would hang all night, and then move the pods to a new node for nothing.
    """

    def __init__(self, planning: Planning, free: Sequence[Candidate]) -> None:
        self._cluster = cluster = planning.cluster
        self._placeless = frozenset[PodKey]()
        self._taken = Counter[str]()
        if any(budgets_of(cluster, pod) for candidate in free for pod in candidate.pods):
            self._placeless = planning.simulate(free, Closed.reason).homeless
            # A busy claim may be getting its mark at this moment.
            busy = (cluster.node_of(claim) for claim in cluster.snapshot.claims if claim.name in cluster.snapshot.busy)
            leaving = {node.name for node in busy if node} | {node.name for _, node in cluster.departures()}
            self._taken = self._count(pod for node in leaving for pod in cluster.pods_on.get(node, ()))

    def hold(self, candidate: Candidate) -> Hold | None:
        """Return a hold if a budget cannot spare the node's replicas too, and no deadline would override it."""
        if candidate.claim.termination_grace_seconds is not None:
            return None
        needed = self._needed(candidate)
        for budget in (budget for pod in candidate.pods for budget in budgets_of(self._cluster, pod)):
            down = self._taken[budget.key] + needed[budget.key]
            if needed[budget.key] and down > budget.disruptions_allowed:
                name = f"PodDisruptionBudget {budget.key}"
                sentence = f"{name} does not allow {count(down, 'pod')} to be down until the pool opens"
                return Hold(name, sentence, kind=HoldKind.POD_BUDGET)
        return None

    def take(self, candidate: Candidate) -> None:
        """Note that the node goes."""
        self._taken += self._needed(candidate)

    def _needed(self, candidate: Candidate) -> Counter[str]:
        return self._count(pod for pod in candidate.pods if pod.key in self._placeless)

    def _count(self, pods: Iterable[Pod]) -> Counter[str]:
        """Return how many of the pods serve, by budget."""
        replicas = (pod for pod in pods if is_replica(self._cluster, pod))
        return Counter(budget.key for pod in replicas for budget in budgets_of(self._cluster, pod))
