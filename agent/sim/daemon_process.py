"""Runs `joinery run` as a separate process, as systemd would.

That way the sandbox and the tests exercise the real daemon, which reaches the simulation only over HTTP. They can also
kill it at any moment, and read its log to see what it did.
"""

import json
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

JOINERY_COMMAND: Final = (sys.executable, "-P", "-m", "agent")
"""The command that runs this installation. -P ignores the working directory, which may hold another ``agent``."""
_STOP_TIMEOUT_SECONDS: Final = 15.0


class DaemonProcess:
    """A daemon, which is started on construction. Call ``stop`` to end it.

    ``environment`` is its whole environment; nothing is inherited. Its output is appended to the file ``log``, so the
    lines of an earlier daemon with the same file are still there.
    """

    def __init__(
        self,
        arguments: list[str],
        environment: Mapping[str, str],
        log: Path,
        command: tuple[str, ...] = JOINERY_COMMAND,
    ) -> None:
        self.log_path = log
        with log.open("ab") as log_file:
            self.process = subprocess.Popen(  # noqa: S603 - Joinery itself
                [*command, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=log_file,
                stderr=subprocess.STDOUT,
                env=dict(environment),
                start_new_session=True,  # so that Ctrl-C reaches only the parent, which then stops it
            )

    def stop(self, signal_number: int = signal.SIGTERM, seconds: float = _STOP_TIMEOUT_SECONDS) -> float:
        """Send the signal, wait for the process to exit, and return how many seconds that took.

        The process is killed if it is still running after ``seconds``. If it has already exited, nothing happens.
        """
        started_at = time.monotonic()
        if self.process.poll() is None:
            self.process.send_signal(signal_number)
            try:
                self.process.wait(seconds)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait()
        return time.monotonic() - started_at

    @property
    def log(self) -> str:
        """The text of the daemon's log so far."""
        return self.log_path.read_text(errors="replace")

    def events(self, name: str = "") -> list[dict[str, Any]]:
        """Return the parsed log entries whose ``event`` is ``name``, or all of them if no name is given."""
        # The daemon logs one JSON object per line. This skips other output, and a last line that is still incomplete.
        json_lines = [line for line in self.log.splitlines() if line.startswith("{") and line.endswith("}")]
        events = [json.loads(line) for line in json_lines]
        return [event for event in events if not name or event.get("event") == name]
