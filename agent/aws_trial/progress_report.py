"""Shows a trial's progress, and keeps it in a file that can be sent to strangers."""

import re
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import click

QUIET_SECONDS: Final = 60
_SECRETS: Final = (
    (r"\b[a-z0-9]{6}\.[a-z0-9]{16}\b", "[token]"),
    (r"\beyJ[\w-]+\.[\w.-]+", "[token]"),
    (r"(?i)\S*(X-Amz-[\w-]+|Signature)=\S*", "[signed URL]"),
    (r"\bA(KI|SI|RO|ID)A[A-Z0-9]{12,}", "[key]"),
    (r"\b[0-9a-f]{64}\b", "[key or checksum]"),
    (r"(?<=failure message: )\S+", "[encoded]"),
    # The name of a login is often an email address.
    (r"\barn:[\w-]+:(sts::\d+:assumed-role|iam::\d+:user)/\S+", "[caller]"),
    (r"(?<![0-9a-f])(?<!trial-)\d{12}(?![0-9a-f])", "[account]"),
)


def redact(text: str) -> str:
    """Return the text without tokens, keys, signed URLs, account numbers and the terminal's control sequences."""
    text = re.sub(r"\x1b\[[0-9;?]*[A-Za-z]|[\x00-\x08\x0b-\x1f]", "", text)
    for pattern, replacement in _SECRETS:
        text = re.sub(pattern, replacement, text)
    return text


def show(text: str) -> None:
    """Print a text for the user alone. A closed terminal is ignored, because it must not stop the removal."""
    with suppress(OSError):
        click.echo(text)


class TrialReport:
    """The file report.txt in a trial's folder. It is written line by line, so a killed trial has one too."""

    def __init__(self, folder: Path) -> None:
        self.path = folder / "report.txt"
        self._shown_at = time.monotonic()

    def say(self, text: str) -> None:
        """Print a text, and add it to the report."""
        self._shown_at = time.monotonic()
        show(redact(text))
        self.attach(text)

    def progress(self, text: str) -> None:
        """Like ``say``, with the time in front."""
        self.say(f"{time.strftime('%H:%M:%S')}  {text}")

    def waiting_for(self, what: str) -> None:
        """Say what the trial waits for, if it has been silent for a minute."""
        if time.monotonic() - self._shown_at >= QUIET_SECONDS:
            self.progress(f"waiting for {what}")

    def attach(self, text: str) -> None:
        """Add a text to the report without printing it. A full disk is told, but must not stop the removal."""
        try:
            with self.path.open("a", encoding="utf-8") as file:
                file.write(redact(text) + "\n")
        except OSError as error:
            show(f"The report cannot be written: {error}")
