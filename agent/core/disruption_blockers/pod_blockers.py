"""Predicts why a pod would block the disruption of its node, whichever node that is.

Reports ask this also about pods that are Pending, or that run on a node that Joinery did not launch. So the rules are
applied to an imaginary node that has only this pod.
"""

from collections.abc import Iterator

from agent.core.disruption_blockers.blocking_rules import BlockingRule, pod_rules_for
from agent.core.disruption_blockers.candidates import Candidate, as_candidate
from agent.core.disruption_blockers.unmovable_pods import pinned_host
from agent.core.draining.workloads.downtime_causes import DowntimeCause
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Meta, Node, NodeClaim, NodePool, Pod
from agent.model.reasons import ReasonCode


def blocking_causes_of(
    cluster: ClusterState, pod: Pod, pool: NodePool, reason: ReasonCode
) -> Iterator[tuple[DowntimeCause, BlockingRule]]:
    """Yield each cause for which the pod would block a node of this NodePool, with the rule that finds it."""
    candidate = _imaginary_candidate(cluster, pod, pool)
    for rule in pod_rules_for(reason):
        if rule.predict_cause is not None:
            cause = rule.predict_cause(cluster, pod)
        else:
            blocker = rule.find(cluster, candidate)
            cause = blocker.cause if blocker is not None else None
        if cause is not None:
            yield cause, rule


def _imaginary_candidate(cluster: ClusterState, pod: Pod, pool: NodePool) -> Candidate:
    """Return a node of the pool that runs only this pod.

    It has the name of the pod's real node, by which rules find the pod's local volumes. If the pod selects a hostname,
    the node has that too, so that ``blocked_by_pinned_pod`` applies even while the pod is Pending.
    """
    node = Node(Meta(pod.node_name or "", labels={names.HOSTNAME: pinned_host(cluster, pod)}))
    claim = NodeClaim(Meta(""), pool.node_class)
    return as_candidate(cluster, claim, node, pool, only_pod=pod)
