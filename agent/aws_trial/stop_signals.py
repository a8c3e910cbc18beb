"""Turns Ctrl-C, SIGTERM and a closed terminal into a request to stop a trial.

A trial has a test cluster in the user's AWS account. If a signal ended the process, that cluster would remain and cost
money. So a signal only sets a flag. Creating and testing the cluster check the flag; the removal never does.
"""

import os
import signal
import sys
import time
from contextlib import suppress

from agent.aws_trial.errors import TrialError


class StopSignalHandler:
    """Catches SIGINT, SIGTERM and SIGHUP from its construction until the process ends."""

    def __init__(self) -> None:
        self._is_stop_requested = False
        for signal_number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(signal_number, self._handle_signal)

    def raise_if_requested(self) -> None:
        """Raise ``TrialError`` if a signal has arrived."""
        if self._is_stop_requested:
            raise TrialError("interrupted")

    def sleep(self, seconds: int) -> None:
        """Sleep, and raise ``TrialError`` within a second of a signal."""
        for _ in range(seconds):
            time.sleep(1)
            self.raise_if_requested()

    def _handle_signal(self, *_: object) -> None:
        self._is_stop_requested = True
        # Unbuffered, because the signal may have come in the middle of a buffered write.
        with suppress(OSError):
            os.write(sys.stderr.fileno(), b"\nThe trial ends when it has removed what it created. Please wait.\n")
