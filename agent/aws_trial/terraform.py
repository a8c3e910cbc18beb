"""Runs Terraform on a trial's own copy of the modules."""

import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from agent.aws.session import AwsSession
from agent.aws_trial.credentials import lending_credentials
from agent.aws_trial.errors import TrialError
from agent.aws_trial.progress_report import TrialReport
from agent.aws_trial.state_file import CLONE, RECORD_FILE
from agent.aws_trial.stop_signals import StopSignalHandler

PATIENCE_SECONDS: Final = 1500
"""How long one command may run. The provider itself repeats a launch without capacity for almost an hour."""
STOP_SECONDS: Final = 300
"""How long an interrupted Terraform may take to save its state."""
_FOREIGN_VARIABLES: Final = ("TF_CLI_ARGS", "TF_DATA_DIR", "TF_LOG", "TF_VAR_", "TF_WORKSPACE")
"""Prefixes of the user's variables that could select another state, or put credentials into the output."""
_SHOWN_LINES: Final = 40


def find_terraform() -> str:
    """Return the program's path. Raises ``TrialError`` if it is not installed."""
    program = shutil.which("terraform")
    if program is None:
        raise TrialError("terraform is not on the PATH; install version 1.9 or newer")
    return program


class Terraform:
    """The configuration and state in a trial's folder. A command that fails raises ``TrialError``."""

    def __init__(self, folder: Path, report: TrialReport) -> None:
        self._copy = folder / "terraform"
        self._root = self._copy / "trial"
        self._report = report
        # The Terraform of a killed trial may still hold the lock.
        self._options = ("-auto-approve", "-lock-timeout=10m", f"-var-file={folder / RECORD_FILE}")

    def create(self, session: AwsSession, wheel: Path, interruption: StopSignalHandler) -> None:
        """Create the cluster. Modules and wheel are copied, so that the removal works whatever becomes of them."""
        states = shutil.ignore_patterns(".terraform*", "*.tfstate*")
        for part in ("modules", "trial"):
            shutil.copytree(CLONE / "terraform" / part, self._copy / part, ignore=states)
        shutil.copy(wheel, self._root)
        with lending_credentials(session) as environment:
            self._run(environment, "init", interruption=interruption)
            self._run(environment, "apply", *self._options, interruption=interruption)

    def destroy(self, session: AwsSession) -> None:
        """Destroy what the state lists, if there is a state."""
        if (self._root / "terraform.tfstate").exists():
            with lending_credentials(session) as environment:
                self._run(environment, "destroy", *self._options)

    def delete_files(self) -> None:
        """Delete the copy with its state, and the provider, which takes most of a gigabyte."""
        shutil.rmtree(self._copy, ignore_errors=True)

    def _run(
        self, environment: Mapping[str, str], verb: str, *options: str, interruption: StopSignalHandler | None = None
    ) -> None:
        self._report.progress(f"terraform {verb}")
        log = self._copy / f"{verb}.log"
        environment = {name: value for name, value in environment.items() if not name.startswith(_FOREIGN_VARIABLES)}
        with log.open("wb") as output:
            # A session of its own keeps Ctrl-C away: at a second one, Terraform would exit without saving its state.
            process = subprocess.Popen(  # noqa: S603 - no shell, and the words are ours
                [find_terraform(), verb, "-no-color", "-input=false", *options],
                cwd=self._root,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        end = time.monotonic() + PATIENCE_SECONDS
        try:
            while process.poll() is None and time.monotonic() < end:
                time.sleep(1)
                if interruption is not None:
                    interruption.raise_if_requested()
                self._report.waiting_for(f"terraform {verb}: {''.join(_read_lines(log)[-1:])}")
            status = process.poll()
        finally:
            _stop(process)
        if status != 0:
            self._report.say(_error_excerpt(log))
            problem = f"did not end within {PATIENCE_SECONDS // 60} minutes" if status is None else "has failed"
            raise TrialError(f"terraform {verb} {problem}")


def _stop(process: subprocess.Popen[bytes]) -> None:
    """Interrupt Terraform if it still runs, and wait for its end. Kill it and its provider if that takes too long."""
    process.send_signal(signal.SIGINT)
    try:
        process.wait(STOP_SECONDS)
    except subprocess.TimeoutExpired:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def _read_lines(log: Path) -> list[str]:
    return [line for line in log.read_text("utf-8", "replace").splitlines() if line.strip()]


def _error_excerpt(log: Path) -> str:
    """Return Terraform's output from its first error on, or its end if it names none."""
    lines = _read_lines(log)
    first = next((number for number, line in enumerate(lines) if re.match(r"\W*Error:", line)), -_SHOWN_LINES)
    return "\n".join(lines[first:][:_SHOWN_LINES])
