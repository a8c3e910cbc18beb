"""Runs a trial: creates a test cluster in the user's AWS account, follows its tests, removes it, and prints a summary.

The steps "create", "boot" and "remove" are run from here, on the user's computer. Between "boot" and "remove", the
control plane runs the tests in ``STEPS`` by itself, and this module only reads their results from the EC2 console.

The cluster costs money, so the removal must run whatever happens before it, including a bug or Ctrl-C. If the removal
fails too, the last thing that the user sees is the command that repeats it.
"""

import time
from collections.abc import Callable
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from agent import __version__
from agent.aws.session import AwsSession
from agent.aws_trial.ec2_console_reader import ConsoleReader
from agent.aws_trial.errors import TrialError, describe
from agent.aws_trial.progress_report import TrialReport, show
from agent.aws_trial.removal import TrialTeardown
from agent.aws_trial.state_file import TrialState, removal_command
from agent.aws_trial.step_results import STEPS, StepResult
from agent.aws_trial.stop_signals import StopSignalHandler
from agent.aws_trial.terraform import Terraform

# Exit statuses. click uses 2 for a wrong command line.
_EXIT_PASSED: Final = 0
_EXIT_FAILED: Final = 1
_EXIT_NOT_REMOVED: Final = 3

_BOOT_TIMEOUT_MINUTES: Final = 25
_STEPS_TIMEOUT_MINUTES: Final = 75
"""For all of the control plane's steps together."""
_POLL_SECONDS: Final = 5


class TrialRun:
    """One run of a trial, or of its removal alone. Once it is constructed, signals no longer end the process."""

    def __init__(self, directory: Path, trial: TrialState) -> None:
        self._directory = directory
        self._trial = trial
        self._report = TrialReport(directory)
        self._terraform = Terraform(directory, self._report)
        self._stop_signals = StopSignalHandler()
        self._local_results: dict[str, StepResult] = {}
        """The results that were determined here. ``ConsoleReader.results`` has those from the control plane."""

    def run(self, session: AwsSession, wheel: Path) -> int:
        """Create, test and remove the cluster, and return the exit status."""
        trial = self._trial
        self._report.print(
            f"\nJoinery {__version__}, Kubernetes {trial.kubernetes_version}, {trial.instance_type} in {trial.zone}, "
            f"cluster {trial.name}, {datetime.now(UTC):%Y-%m-%d}"
        )
        consoles = ConsoleReader(session, trial.name, self._report)

        has_passed = False
        is_removed = False
        try:
            # Each part runs only if the previous one has passed.
            has_passed = (
                self._run_step("create", lambda: self._create(session, wheel))
                and self._run_step("boot", lambda: self._wait_for_boot(consoles))
                and self._follow_steps(consoles)
            )
            if not has_passed:
                consoles.attach_to_report()
        finally:
            try:
                is_removed = self._run_step("remove", self._remove)
                self._print_summary(consoles)
            finally:
                if not is_removed:
                    self._warn_about_costs()

        if not is_removed:
            return _EXIT_NOT_REMOVED
        return _EXIT_PASSED if has_passed else _EXIT_FAILED

    def remove(self) -> int:
        """Only remove the trial, and return the exit status."""
        if self._run_step("remove", self._remove):
            return _EXIT_PASSED
        self._warn_about_costs()
        return _EXIT_NOT_REMOVED

    def _run_step(self, step: str, action: Callable[[], str]) -> bool:
        """Run a step, record its result, and return whether it has passed."""
        started_at = time.monotonic()
        try:
            message = action()
            result = StepResult(step, "ok", round(time.monotonic() - started_at), message)
        except Exception as error:  # noqa: BLE001 - whatever has failed, the summary must follow
            result = StepResult(step, "fail", round(time.monotonic() - started_at), describe(error))
        self._record_result(result)
        return result.outcome == "ok"

    def _record_result(self, result: StepResult) -> None:
        self._local_results[result.step] = result
        self._report.progress(str(result))

    def _create(self, session: AwsSession, wheel: Path) -> str:
        self._terraform.create(session, wheel, self._stop_signals)
        return "Terraform has created the network, the roles and two instances"

    def _wait_for_boot(self, consoles: ConsoleReader) -> str:
        def has_booted() -> bool:
            # The control plane's userData prints this line just before it runs the steps. The line may have been lost
            # from the console, but any result of a step proves the same.
            return consoles.has_shown("control plane", "phase=after-init") or bool(consoles.results)

        self._poll_consoles(consoles, "the control plane's setup", _BOOT_TIMEOUT_MINUTES, has_booted)
        return "the control plane has installed Kubernetes, Flannel, Joinery and a NodePool"

    def _follow_steps(self, consoles: ConsoleReader) -> bool:
        """Wait for the results of the control plane's steps, and return whether all have passed."""

        def unfinished_steps() -> list[str]:
            return [step for step in STEPS if step not in consoles.results]

        try:
            self._poll_consoles(
                consoles, "the control plane's steps", _STEPS_TIMEOUT_MINUTES, lambda: not unfinished_steps()
            )
        except Exception as error:  # noqa: BLE001 - whatever has failed, the summary must follow
            # The error is attributed to the step that was running, or to the last one if all have finished.
            unfinished = unfinished_steps()
            failed_step = unfinished[0] if unfinished else STEPS[-1]
            self._record_result(StepResult(failed_step, "fail", None, describe(error)))
            return False
        return all(result.outcome == "ok" for result in consoles.results.values())

    def _poll_consoles(
        self, consoles: ConsoleReader, awaited: str, timeout_minutes: int, is_done: Callable[[], bool]
    ) -> None:
        """Read the consoles until ``is_done``. Raises ``TrialError`` on a timeout, a stop signal or a failed instance.

        ``awaited`` describes the wait in messages.
        """
        deadline = time.monotonic() + 60 * timeout_minutes
        while not is_done():
            if time.monotonic() > deadline:
                raise TrialError(f"waited {timeout_minutes} minutes for {awaited}")
            self._report.waiting_for(awaited)
            self._stop_signals.sleep(_POLL_SECONDS)
            consoles.read()

    def _remove(self) -> str:
        # A new session finds credentials that the user has renewed meanwhile.
        with closing(AwsSession(self._trial.region)) as session:
            return TrialTeardown(session, self._trial, self._terraform, self._report).run()

    def _print_summary(self, consoles: ConsoleReader) -> None:
        # A local result wins, because ``_follow_steps`` may blame an error on a step that has reported "ok".
        results = consoles.results | self._local_results
        self._report.print("")
        for step in ("create", "boot", *STEPS, "remove"):
            self._report.print(str(results.get(step, StepResult(step, "not run"))))
        show(
            "\nPlease read the report and send it to Joinery's maintainers, whether the trial passed or failed: "
            f"{self._report.path}"
        )

    def _warn_about_costs(self) -> None:
        show(f"\nTHE TRIAL MAY STILL COST MONEY. Fix the cause above, and run:\n\n  {removal_command(self._directory)}")
