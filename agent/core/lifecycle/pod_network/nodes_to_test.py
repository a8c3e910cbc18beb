"""Chooses the new nodes whose pod network is tested, and a reference node for each of them.

The test (``network_test``) runs a *probe pod* on the new node. A failing probe alone proves nothing, because DNS may be
down. So a probe also runs on a *reference node*, which is a worker that is in service.

The test takes up to six seconds, so a scale-up skips it if a node with the same setup has passed. A replacement never
skips it: the same image may have installed other packages at boot, and a firewall may allow only the old nodes' IPs.
"""

from collections.abc import Iterable
from typing import NamedTuple

from agent.core.lifecycle.pod_network.probes import has_passed, has_test_label, is_network_up
from agent.core.scheduling.node_fit import free_capacity_of
from agent.core.scheduling.pod_classification import pods_launched_for
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Node, NodeClaim, Pod


class _NetworkSetup(NamedTuple):
    """What determines an instance's network. Nodes with equal setups are expected to get the same test result."""

    node_class: str
    node_class_hash: str | None
    image_id: str
    subnet_id: str
    security_groups: frozenset[str]


class NeededTests(NamedTuple):
    """The NodeClaims that need the test, by name."""

    claims: dict[names.ClaimName, NodeClaim]
    reference_nodes: dict[names.ClaimName, Node]
    """The reference node of each of those NodeClaims for which one was found."""


def needed_tests(cluster: ClusterState) -> NeededTests:
    if cluster.snapshot.network_tests is None:
        return NeededTests({}, {})  # the DaemonSet is not installed
    claims = {claim.name: claim for claim in cluster.snapshot.claims if _needs_test(cluster, claim)}
    if not claims:
        return NeededTests({}, {})
    return NeededTests(claims, _choose_reference_nodes(cluster, claims.values()))


def _choose_reference_nodes(cluster: ClusterState, claims: Iterable[NodeClaim]) -> dict[names.ClaimName, Node]:
    """Return, for each NodeClaim, the node that it replaces, or else one of its pool, or else any worker."""
    workers = cluster.once(_workers)
    candidates = [node for node in workers if is_network_up(cluster, node) and free_capacity_of(cluster, node).pods > 0]
    candidates.sort(key=lambda node: _preference(cluster, node))
    # If no worker is up, one that is being probed stays the reference node, because it may be back in a moment.
    any_worker = candidates[0] if candidates else next(filter(has_test_label, workers), None)

    node_name_by_pod = {pod.key: node.name for node in candidates for pod in cluster.pods_by_node.get(node.name, ())}
    best_by_pool = _first_node_by_pool(cluster, candidates)
    reference_nodes: dict[names.ClaimName, Node] = {}
    for claim in claims:
        # If pods that the NodeClaim was launched for still run on a candidate, the new node replaces that one.
        replaced_names = {node_name_by_pod[key] for key in pods_launched_for(claim) if key in node_name_by_pod}
        if replaced_names:
            reference_nodes[claim.name] = next(node for node in candidates if node.name in replaced_names)
        elif (reference := best_by_pool.get(claim.pool or "", any_worker)) is not None:
            reference_nodes[claim.name] = reference
    return reference_nodes


def _preference(cluster: ClusterState, node: Node) -> tuple[bool, bool, bool, str]:
    """Return a sort key. A node that already runs the probe comes first, so that it stays and serves many nodes."""
    return not has_test_label(node), not has_passed(cluster, node), node.is_disrupted, node.name


def _first_node_by_pool(cluster: ClusterState, nodes: Iterable[Node]) -> dict[str, Node]:
    node_by_pool: dict[str, Node] = {}
    for node in nodes:
        claim = cluster.claim_of(node.name)
        if claim is not None and claim.pool is not None:
            node_by_pool.setdefault(claim.pool, node)
    return node_by_pool


