"""Estimates how much a consolidation would add to the cost of CPU credits.

A T instance (T3, T3a or T4g) looks cheap, but its list price includes only a baseline of CPU. Usage above that is
charged in credits, which can cost more than the consolidation saves.

The daemon does not measure CPU, so pods are assumed to use what they request. Because that is a guess, the result can
only prevent a consolidation. No pod is evicted to save credits that it may not be paying.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent.core.disruption_blockers.candidates import Candidate
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import Launch
from agent.model.burstable import UNLIMITED_MODE_TYPES, baseline_milli, surplus_credit_price
from agent.model.kubernetes import Node
from agent.model.names import NodeName, PodKey
from agent.model.plan import Placement
from agent.model.scheduling_constraints import Requirement

_ASSUMED_CPU_MILLI: Final = 100
"""What kube-scheduler assumes when it scores nodes for a pod without a CPU request."""
_NO_T_INSTANCE: Final = Requirement(names.INSTANCE_TYPE, "NotIn", tuple(sorted(UNLIMITED_MODE_TYPES)))


class NodeCpuLoad(NamedTuple):
    """A node's instance type, and the millicores that its pods request."""

    instance_type: str
    requested_milli: float


def t_instance_loads(cluster: ClusterState) -> dict[NodeName, NodeCpuLoad]:
    """Return the load of each node that pays for CPU credits, including the nodes that Joinery did not launch."""
    loads: dict[NodeName, NodeCpuLoad] = {}
    for node in cluster.snapshot.nodes:
        instance_type = _instance_type_of(cluster, node)
        if instance_type in UNLIMITED_MODE_TYPES:
            pods = cluster.pods_by_node.get(node.name, ())
            requested_milli = sum(pod.requests.cpu_milli for pod in pods if not pod.is_finished)
            loads[node.name] = NodeCpuLoad(instance_type, requested_milli)
    return loads


def _instance_type_of(cluster: ClusterState, node: Node) -> str | None:
    """Return the node's instance type according to EC2, its NodeClaim or its own label. None if it is unknown."""
    fixed_instance = cluster.snapshot.fixed_instances.get(node.name)
    if fixed_instance is not None:
        return fixed_instance.instance_type
    claim_or_node = cluster.claim_of(node.name) or node
    return claim_or_node.meta.labels.get(names.INSTANCE_TYPE)


class CpuCreditEstimator:
    """Estimates what the pods of the nodes to remove would pay in CPU credits on their target nodes.

    The usage of pods without a CPU request has to be guessed. They may be using all the CPU that their current node's
    price includes and that nobody has requested. On a new node, that guess counts in full. On an existing T instance,
    it counts only up to ``_ASSUMED_CPU_MILLI`` per pod.
    """

    def __init__(self, load_by_t_node: Mapping[NodeName, NodeCpuLoad], to_remove: Sequence[Candidate]) -> None:
        self._load_by_t_node = load_by_t_node
        """The result of ``t_instance_loads``: the existing T instances, before any pod has moved."""
        self._to_remove = to_remove
        self._guessed_milli: dict[PodKey, float] = {}
        """For each pod without a CPU request, an equal share of its node's spare millicores."""
        for candidate in to_remove:
            pods_without_request = [pod.key for pod in candidate.pods if not pod.requests.cpu_milli]
            if pods_without_request:
                share = self._spare_milli(candidate) / len(pods_without_request)
                self._guessed_milli |= dict.fromkeys(pods_without_request, share)

    def _spare_milli(self, candidate: Candidate) -> float:
        """Return the millicores that the node's price includes and its pods do not request."""
        load = self._load_by_t_node.get(candidate.node.name)
        if load is not None:
            return max(0, baseline_milli(load.instance_type) - load.requested_milli)
        requested_milli = sum(pod.requests.cpu_milli for pod in candidate.pods)
        return max(0, candidate.node.allocatable.cpu_milli - requested_milli)

    @property
    def is_guessed(self) -> bool:
        """Whether the estimate includes guessed usage of pods without a CPU request."""
        return any(self._guessed_milli.values())

    def added_cost(self, launches: Sequence[Launch], placements: Sequence[Placement]) -> int:
        """Return how much more the credits cost after the consolidation, in nano-dollars per hour. Never negative."""
        arriving_milli = self._milli_arriving_on_t_instances(placements)

        # Add the credits of new nodes and the increase on target nodes, then subtract those of the removed nodes.
        cost_change = sum(
            surplus_credit_price(launch.instance_type, self._milli_on_new_node(launch)) for launch in launches
        )
        for node_name, added_milli in arriving_milli.items():
            instance_type, current_milli = self._load_by_t_node[node_name]
            cost_before = surplus_credit_price(instance_type, current_milli)
            cost_after = surplus_credit_price(instance_type, current_milli + added_milli)
            cost_change += cost_after - cost_before
        for candidate in self._to_remove:
            load = self._load_by_t_node.get(candidate.node.name)
            if load is not None:  # its guessed usage stays within the baseline (``_spare_milli``), and so was free
                cost_change -= surplus_credit_price(load.instance_type, load.requested_milli)
        return max(0, cost_change)

    def _milli_arriving_on_t_instances(self, placements: Sequence[Placement]) -> Counter[NodeName]:
        """Return the millicores that the evicted pods add to each existing T instance."""
        milli_by_pod: dict[PodKey, float] = {}
        for candidate in self._to_remove:
            for pod in candidate.pods:
                if pod.requests.cpu_milli:
                    milli_by_pod[pod.key] = pod.requests.cpu_milli
                else:
                    # Without this cap, one idle pod would keep a whole node running beside T instances that it fits on.
                    milli_by_pod[pod.key] = min(self._guessed_milli[pod.key], _ASSUMED_CPU_MILLI)

        arriving_milli: Counter[NodeName] = Counter()
        for placement in placements:
            if placement.node and placement.node in self._load_by_t_node and placement.pod in milli_by_pod:
                arriving_milli[NodeName(placement.node)] += round(milli_by_pod[placement.pod])
        return arriving_milli

    def without_costlier_fallbacks(self, launch: Launch) -> Launch:
        """Return the launch without the instance types that would pay more for credits than its expected type."""
        used_milli = self._milli_on_new_node(launch)
        expected_cost = surplus_credit_price(launch.instance_type, used_milli)
        instance_types = tuple(
            name for name in launch.instance_types if surplus_credit_price(name, used_milli) <= expected_cost
        )
        return replace(launch, instance_types=instance_types)

    def _milli_on_new_node(self, launch: Launch) -> float:
        """Return the millicores that a new node's pods may use, including those of DaemonSets."""
        return launch.draft.requests.cpu_milli + sum(self._guessed_milli.get(key, 0) for key in launch.pods)


def bar_from_t_instances(candidate: Candidate) -> Candidate:
    """Return a copy of the candidate whose pods may not run on an instance that pays for CPU credits."""
    pods = []
    for pod in candidate.pods:
        # The terms are alternatives, so each needs the requirement. A pod without terms gets one.
        terms = pod.affinity_terms or ((),)
        restricted_terms = tuple((*term, _NO_T_INSTANCE) for term in terms)
        pods.append(replace(pod, affinity_terms=restricted_terms))
    return replace(candidate, pods=tuple(pods))
