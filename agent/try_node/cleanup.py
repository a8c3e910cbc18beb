"""Removes what a test launch of `joinery try`, called a trial, has created.

The instance costs money, so it must not be left running, whatever has failed. The cleanup deletes the NodeClaim and
waits for the daemon to terminate the instance. If no daemon does, it terminates the instance itself, or tells the user
how to.
"""

import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import msgspec

from agent import wire
from agent.aws.ec2 import Ec2
from agent.aws.errors import AwsError
from agent.core.lifecycle.nodeclaim_launch import EC2_VISIBILITY_DELAY
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.clock import utc_now
from agent.kube.errors import KubeError, NotFound
from agent.model import names
from agent.model.commands import terminate_instances
from agent.model.ec2 import Instance
from agent.model.kubernetes import NodeClaim
from agent.report.problems import missing_leader
from agent.try_node.polling import POLL_SECONDS, TrialPoller
from agent.try_node.step_failures import StepFailure

CLEANUP_TIMEOUT_SECONDS: Final = 60.0
"""How long the daemon gets to terminate the instance, before this command does so itself."""
_MIN_BILLED_SECONDS: Final = 60
"""EC2 bills each instance for at least a minute."""


class CleanupResult(msgspec.Struct, frozen=True):
    """The result of cleaning up after a trial: whether the instance was terminated, and its billed time."""

    message: str
    """The message for the user."""
    failure: StepFailure | None = None
    """Set if an instance may still be running."""
    billed_seconds: float = 0.0


