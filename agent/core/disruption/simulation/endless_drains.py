"""Finds the nodes whose drain would never finish, although the simulation has a node for each of their pods.

Such a drain would wait for one of two things:

* Another healthy target of a load balancer, if the node is the last one and no new node becomes one.
* Free capacity on its replacement, if a pending pod takes that first.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence

from agent.core.consolidation.savings import Replacement
from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.draining.load_balancers.targets import why_last_target
from agent.core.draining.workloads.replica_roles import is_serving_replica
from agent.core.draining.workloads.service_endpoints import is_reached_via_own_node
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Pod
from agent.model.names import PodKey


def find_endless_drains(
    cluster: ClusterState, nodes: Sequence[Candidate], replacement: Replacement
) -> Iterator[tuple[Candidate, DisruptionBlocker]]:
    """Yield each of the nodes whose drain would never finish in spite of the ``replacement``, with the cause."""
    node_names = {candidate.node.name for candidate in nodes}
    new_claims = (launch.draft.to_nodeclaim(cluster.snapshot.now) for launch in replacement.launches)
    adds_target = any(cluster.target_groups_of(claim) for claim in new_claims)
    competitors = _pods_waiting_at_limits(cluster, replacement)
    for candidate in nodes:
        last_target = None if adds_target else last_target_blocker(cluster, candidate, node_names)
        if blocker := last_target or _competitor_blocker(cluster, candidate, competitors):
            yield candidate, blocker


def last_target_blocker(
    cluster: ClusterState, candidate: Candidate, also_removed: Collection[str]
) -> DisruptionBlocker | None:
    """Return a blocker if the node is a target group's last healthy target without the nodes ``also_removed``."""
    serves_own_pods = any(is_reached_via_own_node(cluster, pod) for pod in candidate.pods)
    message = why_last_target(cluster, candidate.node, also_removed, pods_move=serves_own_pods)
    if not message:
        return None
    return DisruptionBlocker(f"Node {candidate.node.name}", message, kind=BlockerKind.NO_REPLACEMENT)


def _pods_waiting_at_limits(cluster: ClusterState, replacement: Replacement) -> list[Pod]:
    """Return the pending pods that a pool of the new nodes would launch a node for, if it were not at its limits."""
    pools = {launch.draft.pool for launch in replacement.launches}
    keys: set[PodKey] = set()
    for failure in replacement.result.failures:
        if any(pool in pools and reason.code == "LimitExceeded" for pool, reason in failure.reasons):
            keys.add(failure.pod)
    # The pods of a gang (PodGroup) start only together, so they need more than a single replacement node.
    return [pod for pod in cluster.unbound_pods if pod.key in keys and not pod.gang]


def _competitor_blocker(
    cluster: ClusterState, candidate: Candidate, competitors: Iterable[Pod]
) -> DisruptionBlocker | None:
    """Return a blocker if one of these pending pods would take the capacity that the node's serving replicas need."""
    # The replacement does not exist yet, so the old node's size stands in for it.
    competitor = next((pod for pod in competitors if pod.requests.fits_in(candidate.node.allocatable)), None)
    if competitor is None or not any(is_serving_replica(cluster, pod) for pod in candidate.pods):
        return None
    message = (
        f"pod {competitor.key} is pending at the NodePool's limit, and would use the replacement node's "
        "capacity before this node's pods could move there"
    )
    return DisruptionBlocker(f"Pod {competitor.key}", message, kind=BlockerKind.NO_REPLACEMENT)
