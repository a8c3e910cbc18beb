"""Turns Ctrl-C, SIGTERM and a closed terminal into a request to stop, so that none of them cuts the removal short."""

import os
import signal
import sys
import time
from contextlib import suppress

from agent.aws_trial.errors import TrialError


class StopSignalHandler:
    """Catches those signals from its creation on."""

    def __init__(self) -> None:
        self.is_requested = False
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, self._note_signal)

    def raise_if_requested(self) -> None:
        """Raise ``TrialError`` if a signal has come."""
        if self.is_requested:
            raise TrialError("interrupted")

    def sleep(self, seconds: int) -> None:
        """Sleep, and raise ``TrialError`` within a second of a signal."""
        for _ in range(seconds):
            time.sleep(1)
            self.raise_if_requested()

    def _note_signal(self, *_: object) -> None:
        self.is_requested = True
        # Unbuffered, because the signal may have come in the middle of a buffered write.
        with suppress(OSError):
            os.write(sys.stderr.fileno(), b"\nThe trial ends when it has removed what it created. Please wait.\n")
