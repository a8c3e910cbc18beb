"""Prepares the existing nodes for the scheduler, and decides which of them take no further pods.

A *starting* node has just joined, and still has a taint that is about to be removed, such as that of its CNI. The
scheduler sees it without that taint, so that pods which need a node anyway wait for it. A simulated disruption does not
count on such a node.
"""

from collections.abc import Collection

from msgspec.structs import replace

from agent.core.draining.crowded_out.planning import crowded_nodes
from agent.core.lifecycle.pod_network_readiness import nodes_with_broken_network
from agent.core.scheduling.taints import awaits_taint_removal, has_just_joined, is_about_to_be_removed
from agent.core.scheduling.volume_limits import VolumeLimits
from agent.core.state.cluster import ClusterState
from agent.core.state.state_nodes import StateNode, state_nodes_of
from agent.model.inputs.snapshot import Snapshot


def prepare_nodes(cluster: ClusterState, volume_limits: VolumeLimits) -> tuple[StateNode, ...]:
    """Return copies of all nodes and NodeClaims, without startup taints and with their volume attachment limits."""
    starting_nodes = _starting_nodes(cluster.snapshot)
    untainted_nodes = (_without_startup_taints(state_node, starting_nodes) for state_node in state_nodes_of(cluster))
    return tuple(_with_volume_limits(cluster, state_node, volume_limits) for state_node in untainted_nodes)


def nodes_unusable_for_simulation(cluster: ClusterState) -> frozenset[str]:
    """Return the names of the nodes that are starting, unreachable, without a pod network, or short of memory."""
    broken_nodes = _unreachable_nodes(cluster.snapshot) | cluster.once(nodes_with_broken_network)
    return _starting_nodes(cluster.snapshot) | broken_nodes | crowded_nodes(cluster)


def nodes_unusable_for_provisioning(cluster: ClusterState, *, is_rescheduling: bool) -> frozenset[str]:
    """Return the names of the nodes that are unreachable or short of memory.

    If running pods are being rescheduled, the nodes that have lost their pod network are included too.
    """
    node_names = _unreachable_nodes(cluster.snapshot) | crowded_nodes(cluster)
    # Otherwise such nodes stay usable, or each restart of a CNI pod would launch a node to replace spare capacity.
    if is_rescheduling:
        node_names |= _nodes_that_lost_their_network(cluster)
    return node_names


def _starting_nodes(snapshot: Snapshot) -> frozenset[str]:
    return frozenset(node.name for node in snapshot.nodes if awaits_taint_removal(node, snapshot.now))


def _unreachable_nodes(snapshot: Snapshot) -> frozenset[str]:
    """Return the nodes whose kubelet does not report. They would not start a pod that tolerates their taint either."""
    return frozenset(node.name for node in snapshot.nodes if node.has_taint("node.kubernetes.io/unreachable"))


def _nodes_that_lost_their_network(cluster: ClusterState) -> set[str]:
    """Return the nodes without a pod network, except new ones, whose network may still be starting."""
    snapshot = cluster.snapshot
    broken_nodes = cluster.once(nodes_with_broken_network)
    return {
        node.name for node in snapshot.nodes if node.name in broken_nodes and not has_just_joined(node, snapshot.now)
    }


def _without_startup_taints(state_node: StateNode, starting_nodes: Collection[str]) -> StateNode:
    """Return the node without its startup taints if its name is in ``starting_nodes``, or else unchanged."""
    node = state_node.node
    if node is None or node.meta.name not in starting_nodes:
        return state_node
    lasting_taints = tuple(taint for taint in node.taints if not is_about_to_be_removed(taint, node))
    return StateNode(replace(node, taints=lasting_taints), state_node.claim)


def _with_volume_limits(cluster: ClusterState, state_node: StateNode, limits: VolumeLimits) -> StateNode:
    """Return a copy of the node whose resources include the number of volumes that it can still attach.

    If the node has not joined yet, that number is added to its NodeClaim.
    """
    node = state_node.node
    claim = state_node.claim
    if node is not None:
        instance_type = cluster.instance_type_of(claim) if claim is not None else None
        return StateNode(limits.add_to_node(node, instance_type), claim)
    if claim is not None:
        instance_types = cluster.snapshot.instance_types.get(claim.node_class, ())
        return StateNode(None, limits.add_to_claim(claim, instance_types))
    return state_node
