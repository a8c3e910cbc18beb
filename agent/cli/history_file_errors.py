"""Messages about a record file that cannot be read, wholly or in part."""

from pathlib import Path

import click

from agent.cli.printing import tell
from agent.model.reasons import system_reason


def unreadable(path: Path, error: OSError, writer: str = "the daemon") -> click.ClickException:
    """Return the error for a record file, such as the history, that cannot be read.

    If the file is missing, the message explains that ``writer`` creates it on its own machine soon after starting.
    """
    why = system_reason(error)
    if isinstance(error, FileNotFoundError):
        why += f"; {writer} writes this file on its own machine, soon after it starts"
    return click.ClickException(f"{path}: {why}")


def say_torn(path: Path, torn: int) -> None:
    """Print a note that damaged lines of the file were skipped. ``torn`` is their number; 0 prints nothing."""
    if torn:
        tell(f"note: {torn} lines of {path} cannot be read and are skipped")
