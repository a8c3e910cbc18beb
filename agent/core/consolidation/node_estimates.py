"""Estimates, without running the scheduler, how full a node is and what its pods would cost on new nodes.

The *candidates* are the nodes that one search may remove. Prices are in nano-dollars per hour.
"""

from collections.abc import Iterable, Sequence

from agent.core.consolidation.price_on_new_nodes import NewNodePrices
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.state.cluster import ClusterState
from agent.model.names import ClaimName
from agent.model.resources import Resources


class NodeEstimates:
    """The estimates for the candidates of one search, each of which has at least one pod to reschedule."""

    def __init__(self, cluster: ClusterState, candidates: Iterable[Candidate], prices: NewNodePrices) -> None:
        self._cluster = cluster
        self._prices = prices
        self._pod_groups: dict[ClaimName, list[int]] = {}
        """Each candidate's pods in the form that ``NewNodePrices`` takes: one group number for each pod."""
        for candidate in candidates:
            self._pod_groups[candidate.claim.name] = [prices.group_by_pod[pod.key] for pod in candidate.pods]

    def utilization(self, candidate: Candidate) -> float:
        """Return the fraction of the node that its reschedulable pods request, measured by the most used resource.

        The requests of the other pods, such as DaemonSet pods, are subtracted from the node's size first.
        """
        all_pods = self._cluster.pods_by_node[candidate.node.name]
        reschedulable = {pod.key for pod in candidate.pods}
        overhead = Resources.total(
            pod.requests for pod in all_pods if pod.key not in reschedulable and not pod.is_finished
        )
        available = candidate.node.allocatable - overhead
        requests = Resources.total(pod.requests for pod in candidate.pods)
        return max(amount / max(available.amount(resource), 1) for resource, amount in requests.items())

    def price_lower_bound(self, candidate: Candidate) -> float:
        """Return a lower bound for what the node's pods would cost on new nodes. Infinity if some pod fits on none."""
        return self._prices.lower_bound(self._pod_groups[candidate.claim.name])

    def single_node_price(self, candidates: Sequence[Candidate]) -> float:
        """Return the price of the cheapest new node that fits all pods of these nodes. Infinity if there is none."""
        pod_groups: list[int] = []
        for candidate in candidates:
            pod_groups += self._pod_groups[candidate.claim.name]
        return self._prices.single_node_price(pod_groups)
