"""Runs `joinery run` as a separate process, as systemd would. It reaches the sandbox over HTTP."""

import json
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

JOINERY: Final = (sys.executable, "-P", "-m", "agent")
"""The command that runs this installation. -P ignores the working directory, which may hold another ``agent``."""
STOP_SECONDS: Final = 15.0


class DaemonProcess:
    """A running ``joinery run``. It writes its log to a file, one JSON object per line."""

    def __init__(
        self, arguments: list[str], environment: Mapping[str, str], log: Path, command: tuple[str, ...] = JOINERY
    ) -> None:
        self.log_path = log
        with log.open("ab") as out:
            self.process = subprocess.Popen(  # noqa: S603 - ourselves
                [*command, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=subprocess.STDOUT,
                env=dict(environment),
                start_new_session=True,
            )

    def stop(self, number: int = signal.SIGTERM, seconds: float = STOP_SECONDS) -> float:
        """Send the signal ``number``, wait for the process to exit, and return how many seconds that took.

        The process is killed if it is still running after ``seconds``.
        """
        began = time.monotonic()
        if self.process.poll() is None:
            self.process.send_signal(number)
            try:
                self.process.wait(seconds)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait()
        return time.monotonic() - began

    @property
    def log(self) -> str:
        """The text of the daemon's log so far."""
        return self.log_path.read_text(errors="replace")

    def events(self, name: str = "") -> list[dict[str, Any]]:
        """Return the parsed log events with this name, or all of them if no name is given."""
        found = [json.loads(line) for line in self.log.splitlines() if line.startswith("{") and line.endswith("}")]
        return [event for event in found if not name or event.get("event") == name]
