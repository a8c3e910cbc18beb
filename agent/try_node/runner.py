"""Runs one test launch of `joinery try`, called a trial, from creating the NodeClaim to terminating the instance.

The trial should exercise the same path as a real launch. So this module only creates a NodeClaim, and leaves the launch
to the daemon. It polls the cluster and EC2 into an ``ObservedState``, from which ``step_verdicts`` tells which of the
``STEPS`` are done. Once the node is initialized, it creates the test pods.

The instance costs money, so it must not be left running, whatever has failed. The cleanup deletes the NodeClaim and
waits for the daemon to terminate the instance. If no daemon does, it terminates the instance itself, or tells the user
how to.
"""

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import datetime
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
from agent.kube.errors import AlreadyExists, Denied, Invalid, KubeError, NotFound, Retryable
from agent.kube.raw_objects import Manifest, list_items, read_object
from agent.model import names
from agent.model.actions import NodeClaimDraft
from agent.model.commands import terminate_instances
from agent.model.ec2 import Instance
from agent.report.problems import missing_leader
from agent.try_node import step_verdicts
from agent.try_node.peer_and_image_choice import ProbeTargets
from agent.try_node.probe_pods import peer_manifest, pod_manifest, pull_manifest
from agent.try_node.step_verdicts import STEPS, ObservedState, StepFailure

POLL_SECONDS: Final = 0.5
"""The interval between polls of the cluster."""
EC2_POLL_SECONDS: Final = 2.0
"""The shortest interval between polls of EC2 while the steps run."""
RETRY_SECONDS: Final = 15.0
"""How long an error in the launch or the registration is tolerated, because the daemon retries throttled requests."""
TAKEOVER_SECONDS: Final = 10.0
"""How long the trial goes on without a leading daemon. A failover or a restart by systemd takes less than this."""
CLEANUP_TIMEOUT_SECONDS: Final = 60.0
"""How long the daemon gets to terminate the instance, before this command does so itself."""
_MIN_BILLED_SECONDS: Final = 60
"""EC2 bills each instance for at least a minute."""


class StepOutcome(msgspec.Struct, frozen=True):
    """The result of one step of a trial. Its fields are JSON keys in the bug report."""

    step: str
    seconds: float | None
    """How long the step took. None if it ended together with the previous step, whose time then covers both."""
    sentence: str
    """The message for the user."""
    failure: StepFailure | None = None
    """None if the step has succeeded."""


class CleanupResult(msgspec.Struct, frozen=True):
    """The result of cleaning up after a trial: whether the instance was terminated, and its billed time."""

    message: str
    """The message for the user."""
    failure: StepFailure | None = None
    """Set if an instance may still be running."""
    billed_seconds: float = 0.0


