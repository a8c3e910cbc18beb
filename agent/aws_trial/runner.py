"""Runs a trial from the creation of its cluster to the removal, and sums it up."""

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

PASSED, FAILED, NOT_REMOVED = 0, 1, 3
"""Exit statuses. 2 is that of a wrong command line."""
BOOT_MINUTES: Final = 25
STEPS_MINUTES: Final = 75
_POLL_SECONDS: Final = 5


class TrialRun:
    """One run of a trial, or of its removal alone. From its creation on, signals no longer end the process."""

    def __init__(self, folder: Path, trial: TrialState) -> None:
        self._folder = folder
        self._trial = trial
        self._report = TrialReport(folder)
        self._terraform = Terraform(folder, self._report)
        self._interruption = StopSignalHandler()
        self._results: dict[str, StepResult] = {}

    def run(self, session: AwsSession, wheel: Path) -> int:
        """Create, test and remove the cluster, and return the exit status."""
        trial = self._trial
        self._report.say(
            f"\nJoinery {__version__}, Kubernetes {trial.kubernetes_version}, {trial.instance_type} in {trial.zone}, "
            f"cluster {trial.name}, {datetime.now(UTC):%Y-%m-%d}"
        )
        consoles = ConsoleReader(session, trial.name, self._report)
        has_passed = is_removed = False
        try:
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
                self._sum_up(consoles)
            finally:
                if not is_removed:
                    self._warn_of_bill()
        if not is_removed:
            return NOT_REMOVED
        return PASSED if has_passed else FAILED

    def remove(self) -> int:
        """Only remove the trial, and return the exit status."""
        if self._run_step("remove", self._remove):
            return PASSED
        self._warn_of_bill()
        return NOT_REMOVED

    def _run_step(self, step: str, action: Callable[[], str]) -> bool:
        """Run a step, note its result, and return whether it has passed."""
        began = time.monotonic()
        try:
            message = action()
            result = StepResult(step, "ok", round(time.monotonic() - began), message)
        except Exception as error:  # noqa: BLE001 - whatever has failed, the summary must follow
            result = StepResult(step, "fail", round(time.monotonic() - began), describe(error))
        self._note(result)
        return result.outcome == "ok"

    def _note(self, result: StepResult) -> None:
        self._results[result.step] = result
        self._report.progress(str(result))

    def _create(self, session: AwsSession, wheel: Path) -> str:
        self._terraform.create(session, wheel, self._interruption)
        return "Terraform has created the network, the roles and two machines"

    def _wait_for_boot(self, consoles: ConsoleReader) -> str:
        def has_booted() -> bool:
            return consoles.has_shown("control plane", "phase=after-init") or bool(consoles.results)

        self._watch(consoles, "the control plane's setup", BOOT_MINUTES, has_booted)
        return "the control plane has installed Kubernetes, Flannel, Joinery and a NodePool"

    def _follow_steps(self, consoles: ConsoleReader) -> bool:
        """Wait for the results of the control plane's steps, and return whether all have passed."""

        def open_steps() -> list[str]:
            return [step for step in STEPS if step not in consoles.results]

        try:
            self._watch(consoles, "the control plane's steps", STEPS_MINUTES, lambda: not open_steps())
        except Exception as error:  # noqa: BLE001 - as in _run_step
            self._note(StepResult(next(iter(open_steps()), STEPS[-1]), "fail", None, describe(error)))
            return False
        return all(result.outcome == "ok" for result in consoles.results.values())

    def _watch(self, consoles: ConsoleReader, what: str, minutes: int, is_done: Callable[[], bool]) -> None:
        """Read the consoles until ``is_done``. Raises ``TrialError`` after so many minutes, or when interrupted."""
        end = time.monotonic() + 60 * minutes
        while not is_done():
            if time.monotonic() > end:
                raise TrialError(f"waited {minutes} minutes for {what}")
            self._report.waiting_for(what)
            self._interruption.sleep(_POLL_SECONDS)
            consoles.read()

    def _remove(self) -> str:
        # A new session finds credentials that the user has renewed meanwhile.
        with closing(AwsSession(self._trial.region)) as session:
            return TrialTeardown(session, self._trial, self._terraform, self._report).run()

    def _sum_up(self, consoles: ConsoleReader) -> None:
        results = consoles.results | self._results
        self._report.say("")
        for step in ("create", "boot", *STEPS, "remove"):
            self._report.say(str(results.get(step, StepResult(step, "not run"))))
        show(f"\nPlease read the report and send it to Joinery's maintainers, whatever it says: {self._report.path}")

    def _warn_of_bill(self) -> None:
        show(f"\nTHE TRIAL MAY STILL COST MONEY. Fix the cause above, and run:\n\n  {removal_command(self._folder)}")
