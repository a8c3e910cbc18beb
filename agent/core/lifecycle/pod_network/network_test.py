"""Tests a new node's pod network before the node is uncordoned.

A node becomes Ready even if a security group drops the pod network's traffic, and every pod scheduled there would then
fail. So a *probe pod* runs there first. It becomes ready once it reaches the API server by its name in the cluster's
DNS. The probe pods belong to a DaemonSet that selects nodes by the label ``names.NETWORK_TEST_SINCE``, so this module
starts and ends a test by adding and removing that label.

A failing probe alone proves nothing, because DNS may be down, or a NetworkPolicy may forbid the connection. So a probe
also runs on a *reference node*, which is a worker that is in service. ``nodes_to_test`` chooses both nodes. The test
fails only if the probe fails on the new node and passes on the reference node. Without a reference node, or without a
result in time, the new node is uncordoned. A user who uncordons it ends the test too.

``starting_nodes.startup_cordon`` cordons a node that ``has_reference_node``. It then asks
``failure_of`` and ``result_due_at``, and uncordons the node only if both return None. ``label_writes`` keeps the
test's state on the Node:

* The label ``NETWORK_TEST_SINCE``: the node is being probed, as a new node or as a reference node, since that time.
* The annotation ``NETWORK_TEST_FAILED``: the failure is confirmed. The value is the reference node's name.
* The annotation ``NETWORK_TEST_PASSED``: the probe was passing when the label was removed.
"""

from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from agent.core.lifecycle.pod_network.nodes_to_test import needed_tests
from agent.core.lifecycle.pod_network.probes import has_test_label, is_network_up, is_passing, probe_on
from agent.core.lifecycle.uncordoning import MAX_STARTUP_CORDON
from agent.core.state.cluster import ClusterState
from agent.core.state.failing_pods import has_start_error
from agent.model import names
from agent.model.actions import RelabelNode, object_ref
from agent.model.kubernetes import Node, NodeClaim, Pod
from agent.model.messages.quoting import shell_quote
from agent.model.plan import Notice
from agent.model.reasons import Reason

FAILURE_CODE: Final = "NetworkTestFails"
"""The reason code for a node that fails the test."""
RESULT_TIMEOUT: Final = timedelta(minutes=1)
"""How long the probe may take to start on a new node, or to pass on a reference node.

It also limits how far in the future a test's label may be, and how long a drifted node may fail the test.
"""
_FAILURE_CONFIRMED_AFTER: Final = timedelta(minutes=1)
"""A failure that has lasted this long is stored on the node, and then counts whatever happens to the reference node.

A shorter one may only mean that DNS has died with the reference node, whose pods still count as ready for 50 seconds.
"""
WARNING_DELAY: Final = timedelta(minutes=2)
"""How long a failure must last before a warning. A healthy node may fail at first, as until kube-proxy runs."""
_LABEL_TIME_FORMAT: Final = "%Y%m%dT%H%M%SZ"
"""ISO 8601 without colons, which a label's value cannot contain."""


class NetworkTestFailure(NamedTuple):
    """A test that fails on a new node, and has passed on its reference node."""

    node: Node
    reference_node_name: str
    since: datetime
    """When the test began on the new node."""

    def __str__(self) -> str:
        """Return a part of a message in which "there" refers to the new node."""
        return (
            "a pod there cannot reach the cluster's DNS or the API server, although a pod on node "
            f"{self.reference_node_name} can"
        )