class TrialCleanup:
    """The cleanup of one trial whose NodeClaim may exist. It starts from what ``poller`` has seen."""

    def __init__(self, api: KubeApi, ec2: Ec2, claim_name: str, namespace: str, poller: TrialPoller) -> None:
        self._api = api
        self._ec2 = ec2
        self._claim_name = claim_name
        self._namespace = namespace
        self._poller = poller
        self._observed = poller.observed
        self._launched_at = poller.launched_at
        self._verified_instance_id = poller.verified_instance_id
        """The only instance that is safe to advise terminating: EC2 has shown it with the NodeClaim's tag."""

    def run(self) -> CleanupResult:
        """Delete the trial's pods and the NodeClaim, and wait until the instance is terminated.

        Normally the daemon terminates the instance. This method does so itself if no daemon is leading, or after
        ``CLEANUP_TIMEOUT_SECONDS``. The result has a ``failure`` if the instance may still be running.
        """
        started_at = time.monotonic()
        while True:
            has_leader = self._delete_pods_and_claim()
            # ``has_leader`` also proves that the API server responds. If it has never shown the NodeClaim, the request
            # to create it has failed after all.
            if has_leader and self._observed.claim is None:
                return CleanupResult("no instance was launched")

            waited_seconds = time.monotonic() - started_at
            try:
                if (result := self._try_to_finish(waited_seconds, has_leader=has_leader)) is not None:
                    return result
            except AwsError as error:
                # Without EC2, only the NodeClaim's disappearance shows that no instance is left.
                if self._is_claim_finalized():
                    return self._nothing_left()
                if waited_seconds > CLEANUP_TIMEOUT_SECONDS:
                    return self._still_running(str(error))
            time.sleep(POLL_SECONDS)

    def _delete_pods_and_claim(self) -> bool:
        """Delete the trial's pods and the NodeClaim if they still exist.

        Returns True if a daemon is leading, and so will terminate the instance. Returns False if none is, or if an API
        request fails.
        """
        try:
            for name in self._poller.pod_names():
                with suppress(NotFound):
                    self._api.delete(api_paths.pods(self._namespace, name), grace_seconds=0)
            if self._poller.read_claim() and not self._observed.claim_gone:
                with suppress(NotFound):
                    self._api.delete(api_paths.node_claims(self._claim_name))
                # No launch begins after the deletion, so this read shows for certain whether one has begun.
                self._poller.read_claim()
            return not missing_leader.read_no_leader_message(self._api, self._namespace, utc_now())
        except KubeError:
            return False

    def _is_claim_finalized(self) -> bool:
        """Return whether the NodeClaim no longer exists; False if it cannot be read.

        The daemon removes the NodeClaim's finalizer only after the instance is gone.
        """
        try:
            return not self._poller.read_claim()
        except KubeError:
            return False

    def _try_to_finish(self, waited_seconds: float, *, has_leader: bool) -> CleanupResult | None:
        """Check once whether the instance is gone. Return the result of the cleanup, or None to keep waiting.

        Raises ``AwsError`` if EC2 fails.
        """
        claim = self._observed.claim
        is_overdue = waited_seconds > CLEANUP_TIMEOUT_SECONDS
        if claim is None:
            return self._still_running("the API server does not respond") if is_overdue else None

        instances = self._ec2.instances_of_claim(claim.uid)
        if instances:
            self._launched_at = instances[0].launched_at
        claim_note = "" if has_leader else "; the NodeClaim remains until a daemon removes it"

        if running := [instance for instance in instances if instance.alive]:
            self._verified_instance_id = running[0].id
            if has_leader and not is_overdue:
                return None
            return self._terminate_without_daemon(running, claim_note)
        if instances:
            return self._terminated(claim_note, instances[0].id)
        return self._finish_without_instance(claim, waited_seconds, claim_note)

    def _terminate_without_daemon(self, running: Sequence[Instance], claim_note: str) -> CleanupResult:
        """Terminate the instances, unless another workload's pod runs on the node."""
        if pod := self._find_other_workloads_pod():
            return self._still_running(
                f"pod {pod} tolerates the test node's taint and runs on that node, so this command leaves it to the "
                "daemon to drain and terminate the node"
            )
        for instance in running:
            self._ec2.terminate(instance.id)
        return self._terminated(f", by this command{claim_note}", running[0].id)

    def _finish_without_instance(
        self, claim: NodeClaim, waited_seconds: float, claim_note: str
    ) -> CleanupResult | None:
        """Return the result if EC2 shows no instance of the NodeClaim, or None while a new one may yet appear."""
        # The daemon annotates the NodeClaim before it calls EC2, so a deleted NodeClaim without that annotation will
        # never have an instance.
        may_have_launched = names.LAUNCH_INTENT in claim.meta.annotations or not self._observed.claim_gone
        if self._is_claim_finalized() or not may_have_launched:
            return self._nothing_left(claim_note)
        if waited_seconds <= EC2_VISIBILITY_DELAY.total_seconds():
            return None
        if self._observed.instance_id:
            return self._still_running("it is not visible to these AWS credentials")
        return CleanupResult(f"EC2 shows no instance of NodeClaim {claim.name}{claim_note}")

    def _find_other_workloads_pod(self) -> str:
        """Return ``namespace/name`` of a pod on the test node that would have to be rescheduled.

        Returns "" if there is none, or if the pods cannot be listed.
        """
        claim = self._observed.claim
        if claim is None or not claim.node_name:
            return ""
        with suppress(KubeError):
            for page in self._api.pages(api_paths.pods(), {"fieldSelector": f"spec.nodeName={claim.node_name}"}):
                for pod in wire.pods(page):
                    if is_reschedulable(pod):
                        return pod.key
        return ""

    def _nothing_left(self, claim_note: str = "") -> CleanupResult:
        """Return the cleanup result for a NodeClaim that is known to have no instance now."""
        if self._observed.instance_id:
            return self._terminated()
        return CleanupResult(f"no instance was launched{claim_note}")

    def _terminated(self, message_suffix: str = "", instance_id: str = "") -> CleanupResult:
        """Return the cleanup result for a terminated instance, by default the one that the NodeClaim names."""
        launched_at = self._launched_at
        if launched_at is None and self._observed.claim is not None:
            launched_at = self._observed.claim.changed_at("Launched")
        seconds = (utc_now() - launched_at).total_seconds() if launched_at is not None else 0.0
        message = f"instance {instance_id or self._observed.instance_id} is terminated{message_suffix}"
        return CleanupResult(message, billed_seconds=max(seconds, _MIN_BILLED_SECONDS))

    def _still_running(self, cause: str) -> CleanupResult:
        """Return the cleanup result for an instance that may still be running, with advice on terminating it."""
        if instance_id := self._verified_instance_id:
            subject = f"instance {instance_id}"
            method = f"yourself: {terminate_instances(self._ec2.region, instance_id)}"
        else:
            subject = f"an instance named {self._claim_name}"
            method = "in the EC2 console"
        advice = (
            "make sure that the instance is terminated. If the Joinery daemon is running, it keeps trying to "
            "terminate the instance; to see whether the instance is still listed: `joinery nodes`; or terminate it "
            f"{method}"
        )
        message = f"{subject} may still be running: {cause}"
        return CleanupResult(message, StepFailure(message, advice))
