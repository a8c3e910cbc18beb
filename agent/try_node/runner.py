"""Runs one test launch of `joinery try`, called a trial, from creating the NodeClaim to terminating the instance.

The trial should exercise the same path as a real launch. So this module only creates a NodeClaim, and leaves the launch
to the daemon. It then waits for each of the ``STEPS``, and decides when to give up. ``polling`` reads the state and
creates the test pods, ``step_verdicts`` tells which steps are done, and ``cleanup`` removes everything again.
"""

import time
from collections.abc import Callable, Iterator, Mapping
from typing import Final

import msgspec

from agent import wire
from agent.aws.ec2 import Ec2
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.errors import KubeError, Retryable
from agent.model.actions import NodeClaimDraft
from agent.try_node import step_failures, step_verdicts
from agent.try_node.cleanup import CleanupResult, TrialCleanup
from agent.try_node.peer_and_image_choice import ProbeTargets
from agent.try_node.polling import POLL_SECONDS, TrialPoller
from agent.try_node.step_failures import StepFailure
from agent.try_node.step_verdicts import STEPS

RETRY_SECONDS: Final = 15.0
"""How long an error in the launch or the registration is tolerated, because the daemon retries throttled requests."""
TAKEOVER_SECONDS: Final = 10.0
"""How long the trial goes on without a leading daemon. A failover or a restart by systemd takes less than this."""


class StepOutcome(msgspec.Struct, frozen=True):
    """The result of one step of a trial. Its fields are JSON keys in the bug report."""

    step: str
    seconds: float | None
    """How long the step took. None if it ended together with the previous step, whose time then covers both."""
    sentence: str
    """The message for the user."""
    failure: StepFailure | None = None
    """None if the step has succeeded."""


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
        self._poller = TrialPoller(api, ec2, draft, namespace, image, choose_targets)
        self._claim_may_exist = False
        """Whether the API server may have stored the NodeClaim."""
        self.observed = self._poller.observed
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
            poll_failure = self._poller.poll()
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
            poll_failure_persists = poll_failure is not None and now - self._poller.leader_seen_at > TAKEOVER_SECONDS
            elapsed = now - step_started_at
            is_hopeless = error_persists or poll_failure_persists or step_verdicts.has_failed_permanently(self.observed)
            if is_hopeless or elapsed > timeouts[step]:
                if poll_failure is None and self._poller.poll_one_last_time() > done_count:
                    continue  # the step has succeeded after all
                failure = poll_failure or step_failures.explain_failure(step, self.observed)
                yield StepOutcome(step, elapsed, failure.cause, failure)
                return
            time.sleep(POLL_SECONDS)

    def clean_up(self) -> CleanupResult:
        """Remove the trial's pods, NodeClaim and instance. The result has a ``failure`` if the instance may remain."""
        if not self._claim_may_exist:
            return CleanupResult("no instance was launched")
        return TrialCleanup(self._api, self._ec2, self._draft.name, self._namespace, self._poller).run()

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
