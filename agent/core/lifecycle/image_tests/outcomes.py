"""Says how long the test of an image may take, and how it has ended.

A *test node* boots the image and takes no pods. The image is either one that Joinery has baked, or the *base image*
(the EC2NodeClass's own AMI), which is tested only to time it for comparison.
"""

from datetime import datetime, timedelta
from typing import Final, NamedTuple

from agent.core.lifecycle.failed_launches import initialized_since
from agent.core.lifecycle.image_tests.start_failures import why_start_failed
from agent.core.lifecycle.image_tests.start_times import requested_by_this_process_at, start_time
from agent.core.lifecycle.nodeclaim_initialization import initialization_blocker
from agent.core.lifecycle.pod_network import probes
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_times import parse_time_annotation
from agent.model import names
from agent.model.baking.records import BASE_IMAGE, BakeRecord, NodeStartTime
from agent.model.ec2 import Image
from agent.model.kubernetes import NodeClaim
from agent.model.reasons import format_duration
from agent.model.vcpu_quotas import QUOTA_ERRORS

_EXTRA_TEST_TIME: Final = timedelta(minutes=5)
"""How much longer than a node from the base image a test node may take."""
TEST_NODE_EXPIRY_MARGIN: Final = timedelta(minutes=5)
"""A test node's NodeClaim expires this long after the test's deadline, in case nothing else deletes it.

Only the expiry is stored, so ``deadline_of`` subtracts what the creator of the NodeClaim has added.
"""
_DAEMON_RESTARTED: Final = "the Joinery daemon was interrupted while the image's test node was starting"


class Passed(NamedTuple):
    """The node is ready, and has passed the network test."""

    start: NodeStartTime


class ImageFailed(NamedTuple):
    """The baked image is at fault."""

    why: str


class Inconclusive(NamedTuple):
    """The test says nothing about the baked image."""

    why: str


def time_limit(cluster: ClusterState, record: BakeRecord) -> timedelta:
    """Return how long the next test node may take to pass."""
    expected_seconds = record.median_start_seconds(BASE_IMAGE)
    if expected_seconds is None:
        expected_seconds = cluster.snapshot.settings.registration_timeout_seconds
    return timedelta(seconds=expected_seconds) + _EXTRA_TEST_TIME


def deadline_of(claim: NodeClaim) -> datetime | None:
    """Return the deadline of a test node's test, or None if the NodeClaim's expiry annotation is unreadable."""
    expires_at = parse_time_annotation(claim.meta, names.TEST_NODE)
    return expires_at - TEST_NODE_EXPIRY_MARGIN if expires_at is not None else None


def outcome_of(
    cluster: ClusterState, claim: NodeClaim, base_image: Image
) -> Passed | ImageFailed | Inconclusive | None:
    """Return how the test of this test node has ended, or None while it is running."""
    is_base_image = claim.tested_image == base_image.id
    requested_at = requested_by_this_process_at(cluster, claim)
    if passed_at := _passed_at(cluster, claim):
        if requested_at is None:
            return Inconclusive(_DAEMON_RESTARTED)
        return Passed(start_time(BASE_IMAGE if is_base_image else claim.tested_image, requested_at, passed_at))
    if failure := _why_test_failed(cluster, claim):
        if requested_at is None:
            return Inconclusive(_DAEMON_RESTARTED)
        return Inconclusive(failure) if is_base_image else ImageFailed(failure)
    # This comes last, because a node that has failed is usually being removed too.
    cause = _why_test_was_aborted(cluster, claim)
    return Inconclusive(cause) if cause else None


def _passed_at(cluster: ClusterState, claim: NodeClaim) -> datetime | None:
    """Return when the test node was both initialized and past the network test, or None if it is not yet."""
    node = cluster.node_of(claim)
    initialized_at = initialized_since(claim)
    probe_pod = probes.probe_on(cluster, node) if node is not None else None
    if initialized_at is None or probe_pod is None or not probe_pod.ready:
        return None
    # The pod's timestamp comes from the instance's clock, which may be wrong, so it is kept within plausible bounds.
    now = cluster.snapshot.now
    return max(initialized_at, min(probe_pod.ready_since or now, now))


def _why_test_failed(cluster: ClusterState, claim: NodeClaim) -> str | None:
    """Return why a test node that has not passed never will, or None if it still may, or was only aborted."""
    deadline = deadline_of(claim)
    if failure := why_start_failed(cluster, claim, claim.tested_image):
        return failure
    if claim.provider_id is None or deadline is None:
        return None
    ran_until = claim.meta.deleted_at or cluster.snapshot.now
    return None if ran_until < deadline else _timeout_message(cluster, claim, deadline)


def _timeout_message(cluster: ClusterState, claim: NodeClaim, deadline: datetime) -> str:
    """Return a message that names the first step that the test node did not complete by its deadline."""
    name = f"the test node from {claim.tested_image}"
    allowed_time = deadline - (claim.meta.created_at or deadline)
    within = f"within {format_duration(allowed_time.total_seconds())}"
    node = cluster.node_of(claim)
    if node is None:
        return f"{name} did not join {within}"
    if blocker := initialization_blocker(cluster, claim, node):
        return f"{name} was not ready {within}: it {blocker}"
    probe_pod = probes.probe_on(cluster, node)
    if probe_pod is None or probe_pod.running_since is None:
        return f"no pod of DaemonSet {names.NETWORK_TEST} started on {name} {within}, so its network is untested"
    return f"a pod on {name} could not reach the cluster's DNS or the API server"


def _why_test_was_aborted(cluster: ClusterState, claim: NodeClaim) -> str | None:
    """Return why the test has ended for a reason other than its image, or None if it is still running."""
    launch_error = cluster.snapshot.in_process_state.launch_errors.get(claim.uid) if claim.provider_id is None else None
    if launch_error is not None:
        # After an ordinary lack of capacity, the NodeClaim's next attempt tries other offerings.
        will_retry = launch_error.capacity and launch_error.code not in QUOTA_ERRORS and not claim.is_being_removed
        if not will_retry:
            return f"EC2 launched no test node ({launch_error.message})"
    if claim.interruption is not None:
        return "EC2 reclaimed its test node"
    return "its test node was removed early" if claim.is_being_removed else None
