"""Says whether a node has failed to start because of its image (AMI), rather than because of EC2 or a user."""

from typing import Final

from agent.core.lifecycle.failed_launches import detect_failed_launch
from agent.core.lifecycle.nodeclaim_launch import stored_launch_request_of
from agent.core.lifecycle.pod_network import network_test
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.ec2 import Instance
from agent.model.kubernetes import NodeClaim

_STATE_REASONS_UNRELATED_TO_IMAGE: Final = (
    "Client.UserInitiated",
    "Server.Spot",
    "Server.CapacityReservation",
    "Server.InsufficientInstanceCapacity",
    "Server.ScheduledStop",
)
"""Prefixes of the state reasons that mean that a user ended the instance, or that EC2 needed its host.

Every other reason counts as a failure to boot, because EC2 also gives reasons that its reference does not list:
https://docs.aws.amazon.com/AWSEC2/latest/APIReference/API_StateReason.html
"""
_LAUNCH_ERRORS_UNRELATED_TO_IMAGE: Final = (
    # The image no longer exists and will be baked again, or the request has to be rebuilt.
    "InvalidAMIID",
    "InvalidLaunchTemplate",
    "Idempotent",
    # EC2 itself has a problem.
    "Internal",
    "ServiceUnavailable",
    "Unavailable",
    "RequestLimitExceeded",
)
"""Prefixes of the error codes of a launch that do not count against its image."""


def why_any_start_failed(cluster: ClusterState, claims: list[NodeClaim], image_id: str) -> str | None:
    """Return the first message of ``why_start_failed`` for a NodeClaim that is not initialized, or None."""
    for claim in claims:
        if not claim.is_true("Initialized") and (failure := why_start_failed(cluster, claim, image_id)):
            return failure
    return None


def why_start_failed(cluster: ClusterState, claim: NodeClaim, image_id: str) -> str | None:
    """Return how the NodeClaim failed to start from the image, or None if it did not or the image is not at fault."""
    # The error says something about ``request`` only if it is for the same attempt.
    launch_error = cluster.snapshot.in_process_state.launch_errors.get(claim.uid)
    request = stored_launch_request_of(claim)
    if launch_error is not None and request is not None and request.attempt == launch_error.attempt:
        is_unrelated = launch_error.capacity or launch_error.code.startswith(_LAUNCH_ERRORS_UNRELATED_TO_IMAGE)
        if not is_unrelated and any(override.image_id == image_id for override in request.overrides):
            return f"EC2 rejected the launch of image {image_id} ({launch_error.message})"

    instance = cluster.instance_of_claim(claim)
    if instance is None or instance.image_id != image_id or not _has_failed_to_boot(cluster, claim, instance):
        return None
    cause = "" if instance.state_reason.startswith(_STATE_REASONS_UNRELATED_TO_IMAGE) else instance.state_reason_suffix
    return f"instance {instance.id} did not become a working node from image {image_id}{cause}"


def _has_failed_to_boot(cluster: ClusterState, claim: NodeClaim, instance: Instance) -> bool:
    """Return whether a starting node's instance ended by itself, failed a status or network check, or timed out."""
    has_ended = instance.state not in {"pending", "running"}
    state_reason = instance.state_reason
    if has_ended and state_reason and not state_reason.startswith(_STATE_REASONS_UNRELATED_TO_IMAGE):
        return True
    if claim.interruption is not None:
        # A failed status check is recorded as an interruption too. It is how EC2 reports a kernel that does not boot.
        return names.FAILED_STATUS_CHECK in claim.meta.annotations
    failure = detect_failed_launch(cluster, claim)
    has_timed_out = failure is not None and failure.failed_to_start
    return has_timed_out or network_test.recorded_failure_of(claim) is not None