def has_reference_node(cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether the NodeClaim's node needs the test and has a reference node, so that it will be tested."""
    return claim.name in cluster.once(needed_tests).reference_nodes


def failure_of(cluster: ClusterState, claim: NodeClaim) -> NetworkTestFailure | None:
    """Return the failure if the NodeClaim's node fails the test; None if it passes, has no result or is not tested."""
    tests = cluster.once(needed_tests)
    node = cluster.node_of(claim)
    if node is None or claim.name not in tests.claims or is_passing(cluster, node):
        return None

    is_probe_running = _running_since(probe_on(cluster, node)) is not None
    reference = tests.reference_nodes.get(claim.name)
    if is_probe_running and reference is not None and is_passing(cluster, reference):
        return NetworkTestFailure(node, reference.name, _test_began_at(cluster, node))

    # A confirmed failure stands even if the reference node has since stopped passing, or is gone.
    earlier_reference_name = node.meta.annotations.get(names.NETWORK_TEST_FAILED)
    if earlier_reference_name:
        return NetworkTestFailure(node, earlier_reference_name, _test_began_at(cluster, node))
    return None


def failure_confirmed_at(cluster: ClusterState, failure: NetworkTestFailure) -> datetime | None:
    """Return when to store the failure in its node's annotation; None if it is stored already, or if no probe runs."""
    running_since = _running_since(probe_on(cluster, failure.node))
    if running_since is None or names.NETWORK_TEST_FAILED in failure.node.meta.annotations:
        return None
    return running_since + _FAILURE_CONFIRMED_AFTER


def _running_since(probe: Pod | None) -> datetime | None:
    return probe.running_since if probe is not None else None


def result_due_at(cluster: ClusterState, claim: NodeClaim, node: Node) -> datetime | None:
    """Return until when a node that has not failed the test waits for a result, or None if it does not wait."""
    now = cluster.snapshot.now
    reference = cluster.once(needed_tests).reference_nodes.get(claim.name)
    if reference is None or is_passing(cluster, node):
        return None
    probe = probe_on(cluster, node)
    reference_probe = probe_on(cluster, reference)
    if any(pod is not None and has_start_error(pod) for pod in (probe, reference_probe)):
        return None  # a probe that cannot start will give no result

    # Each thing that is still missing has a deadline, and the first deadline ends the wait.
    deadlines = []
    if node.ready != "True":
        # The node may need a pod that the cordon keeps away in order to become Ready.
        deadlines.append((claim.changed_at("Registered") or now) + MAX_STARTUP_CORDON)
    if _running_since(probe) is None:
        deadlines.append(_test_began_at(cluster, node) + RESULT_TIMEOUT)
    if reference_probe is None or not reference_probe.ready:
        deadlines.append(_not_passing_since(cluster, reference, reference_probe) + RESULT_TIMEOUT)
    deadline = min(deadlines, default=now)  # if nothing is missing, the node has failed, which ``failure_of`` reports
    return deadline if now < deadline else None


def _not_passing_since(cluster: ClusterState, reference: Node, probe: Pod | None) -> datetime:
    """Return since when to wait for a reference node: the start of its test, or a later change of its readiness.

    A reference node that has only just stopped passing gets time to recover. Otherwise a hiccup there would uncordon a
    broken new node.
    """
    # `ready_since` is the last transition of the Ready condition, whatever its status.
    probe_changed_at = probe.ready_since if probe is not None and probe.running_since is not None else None
    times = (_test_began_at(cluster, reference), probe_changed_at, reference.ready_since)
    return max(time for time in times if time is not None)


def label_writes(cluster: ClusterState) -> Iterator[RelabelNode]:
    """Yield the actions that start and end the test on nodes, and that store its results in their annotations."""
    now = cluster.snapshot.now
    tests = cluster.once(needed_tests)
    probed_new_nodes = []
    for claim in tests.claims.values():
        node = cluster.node_of(claim)
        if node is not None and _needs_probe(cluster, claim, node):
            probed_new_nodes.append((claim, node))
    for claim, _ in probed_new_nodes:
        failure = failure_of(cluster, claim)
        if failure is not None and (due_at := failure_confirmed_at(cluster, failure)) is not None and due_at <= now:
            yield _record_failure_action(failure)

    nodes_to_probe = {node.name for _, node in probed_new_nodes}
    # The probe on a reference node starts as soon as the new instance is launched, so that its result is there in time.
    nodes_to_probe.update(reference.name for reference in tests.reference_nodes.values())
    nodes_to_probe.update(_image_test_nodes(cluster))
    for node in cluster.snapshot.nodes:
        if node.name in nodes_to_probe and not has_test_label(node):
            yield _start_test_action(node, now)
        elif node.name not in nodes_to_probe and has_test_label(node):
            yield _end_test_action(cluster, node)


def _needs_probe(cluster: ClusterState, claim: NodeClaim, node: Node) -> bool:
    """Return whether a registered new node is failing, or has a reference node and its test has begun or can begin."""
    if not claim.is_true("Registered"):
        return False
    if failure_of(cluster, claim) is not None:
        return True
    # Before the network is up, a probe could get its address from a CNI plugin that is then replaced, and fail forever.
    return has_reference_node(cluster, claim) and (has_test_label(node) or is_network_up(cluster, node))


def _image_test_nodes(cluster: ClusterState) -> Iterator[names.NodeName]:
    """Yield the initialized nodes of ``image_tests``. They need no reference node, because only a pass counts there."""
    for claim in cluster.snapshot.claims:
        if claim.tested_image and not claim.is_being_removed and claim.node_name and claim.is_true("Initialized"):
            yield claim.node_name


def _start_test_action(node: Node, now: datetime) -> RelabelNode:
    return RelabelNode(
        reason=_status_reason("has started", node),
        claim=None,
        node=object_ref(node.meta),
        labels={names.NETWORK_TEST_SINCE: now.strftime(_LABEL_TIME_FORMAT)},
    )


def _record_failure_action(failure: NetworkTestFailure) -> RelabelNode:
    return RelabelNode(
        reason=_status_reason(f"has failed: {failure}", failure.node),
        claim=None,
        node=object_ref(failure.node.meta),
        added_annotations={names.NETWORK_TEST_FAILED: failure.reference_node_name},
    )


def _end_test_action(cluster: ClusterState, node: Node) -> RelabelNode:
    """Return the action that removes the test label and old results. A pass is recorded if the node has a NodeClaim."""
    has_passed = is_passing(cluster, node)
    should_record_pass = has_passed and cluster.claim_of(node.name) is not None
    return RelabelNode(
        reason=_status_reason("has passed" if has_passed else "is stopped, because it is no longer needed", node),
        claim=None,
        node=object_ref(node.meta),
        labels={names.NETWORK_TEST_SINCE: None},
        removed_annotations=(names.NETWORK_TEST_FAILED, names.NETWORK_TEST_PASSED),
        added_annotations={names.NETWORK_TEST_PASSED: "true"} if should_record_pass else {},
    )


def _status_reason(event: str, node: Node) -> Reason:
    return Reason("StatusChanged", f"the pod network test on node {node.name} {event}")


def notices(cluster: ClusterState) -> Iterator[Notice]:
    """Yield a warning for each node whose network is up, and which has been failing the test for ``WARNING_DELAY``."""
    for claim in cluster.once(needed_tests).claims.values():
        failure = failure_of(cluster, claim)
        if failure is None or cluster.snapshot.now < failure.since + WARNING_DELAY:
            continue
        node = failure.node
        if is_network_up(cluster, node):
            message = (
                f"node {node.name} gets no pods, because {failure}; {likely_causes(claim.node_class)}; "
                f"to use the node anyway: `kubectl uncordon {shell_quote(node.name)}`"
            )
            yield Notice("Node", node.name, Reason(FAILURE_CODE, message), uid=node.meta.uid)


def likely_causes(node_class: str) -> str:
    """Return advice for the user on why the test fails on the new nodes of an EC2NodeClass."""
    return (
        "most likely a security group drops the pod network's traffic; otherwise compare the subnets, images and "
        f"userData of the failing node and a working node; once you correct EC2NodeClass {node_class}, Joinery "
        "launches another node; to look for the cause: `joinery check`"
    )


def recorded_failure_of(claim: NodeClaim) -> Reason | None:
    """Return the test failure that the NodeClaim's Ready condition records, or None if it records none.

    This still works after the NodeClaim has been deleted for that failure, when ``failure_of`` no longer does.
    """
    ready = claim.condition("Ready")
    return Reason(FAILURE_CODE, ready.message) if ready is not None and ready.reason == FAILURE_CODE else None


def _test_began_at(cluster: ClusterState, node: Node) -> datetime:
    """Return when the test began on the node, or now if it has yet to begin."""
    now = cluster.snapshot.now
    label = node.meta.labels.get(names.NETWORK_TEST_SINCE)
    if label is None:
        return now
    with suppress(ValueError):
        began_at = datetime.strptime(label, _LABEL_TIME_FORMAT).replace(tzinfo=UTC)
        if began_at <= now + RESULT_TIMEOUT:
            return began_at
    # A label that is unreadable or far in the future must not keep the node cordoned, so go by an early time.
    return node.meta.created_at or now - RESULT_TIMEOUT
