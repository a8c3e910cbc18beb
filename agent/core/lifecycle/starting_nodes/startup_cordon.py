"""Decides whether a new node is cordoned at its registration, and when that *startup cordon* is lifted.

kube-scheduler prefers an empty node, even if no pod could start there. So a new node stays cordoned until:

1. its CNI plugin works (``lacks_network``);
2. it has its routes, which Calico delays while another node is down (``routes_due_at``);
3. the network test is over, in which a probe pod there has to reach the API server (``network_test``);
4. its pending pods can be bound, because its startup taints are gone and its CSI drivers run (``cordoned_until``).

``needs_startup_cordon`` and ``uncordon_step`` both go through this list. The annotation ``names.STARTUP_CORDON`` marks
the cordon as Joinery's, and remains if a user uncordons the node.
"""

from agent.core.lifecycle.pod_network import network_test
from agent.core.lifecycle.pod_network_readiness import lacks_network, routes_due_at
from agent.core.lifecycle.reconcile_results import ReconcileResult
from agent.core.lifecycle.starting_nodes.timeouts import await_network_step, await_network_test_step
from agent.core.lifecycle.uncordoning import cordoned_until
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import OpenNode, object_ref
from agent.model.kubernetes import Node, NodeClaim, Taint
from agent.model.reasons import Reason


def needs_startup_cordon(cluster: ClusterState, claim: NodeClaim, node: Node, taints: tuple[Taint, ...]) -> bool:
    """Return whether to cordon a node that is being registered, and is about to get these taints."""
    is_cordoned_by_other = node.unschedulable and names.STARTUP_CORDON not in node.meta.annotations
    if is_cordoned_by_other:
        return False  # that cordon must not be taken over, and later lifted
    awaits_network = lacks_network(cluster, node)
    awaits_routes = routes_due_at(cluster, node) is not None
    will_be_tested = network_test.has_reference_node(cluster, claim)  # the test needs a working node to compare with
    cannot_bind_pods = cordoned_until(cluster, claim, node, taints) is not None
    return awaits_network or awaits_routes or will_be_tested or cannot_bind_pods


def uncordon_step(cluster: ClusterState, claim: NodeClaim, node: Node) -> ReconcileResult:
    """Return what to do for a node that got the startup cordon: uncordon it, wait, or delete its NodeClaim."""
    # If a user has uncordoned the node, there is no point in waiting for its network.
    if node.unschedulable:
        if lacks_network(cluster, node):
            return await_network_step(cluster, claim, node)
        if routes_at := routes_due_at(cluster, node):
            return ReconcileResult(next_at=routes_at)

    if test_failure := network_test.failure_of(cluster, claim):
        return await_network_test_step(cluster, claim, test_failure)
    if test_result_at := network_test.result_due_at(cluster, claim, node):
        return ReconcileResult(next_at=test_result_at)
    if cordon_ends_at := cordoned_until(cluster, claim, node, node.taints):
        return ReconcileResult(next_at=cordon_ends_at)

    reason = Reason("Opened", f"node {node.name} is uncordoned for its pods")
    return ReconcileResult((OpenNode(reason=reason, claim=object_ref(claim.meta), node=object_ref(node.meta)),))
