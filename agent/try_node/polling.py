"""Reads the state of a test launch of `joinery try`, called a trial, from the cluster and EC2.

``TrialPoller`` fills an ``ObservedState``, from which ``step_verdicts`` tells which steps are done. Once the node is
initialized, it also creates each test pod when its step begins.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from typing import Final

from agent import wire
from agent.aws.ec2 import Ec2
from agent.aws.errors import AwsError
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.clock import utc_now
from agent.kube.errors import AlreadyExists, Denied, Invalid, KubeError, NotFound
from agent.kube.raw_objects import Manifest, list_items, read_object
from agent.model.actions import NodeClaimDraft
from agent.model.ec2 import Instance
from agent.report.problems import missing_leader
from agent.try_node import step_verdicts
from agent.try_node.peer_and_image_choice import ProbeTargets
from agent.try_node.probe_pods import peer_manifest, pod_manifest, pull_manifest
from agent.try_node.step_failures import StepFailure
from agent.try_node.step_verdicts import ObservedState

POLL_SECONDS: Final = 0.5
"""The interval between polls of the cluster."""
EC2_POLL_SECONDS: Final = 2.0
"""The shortest interval between polls of EC2 while the steps run."""


class TrialPoller:
    """What is known about one trial's NodeClaim, instance, node and pods. The arguments are those of ``NodeTrial``."""

    def __init__(
        self,
        api: KubeApi,
        ec2: Ec2,
        draft: NodeClaimDraft,
        namespace: str,
        image: str,
        choose_targets: Callable[[str], ProbeTargets],
    ) -> None:
        self._api = api
        self._ec2 = ec2
        self._draft = draft
        self._namespace = namespace
        self._image = image
        self._choose_targets = choose_targets
        self._ec2_polled_at = 0.0
        self.leader_seen_at = time.monotonic()
        """When a poll last succeeded and found a leading daemon. Like ``_ec2_polled_at``, it is a monotonic time."""
        self.launched_at: datetime | None = None
        self.verified_instance_id = ""
        """The instance that EC2 has shown with the NodeClaim's tag. Only this one is safe to advise terminating,
        because the NodeClaim's providerID could name any instance."""
        self.observed = ObservedState()
        """The last observed state."""

    def poll(self) -> StepFailure | None:
        """Read the current state from the cluster and EC2 into ``observed``, and create the test pods that are due.

        Normally returns None. Returns a failure if the cluster cannot be read or no daemon is leading.
        """
        try:
            self.read_claim()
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
        self.leader_seen_at = time.monotonic()
        return None

    def poll_one_last_time(self) -> int:
        """Wait a moment for late Events and console output, poll again, and return the number of done steps."""
        time.sleep(POLL_SECONDS * 2)
        self._ec2_polled_at = 0.0  # forces a poll of EC2
        self.poll()
        return step_verdicts.count_done_steps(self.observed)

    def read_claim(self) -> bool:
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
        subjects.update((self._namespace, pod_name) for pod_name in self.pod_names())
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

    def pod_names(self) -> list[str]:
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
            self.verified_instance_id = instance.id
        self.launched_at = instance.launched_at
        observed.instance_pending = instance.state == "pending"

        if instance.state in {"pending", "running"}:
            return
        # The daemon terminates the instance of a deleted NodeClaim. That is the result of a failure, not its cause.
        was_terminated_by_daemon = observed.claim_gone and "UserInitiated" in instance.state_reason
        if not was_terminated_by_daemon:
            observed.instance_end = f"is {instance.state} ({instance.state_reason or 'EC2 gives no reason'})"