class NodeTrial:
    """One test launch of `joinery try`. Call ``run``, and afterwards always ``clean_up`` to terminate the instance."""

    def __init__(
        self,
        api: KubeApi,
        ec2: Ec2,
        draft: NodeClaimDraft,
        namespace: str,
        image: str,
        choose_targets: Callable[[str], ProbeTargets] = lambda _node: ProbeTargets(),
    ) -> None:
        """Prepare a test launch of the NodeClaim ``draft``. Nothing is created yet.

        ``namespace`` is the daemon's namespace. The test pod runs there, with the container image ``image``.
        ``choose_targets`` takes the new node's name, and returns the DaemonSets, peer node and image to test it with.
        """
        self._api = api
        self._ec2 = ec2
        self._draft = draft
        self._namespace = namespace
        self._image = image
        self._choose_targets = choose_targets
        self._ec2_polled_at = 0.0
        self._leader_seen_at = time.monotonic()
        """When a poll last succeeded and found a leading daemon. Like ``_ec2_polled_at``, it is a monotonic time."""
        self._launched_at: datetime | None = None
        self._verified_instance_id = ""
        """The instance that EC2 has shown with the NodeClaim's tag. Only this one is safe to advise terminating,
        because the NodeClaim's providerID could name any instance."""
        self._claim_may_exist = False
        """Whether the API server may have stored the NodeClaim."""
        self.observed = ObservedState()
        """The last observed state."""

    def run(self, timeouts: Mapping[str, float], interrupted: Callable[[], bool]) -> Iterator[StepOutcome]:
        """Create the NodeClaim, and yield the outcome of each step as that step ends.

        Stops after the last step, after a failed step, or when interrupted.

        Args:
            timeouts: For each step, how many seconds it may take.
            interrupted: Called before each poll. If it returns True, the run stops.
        """
        step_started_at = time.monotonic()
        if (failure := self._create_claim()) is not None:
            yield StepOutcome(STEPS[0], time.monotonic() - step_started_at, failure.cause, failure)
            return

        done_count = 0
        error_since: float | None = None  # when the daemon began to report an error; None while it reports none
        while done_count < len(STEPS) and not interrupted():
            poll_failure = self._poll()
            now = time.monotonic()
            # One poll may complete several steps, and the first gets all the time. A reported step is never undone.
            for step in STEPS[done_count : step_verdicts.count_done_steps(self.observed)]:
                seconds = now - step_started_at if now > step_started_at else None
                yield StepOutcome(step, seconds, step_verdicts.success_message(step, self.observed))
                step_started_at = now
                done_count += 1
            if done_count == len(STEPS):
                return

            step = STEPS[done_count]
            if not self._daemon_reports_error(is_launched=done_count > 0):
                error_since = None
            elif not error_since:
                error_since = now
            error_persists = error_since is not None and now - error_since > RETRY_SECONDS
            poll_failure_persists = poll_failure is not None and now - self._leader_seen_at > TAKEOVER_SECONDS
            elapsed = now - step_started_at
            is_hopeless = error_persists or poll_failure_persists or step_verdicts.has_failed_permanently(self.observed)
            if is_hopeless or elapsed > timeouts[step]:
                if poll_failure is None and self._poll_one_last_time() > done_count:
                    continue  # the step has succeeded after all
                failure = poll_failure or step_verdicts.explain_failure(step, self.observed)
                yield StepOutcome(step, elapsed, failure.cause, failure)
                return
            time.sleep(POLL_SECONDS)

    def clean_up(self) -> CleanupResult:
        """Delete the trial's pods and the NodeClaim, and wait until the instance is terminated.

        Normally the daemon terminates the instance. This method does so itself if no daemon is leading, or after
        ``CLEANUP_TIMEOUT_SECONDS``. The result has a ``failure`` if the instance may still be running.
        """
        if not self._claim_may_exist:
            return CleanupResult("no instance was launched")
        started_at = time.monotonic()
        while True:
            has_leader = self._delete_pods_and_claim()
            # ``has_leader`` also proves that the API server responds. If it has never shown the NodeClaim, the request
            # to create it has failed after all.
            if has_leader and self.observed.claim is None:
                return CleanupResult("no instance was launched")

            waited_seconds = time.monotonic() - started_at
            try:
                if (result := self._try_to_finish(waited_seconds, has_leader=has_leader)) is not None:
                    return result
            except AwsError as error:
                # Without EC2, only the NodeClaim's disappearance shows that no instance is left.
                if self._is_claim_finalized():
                    return (
                        self._terminated() if self.observed.instance_id else CleanupResult("no instance was launched")
                    )
                if waited_seconds > CLEANUP_TIMEOUT_SECONDS:
                    return self._still_running(str(error))
            time.sleep(POLL_SECONDS)

    def _create_claim(self) -> StepFailure | None:
        """Create the NodeClaim. Returns the failure, or None if it worked."""
        self._claim_may_exist = True
        try:
            response = self._api.create(api_paths.node_claims(), wire.claim_manifest(self._draft))
            self.observed.claim = wire.node_claim(response)
        except KubeError as error:
            # If only the response was lost, the NodeClaim exists, and has to be cleaned up.
            self._claim_may_exist = isinstance(error, Retryable) and error.maybe_done
            return StepFailure(f"the NodeClaim cannot be created: {error}", "use an administrator's kubeconfig")
        return None

    def _daemon_reports_error(self, *, is_launched: bool) -> bool:
        """Return whether the NodeClaim has a Warning Event about the launch, or after that, about the registration."""
        if is_launched:
            return bool(step_verdicts.find_registration_error(self.observed))
        return bool(self.observed.latest_warning("NodeClaim"))

    def _poll(self) -> StepFailure | None:
        """Read the current state from the cluster and EC2 into ``observed``, and create the test pods that are due.

        Normally returns None. Returns a failure if the cluster cannot be read or no daemon is leading.
        """
        try:
            self._read_claim()
            self._read_events()
            self._read_node_and_pods()
            no_leader_message = missing_leader.read_no_leader_message(self._api, self._namespace, utc_now())
        except KubeError as error:
            return StepFailure(f"the cluster cannot be read: {error}", "check the API server, then try again")
        if time.monotonic() - self._ec2_polled_at >= EC2_POLL_SECONDS:
            self._read_ec2()
        if no_leader_message:
            return StepFailure(
                no_leader_message, f"to see why: `journalctl -u joinery`; {missing_leader.START_DAEMON_ADVICE}"
            )
        self._leader_seen_at = time.monotonic()
        return None

    def _poll_one_last_time(self) -> int:
        """Wait a moment for late Events and console output, poll again, and return the number of done steps."""
        time.sleep(POLL_SECONDS * 2)
        self._ec2_polled_at = 0.0  # forces a poll of EC2
        self._poll()
        return step_verdicts.count_done_steps(self.observed)

    def _read_claim(self) -> bool:
        """Read the NodeClaim into ``observed``, and return whether it still exists.

        One that is being deleted still exists, although ``observed.claim_gone`` is already set for it.
        """
        try:
            self.observed.claim = wire.node_claim(self._api.get(api_paths.node_claims(self._draft.name)))
        except NotFound:
            self.observed.claim_gone = True
            return False
        self.observed.claim_gone = self.observed.claim.meta.deleted_at is not None
        return True

    def _read_events(self) -> None:
        """Read the Events of the NodeClaim and of the trial's pods into ``observed``."""
        # A NodeClaim has no namespace, so its Events are in "default". The test pod has the NodeClaim's name.
        subjects: set[tuple[str, str]] = {("default", self._draft.name), (self._namespace, self._draft.name)}
        subjects.update((self._namespace, pod_name) for pod_name in self._pod_names())
        events: list[Manifest] = []
        for namespace, name in subjects:
            query = {"fieldSelector": f"involvedObject.name={name}"}
            events += list_items(self._api, api_paths.core_events(namespace), query)
        self.observed.events = sorted(events, key=lambda event: event.get("lastTimestamp") or "")

    def _read_node_and_pods(self) -> None:
        """Read the node and its pods into ``observed``, and create each of the trial's pods when its step begins."""
        observed = self.observed
        claim = observed.claim
        if claim is None or not claim.node_name:
            return
        observed.node = read_object(self._api, api_paths.nodes(claim.node_name)) or observed.node
        if not claim.is_true("Initialized"):
            return

        if observed.targets is None:
            observed.targets = self._choose_targets(claim.node_name)
        targets = observed.targets
        observed.pod = self._create_or_read_pod(observed.pod, pod_manifest(claim, self._image))
        observed.pods_by_owner = self._read_pods_by_owner(claim.node_name)

        if targets.peer and step_verdicts.has_reached(observed, "peer"):
            test_pod_ip = observed.pod["status"].get("podIP", "")
            manifest = peer_manifest(claim, self._image, targets.peer, test_pod_ip)
            observed.peer_pod = self._create_or_read_pod(observed.peer_pod, manifest)
        if targets.image and step_verdicts.has_reached(observed, "pull"):
            observed.pull_pod = self._create_or_read_pod(observed.pull_pod, pull_manifest(claim, targets.image))

    def _read_pods_by_owner(self, node_name: str) -> dict[str, Manifest]:
        """Return the node's pods by the UID of their owner, such as a DaemonSet."""
        pods_by_owner = {}
        for pod in list_items(self._api, api_paths.pods(), {"fieldSelector": f"spec.nodeName={node_name}"}):
            for owner in pod["metadata"].get("ownerReferences") or ():
                pods_by_owner[owner["uid"]] = pod
        return pods_by_owner

    def _create_or_read_pod(self, last_state: Manifest, manifest: Manifest) -> Manifest:
        """Return the current state of one of the trial's pods, or ``last_state`` if the pod does not exist.

        If ``last_state`` is empty, the pod is created first. A rejection or a deletion is recorded in ``observed``.
        """
        if not last_state and not self.observed.claim_gone:
            try:
                with suppress(AlreadyExists):  # an earlier request succeeded, but its response was lost
                    self._api.create(api_paths.pods(self._namespace), manifest)
            except (Denied, Invalid) as error:
                self.observed.pod_error = str(error)
        current = read_object(self._api, api_paths.pods(self._namespace, manifest["metadata"]["name"]))
        if last_state and (not current or "deletionTimestamp" in current["metadata"]):
            self.observed.pod_gone = True
        return current or last_state

    def _pod_names(self) -> list[str]:
        """Return the names of the pods that the trial has created."""
        return [
            pod["metadata"]["name"]
            for pod in (self.observed.pod, self.observed.peer_pod, self.observed.pull_pod)
            if pod
        ]

    def _read_ec2(self) -> None:
        """Read the instance's state and console output into ``observed``.

        An AWS error is not raised, but stored in ``observed.console_error``.
        """
        observed = self.observed
        if not observed.instance_id:
            return
        self._ec2_polled_at = time.monotonic()
        try:
            instance = self._ec2.get_instance(observed.instance_id)
            if instance is not None:
                self._record_instance(instance)
            observed.console = self._ec2.console_output(observed.instance_id) or observed.console
            observed.console_error = ""
        except AwsError as error:
            observed.console_error = str(error)

    def _record_instance(self, instance: Instance) -> None:
        """Store EC2's description of the instance that the NodeClaim names."""
        observed = self.observed
        if observed.claim is not None and instance.claim_uid == observed.claim.uid:
            self._verified_instance_id = instance.id
        self._launched_at = instance.launched_at
        observed.instance_pending = instance.state == "pending"

        if instance.state in {"pending", "running"}:
            return
        # The daemon terminates the instance of a deleted NodeClaim. That is the result of a failure, not its cause.
        was_terminated_by_daemon = observed.claim_gone and "UserInitiated" in instance.state_reason
        if not was_terminated_by_daemon:
            observed.instance_end = f"is {instance.state} ({instance.state_reason or 'EC2 gives no reason'})"

    def _delete_pods_and_claim(self) -> bool:
        """Delete the trial's pods and the NodeClaim if they still exist.

        Returns True if a daemon is leading, and so will terminate the instance. Returns False if none is, or if an API
        request fails.
        """
        try:
            for name in self._pod_names():
                with suppress(NotFound):
                    self._api.delete(api_paths.pods(self._namespace, name), grace_seconds=0)
            if self._read_claim() and not self.observed.claim_gone:
                with suppress(NotFound):
                    self._api.delete(api_paths.node_claims(self._draft.name))
                # No launch begins after the deletion, so this read shows for certain whether one has begun.
                self._read_claim()
            return not missing_leader.read_no_leader_message(self._api, self._namespace, utc_now())
        except KubeError:
            return False

    def _is_claim_finalized(self) -> bool:
        """Return whether the NodeClaim no longer exists; False if it cannot be read.

        The daemon removes the NodeClaim's finalizer only after the instance is gone.
        """
        try:
            return not self._read_claim()
        except KubeError:
            return False

    def _try_to_finish(self, waited_seconds: float, *, has_leader: bool) -> CleanupResult | None:
        """Check once whether the instance is gone. Return the result of the cleanup, or None to keep waiting.

        If no daemon is leading, or the wait has been too long, this terminates the instance itself. It never does so
        while another workload's pod runs on the node. Raises ``AwsError`` if EC2 fails.
        """
        claim = self.observed.claim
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
            if pod := self._find_other_workloads_pod():
                return self._still_running(
                    f"pod {pod} tolerates the test node's taint and runs there; the daemon drains the node first"
                )
            for instance in running:
                self._ec2.terminate(instance.id)
            return self._terminated(f", by this command{claim_note}", running[0].id)
        if instances:
            return self._terminated(claim_note, instances[0].id)

        # EC2 shows no instance, but a new one may not be visible yet. The daemon annotates the NodeClaim before it
        # calls EC2, so a deleted NodeClaim without that annotation will never have an instance.
        may_have_launched = names.LAUNCH_INTENT in claim.meta.annotations or not self.observed.claim_gone
        if self._is_claim_finalized() or not may_have_launched:
            return (
                self._terminated()
                if self.observed.instance_id
                else CleanupResult(f"no instance was launched{claim_note}")
            )
        if waited_seconds <= EC2_VISIBILITY_DELAY.total_seconds():
            return None
        if self.observed.instance_id:
            return self._still_running("it is not visible to these AWS credentials")
        return CleanupResult(f"EC2 shows no instance of NodeClaim {claim.name}{claim_note}")

    def _find_other_workloads_pod(self) -> str:
        """Return ``namespace/name`` of a pod on the test node that would have to be rescheduled.

        Returns "" if there is none, or if the pods cannot be listed.
        """
        claim = self.observed.claim
        if claim is None or not claim.node_name:
            return ""
        with suppress(KubeError):
            for page in self._api.pages(api_paths.pods(), {"fieldSelector": f"spec.nodeName={claim.node_name}"}):
                for pod in wire.pods(page):
                    if is_reschedulable(pod):
                        return pod.key
        return ""

    def _terminated(self, message_suffix: str = "", instance_id: str = "") -> CleanupResult:
        """Return the cleanup result for a terminated instance, by default the one that the NodeClaim names."""
        launched_at = self._launched_at
        if launched_at is None and self.observed.claim is not None:
            launched_at = self.observed.claim.changed_at("Launched")
        seconds = (utc_now() - launched_at).total_seconds() if launched_at is not None else 0.0
        message = f"instance {instance_id or self.observed.instance_id} is terminated{message_suffix}"
        return CleanupResult(message, billed_seconds=max(seconds, _MIN_BILLED_SECONDS))

    def _still_running(self, cause: str) -> CleanupResult:
        """Return the cleanup result for an instance that may still be running, with advice on terminating it."""
        if instance_id := self._verified_instance_id:
            subject = f"instance {instance_id}"
            method = f"yourself: {terminate_instances(self._ec2.region, instance_id)}"
        else:
            subject = f"an instance named {self._draft.name}"
            method = "in the EC2 console"
        advice = (
            "make sure that the instance is terminated. A running daemon keeps trying to terminate it, and lists it "
            f"here: `joinery nodes`; or terminate it {method}"
        )
        message = f"{subject} may still be running: {cause}"
        return CleanupResult(message, StepFailure(message, advice))