def _workers(cluster: ClusterState) -> list[Node]:
    """Return the workers that are in service: Joinery's initialized nodes, and workers that it did not launch."""
    workers = []
    for node in cluster.snapshot.nodes:
        claim = cluster.claim_of(node.name)
        if claim is None:
            is_in_service = not node.is_control_plane
        else:
            # A test node, as of `joinery try`, may be broken, and is deleted within seconds. A node that EC2 is
            # reclaiming may run the cluster's DNS. Once that is evicted, the probe fails everywhere, and the
            # replacement would stay cordoned while DNS waits for it.
            is_in_service = claim.is_true("Initialized") and not claim.is_test_node and claim.interruption is None
        if is_in_service:
            workers.append(node)
    return workers


def _needs_test(cluster: ClusterState, claim: NodeClaim) -> bool:
    return _is_starting(cluster, claim) and not _may_skip_test(cluster, claim)


def _is_starting(cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether the NodeClaim's instance is booting, or Joinery has yet to uncordon its node."""
    if claim.provider_id is None or claim.meta.deleted_at is not None or claim.is_true("Initialized"):
        return False
    # `joinery try` tests its node itself. An adopted node (one whose NodeClaim was rebuilt) may have been in service
    # for long, and a node that is booked for a ProvisioningRequest replaces no other node.
    if (
        claim.is_test_node
        or names.ADOPTED_INSTANCE in claim.meta.annotations
        or names.BOOKED_FOR in claim.meta.annotations
    ):
        return False
    node = cluster.node_of(claim)
    has_startup_cordon = node is not None and node.unschedulable and names.STARTUP_CORDON in node.meta.annotations
    return has_startup_cordon or not claim.is_true("Registered")


def _may_skip_test(cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether the NodeClaim is a scale-up, and a node with the same setup has passed the test."""
    if has_test_label(cluster.node_of(claim)):
        return False  # a test that has begun runs to its end
    return _network_setup(cluster, claim) in cluster.once(_proven_setups) and _is_scale_up(cluster, claim)


def _is_scale_up(cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether the NodeClaim was launched for pods that were pending then, and for none that ran elsewhere."""
    claim_created_at = claim.meta.created_at or cluster.snapshot.now
    pods_by_key = cluster.once(_pods_by_key)
    pods = [pods_by_key[key] for key in pods_launched_for(claim) if key in pods_by_key]
    has_moved_pod = any(pod.started_at is not None and pod.started_at < claim_created_at for pod in pods)
    # A pod that is younger than the NodeClaim does not count: it replaces a StatefulSet's pod of the same name.
    has_original_pod = any(pod.meta.created_at is None or pod.meta.created_at <= claim_created_at for pod in pods)
    return has_original_pod and not has_moved_pod


def _pods_by_key(cluster: ClusterState) -> dict[names.PodKey, Pod]:
    return {pod.key: pod for pod in cluster.snapshot.pods}


def _network_setup(cluster: ClusterState, claim: NodeClaim) -> _NetworkSetup | None:
    """Return the setup of the NodeClaim's instance, or None if the instance is not known."""
    instance = cluster.instance_of_claim(claim)
    node_class = cluster.node_classes_by_name.get(claim.node_class)
    if instance is None:
        return None
    # The groups are known only once EC2 lists the instance. Until then, assume those of the class.
    class_groups = node_class.security_groups if node_class is not None else ()
    return _NetworkSetup(
        node_class=claim.node_class,
        node_class_hash=claim.meta.annotations.get(names.NODECLASS_HASH),
        image_id=instance.image_id,
        subnet_id=instance.subnet_id,
        security_groups=frozenset(instance.security_groups or class_groups),
    )


def _proven_setups(cluster: ClusterState) -> set[_NetworkSetup | None]:
    """Return the setups for which a node that is up has passed the test, and no node has a confirmed failure."""
    passed: set[_NetworkSetup | None] = set()
    failed: set[_NetworkSetup | None] = set()
    for claim in cluster.snapshot.claims:
        node = cluster.node_of(claim)
        if node is None or claim.is_test_node:
            continue
        if has_passed(cluster, node) and is_network_up(cluster, node):
            passed.add(_network_setup(cluster, claim))
        elif names.NETWORK_TEST_FAILED in node.meta.annotations:
            failed.add(_network_setup(cluster, claim))
    return passed - failed - {None}  # an unknown setup proves nothing
