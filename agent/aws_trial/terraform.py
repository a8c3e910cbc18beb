"""Runs Terraform to create and destroy the test cluster of a trial.

Each trial has its own copy of the Terraform modules and its own state, in the trial's directory. So it can still be
removed after the user has changed or updated the repository.

A Terraform that is killed does not save its state, and then forgets what it has created. So it is shielded from the
terminal's signals, and is given time to stop by itself.
"""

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
from agent.aws_trial.credentials import serve_credentials
from agent.aws_trial.errors import TrialError
from agent.aws_trial.progress_report import TrialReport
from agent.aws_trial.state_file import CLONE, STATE_FILE
from agent.aws_trial.stop_signals import StopSignalHandler

_COMMAND_TIMEOUT_SECONDS: Final = 1500
"""How long one command may run. Without a limit, the provider retries a launch without capacity for almost an hour."""
_STOP_TIMEOUT_SECONDS: Final = 300
"""How long an interrupted Terraform may take to save its state."""
_DROPPED_VARIABLES: Final = ("TF_CLI_ARGS", "TF_DATA_DIR", "TF_LOG", "TF_VAR_", "TF_WORKSPACE")
"""Prefixes of the user's variables that could select another state, or put credentials into the output."""
_EXCERPT_LINES: Final = 40
"""How many lines of a failed command's output are shown."""


def find_terraform() -> str:
    """Return the program's path. Raises ``TrialError`` if it is not installed."""
    program = shutil.which("terraform")
    if program is None:
        raise TrialError("terraform is not on the PATH; install version 1.9 or newer")
    return program


class Terraform:
    """The configuration and state in a trial's directory. A command that fails raises ``TrialError``."""

    def __init__(self, directory: Path, report: TrialReport) -> None:
        self._copy_directory = directory / "terraform"
        self._root_module = self._copy_directory / "trial"
        self._report = report
        # For apply and destroy. They wait for the lock, which the Terraform of a killed trial may still hold.
        self._change_options = ("-auto-approve", "-lock-timeout=10m", f"-var-file={directory / STATE_FILE}")

    def create(self, session: AwsSession, wheel: Path, stop_signals: StopSignalHandler) -> None:
        """Copy the modules and Joinery's wheel into the trial's directory, and create the cluster from that copy."""
        ignore_state_files = shutil.ignore_patterns(".terraform*", "*.tfstate*")
        for subdirectory in ("modules", "trial"):
            shutil.copytree(
                CLONE / "terraform" / subdirectory, self._copy_directory / subdirectory, ignore=ignore_state_files
            )
        shutil.copy(wheel, self._root_module)
        with serve_credentials(session) as environment:
            self._run(environment, "init", stop_signals=stop_signals)
            self._run(environment, "apply", *self._change_options, stop_signals=stop_signals)

    def destroy(self, session: AwsSession) -> None:
        """Destroy what the state lists, if there is a state. Stop signals do not interrupt this."""
        if (self._root_module / "terraform.tfstate").exists():
            with serve_credentials(session) as environment:
                self._run(environment, "destroy", *self._change_options)

    def delete_files(self) -> None:
        """Delete the copy with its state, and the provider, which takes most of a gigabyte."""
        shutil.rmtree(self._copy_directory, ignore_errors=True)

    def _run(
        self,
        environment: Mapping[str, str],
        subcommand: str,
        *options: str,
        stop_signals: StopSignalHandler | None = None,
    ) -> None:
        """Run Terraform and wait for it. With ``stop_signals``, a signal stops it and raises ``TrialError``."""
        self._report.progress(f"terraform {subcommand}")
        log = self._copy_directory / f"{subcommand}.log"
        process = self._start(environment, subcommand, options, log)

        deadline = time.monotonic() + _COMMAND_TIMEOUT_SECONDS
        try:
            while process.poll() is None and time.monotonic() < deadline:
                time.sleep(1)
                if stop_signals is not None:
                    stop_signals.raise_if_requested()
                self._report.waiting_for(f"terraform {subcommand}: {_last_line(log)}")
            exit_status = process.poll()  # None if it is still running
        finally:
            _stop(process)
        if exit_status == 0:
            return

        self._report.print(_error_excerpt(log))
        if exit_status is None:
            problem = f"did not finish within {_COMMAND_TIMEOUT_SECONDS // 60} minutes"
        else:
            problem = "has failed"
        raise TrialError(f"terraform {subcommand} {problem}")

    def _start(
        self, environment: Mapping[str, str], subcommand: str, options: tuple[str, ...], log: Path
    ) -> subprocess.Popen[bytes]:
        """Start Terraform, with all its output going to ``log``."""
        environment = {name: value for name, value in environment.items() if not name.startswith(_DROPPED_VARIABLES)}
        with log.open("wb") as output:
            return subprocess.Popen(  # noqa: S603 - no shell, and fixed arguments
                [find_terraform(), subcommand, "-no-color", "-input=false", *options],
                cwd=self._root_module,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                # This keeps Ctrl-C from reaching Terraform, which at a second one would exit without saving its state.
                start_new_session=True,
            )


def _stop(process: subprocess.Popen[bytes]) -> None:
    """Interrupt Terraform if it is running, and wait until it exits. Kill it and its provider on a timeout."""
    process.send_signal(signal.SIGINT)
    try:
        process.wait(_STOP_TIMEOUT_SECONDS)
    except subprocess.TimeoutExpired:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)  # it leads its own process group; see _start
        process.wait()


def _nonblank_lines(log: Path) -> list[str]:
    return [line for line in log.read_text("utf-8", "replace").splitlines() if line.strip()]


def _last_line(log: Path) -> str:
    lines = _nonblank_lines(log)
    return lines[-1] if lines else ""


def _error_excerpt(log: Path) -> str:
    """Return Terraform's output from its first error on, or its last lines if it reports no error."""
    lines = _nonblank_lines(log)
    for index, line in enumerate(lines):
        if re.match(r"\W*Error:", line):
            return "\n".join(lines[index : index + _EXCERPT_LINES])
    return "\n".join(lines[-_EXCERPT_LINES:])
