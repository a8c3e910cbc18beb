"""Holds consolidation to stricter rules than kube-scheduler's, so that a saving does not make a workload worse off.

* A scheduling preference that a pod has met now must still be met afterwards.
* Replicas on several nodes must not end up on one.

The rules are enforced by turning them into hard requirements on copies of the pods.
"""

from collections.abc import Iterable, Sequence
from itertools import chain

from msgspec.structs import replace

from agent.core.consolidation.replica_spread import bar_from_sibling_node, find_sibling_nodes
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.scheduling.met_preferences import require_met_preferences
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Pod
from agent.model.names import PodKey


class PodRestrictions:
    """The additional requirements for the pods of some nodes. It is false if there are none."""

    def __init__(self, cluster: ClusterState, candidates: Sequence[Candidate]) -> None:
        self._cluster = cluster
        pods = chain.from_iterable(candidate.pods for candidate in candidates)
        self._met_preferences = require_met_preferences(cluster, pods)
        """By pod: the fields that make its met preferences required."""
        self._sibling_nodes = find_sibling_nodes(cluster, candidates)
        """By pod: the node that has all the other replicas of its workload."""

    def __bool__(self) -> bool:
        return bool(self._met_preferences or self._sibling_nodes)

    def apply(self, pods: Iterable[Pod]) -> tuple[Pod, ...]:
        """Return the pods with their met preferences as requirements, and barred from their other replicas' node."""
        restricted_pods = []
        for pod in pods:
            restricted = pod
            if pod.key in self._met_preferences:
                restricted = replace(restricted, **self._met_preferences[pod.key])
            if pod.key in self._sibling_nodes:
                restricted = bar_from_sibling_node(self._cluster, restricted, self._sibling_nodes[pod.key])
            restricted_pods.append(restricted)
        return tuple(restricted_pods)

    def first_barred_replica(self, candidates: Sequence[Candidate]) -> PodKey | None:
        """Return the key of a pod on these nodes that may not join its other replicas, or None."""
        for candidate in candidates:
            for pod in candidate.pods:
                if pod.key in self._sibling_nodes:
                    return pod.key
        return None
