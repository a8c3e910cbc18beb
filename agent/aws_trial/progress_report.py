"""Prints the progress of a trial (a test cluster in the user's account), and saves it in a report file.

The user is asked to send the report to Joinery's maintainers. It contains the output of Terraform and of the instances'
consoles, so secrets and account numbers are redacted from everything that is written to it.
"""

import re
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import click

_MAX_SILENCE_SECONDS: Final = 60
_CONTROL_CHARACTERS: Final = r"\x1b\[[0-9;?]*[A-Za-z]|[\x00-\x08\x0b-\x1f]"
"""Matches a terminal's escape sequences, and control characters other than tab and newline."""
_REDACTIONS: Final = (
    (r"\b[a-z0-9]{6}\.[a-z0-9]{16}\b", "[token]"),  # a kubeadm bootstrap token
    (r"\beyJ[\w-]+\.[\w.-]+", "[token]"),  # a JSON Web Token
    (r"(?i)\S*(X-Amz-[\w-]+|Signature)=\S*", "[signed URL]"),
    (r"\bA(KI|SI|RO|ID)A[A-Z0-9]{12,}", "[key]"),  # the ID of an AWS access key, role or user
    (r"\b[0-9a-f]{64}\b", "[key or checksum]"),
    (r"(?<=failure message: )\S+", "[encoded]"),  # AWS's encoded authorization failure message
    # The name of a login is often an email address.
    (r"\barn:[\w-]+:(sts::\d+:assumed-role|iam::\d+:user)/\S+", "[caller]"),
    # Twelve digits, unless they are part of a hexadecimal ID or of the trial's name.
    (r"(?<![0-9a-f])(?<!trial-)\d{12}(?![0-9a-f])", "[account]"),
)
"""Each pattern with its replacement, in the order in which they are applied."""


def redact(text: str) -> str:
    """Return the text without tokens, keys, signed URLs, account numbers and the terminal's control sequences."""
    text = re.sub(_CONTROL_CHARACTERS, "", text)
    for pattern, replacement in _REDACTIONS:
        text = re.sub(pattern, replacement, text)
    return text


def show(text: str) -> None:
    """Print a text without redacting it, and without adding it to the report."""
    with suppress(OSError):  # a closed terminal must not stop the removal of the cluster
        click.echo(text)


class TrialReport:
    """The file report.txt in a trial's directory. It is written line by line, so a killed trial has one too."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / "report.txt"
        self._last_printed_at = time.monotonic()

    def print(self, text: str) -> None:
        """Print a text and add it to the report, both redacted."""
        self._last_printed_at = time.monotonic()
        show(redact(text))
        self.attach(text)

    def progress(self, text: str) -> None:
        """Like ``print``, with the time in front."""
        self.print(f"{time.strftime('%H:%M:%S')}  {text}")

    def waiting_for(self, description: str) -> None:
        """Say what the trial waits for, but only if nothing was printed for a minute. So it can be called often."""
        if time.monotonic() - self._last_printed_at >= _MAX_SILENCE_SECONDS:
            self.progress(f"waiting for {description}")

    def attach(self, text: str) -> None:
        """Add a text to the report without printing it."""
        try:
            with self.path.open("a", encoding="utf-8") as file:
                file.write(redact(text) + "\n")
        except OSError as error:  # a full disk must not stop the removal of the cluster
            show(f"The report cannot be written: {error}")
