"""Keeps measured memory from leaving a pod pending, or from holding up a replacement or a repair.

A pod may use more than the largest allowed node has, or than a limit leaves. It then counts for as much of its use as
gets it a place, and at least for its request. Consolidation and `joinery replace` get no such relief: their pods
can stay.
"""

from collections.abc import Callable
from typing import Final

from agent.core.disruption.disrupt import Disruption
from agent.core.disruption.simulation import SCARCE
from agent.core.memory_usage.effective_requests import with_less_used_memory
from agent.core.provisioning.provisioner import Provisioned
from agent.core.state.cluster import ClusterState
from agent.model.names import PodKey
from agent.model.reasons import Refusal

Decided = tuple[Provisioned, Disruption]
SHARES: Final = (0.75, 0.5, 0.25)
"""The shares of a pod's excess that are tried. Going straight to its request could buy the smallest node."""
_SCARCE: Final = SCARCE - {"LaunchRate"}
"""The codes of refusals that a smaller pod might not get. The launch rate only delays."""


def with_places_for_all(cluster: ClusterState, decide: Callable[[ClusterState], Decided]) -> Decided:
    """Return what ``decide`` makes of the cluster, with less use counted if that gets more pods a place."""
    by_use = decide(cluster)
    placeless = _placeless_pods(cluster, by_use)
    if not placeless:
        return by_use
    # The pod that is left over may keep to its request, while its neighbours take the replacement.
    homes = {pod.node_name for pod in cluster.bound if pod.key in placeless}
    lowered = placeless | {pod.key for pod in cluster.bound if pod.node_name in homes}
    if not any(pod.excess_bytes and (pod.is_daemon or pod.key in lowered) for pod in cluster.snapshot.pods):
        return by_use

    def counting(share: float) -> Decided:
        return decide(cluster.reindexed(with_less_used_memory(cluster.snapshot, lowered, share)))

    by_request = counting(0)
    fewest = len(_placeless_pods(cluster, by_request))
    if fewest >= len(placeless):
        return by_use
    return next((one for one in map(counting, SHARES) if len(_placeless_pods(cluster, one)) <= fewest), by_request)


def _placeless_pods(cluster: ClusterState, decided: Decided) -> set[PodKey]:
    """Return the pods that need a node and get none, perhaps because of their size."""
    provisioned, disruption = decided
    placeless = set(disruption.homeless)
    if provisioned.result.refusals:
        nodes = {pod.key: pod.node_name for pod in provisioned.pods}
        must_go = {node.name for way, node in cluster.departures() if way.claim and not way.policy.is_saving}
        for refusal in provisioned.result.refusals:
            node = nodes.get(refusal.pod)
            if node in must_go or (node is None and _may_be_for_size(refusal)):
                placeless.add(refusal.pod)
    return placeless


def _may_be_for_size(refusal: Refusal) -> bool:
    meant = (why for _, why in refusal.reasons if why.mismatch not in {"labels", "taints"})
    return any(why.mismatch == "types" or why.code in _SCARCE for why in meant)
