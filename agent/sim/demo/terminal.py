"""Prints the output of `joinery demo`, for a viewer at a terminal or for a pipe.

On a terminal, the lines are colored, and a progress line with a spinner is redrawn below them. A pipe gets plain lines
and no progress line. The variables NO_COLOR and CLICOLOR_FORCE override the choice of colors.

    The queue fills:                                       <- ``command``
    $ kubectl apply -f examples/scan-workers.yaml
       12.3 s  7 scan workers find no node                 <- ``say``
               scheduler: 0/18 nodes are available...      <- ``note`` and ``table``
            ⠹  machines boot and join                      <- ``progress``
"""

import os
import sys
import time
from collections.abc import Sequence
from typing import Final, TextIO

STYLES: Final = {
    "bold": "\x1b[1m",
    "dim": "\x1b[2m",
    "good": "\x1b[32m",  # green
    "bad": "\x1b[1;31m",  # bold red
    "money": "\x1b[33m",  # yellow
    "name": "\x1b[36m",  # cyan
}
"""The ANSI code of each style. ``svg_recording`` needs a color for each, too."""
PLAIN: Final = ""
"""The style that leaves text as it is."""
RESET: Final = "\x1b[0m"
INDENT: Final = " " * 11
"""As wide as the timestamp that ``Terminal.say`` prints, with the gap after it."""

_ERASE_LINE: Final = "\r\x1b[2K"
_SPINNER_FRAMES: Final = "⠋⠙⠹⠸⠼⠴⠦⠧⠇⠏"
_SPINNER_FRAMES_PER_SECOND: Final = 10
_MIN_COLUMNS: Final = 60
_DEFAULT_COLUMNS: Final = 100


class Terminal:
    """Prints the demo's lines. Every ``style`` is a key of ``STYLES``, or ``PLAIN``."""

    def __init__(self, out: TextIO | None = None, *, colour: bool | None = None, live: bool | None = None) -> None:
        """``colour`` turns colors on or off, and ``live`` the progress line. None decides by what ``out`` is."""
        self._out = out or sys.stdout
        is_terminal = self._out.isatty() and os.environ.get("TERM", "") != "dumb"
        self._shows_progress = is_terminal if live is None else live
        self._uses_color = _should_use_color(is_terminal=is_terminal) if colour is None else colour
        self._started_at = time.monotonic()
        self._is_progress_visible = False

    def paint(self, text: str, style: str) -> str:
        """Return the text in a style's color codes, or unchanged if colors are off."""
        if not self._uses_color or style == PLAIN:
            return text
        return f"{STYLES[style]}{text}{RESET}"

    def line(self, text: str = "") -> None:
        """Print a permanent line in place of the progress line."""
        self._erase_progress()
        self._out.write(f"{text}\n")
        self._out.flush()

    def say(self, message: str, style: str = PLAIN) -> None:
        """Print an event, prefixed with the seconds since the demo began."""
        elapsed_seconds = time.monotonic() - self._started_at
        timestamp = self.paint(f"{elapsed_seconds:7.1f} s", "dim")
        self.line(f"{timestamp}  {self.paint(message, style)}")

    def note(self, text: str, style: str = "dim") -> None:
        """Print an indented line that belongs to the one above it."""
        self.line(f"{INDENT}{self.paint(text, style)}")

    def command(self, text: str, remark: str = "") -> None:
        """Print a shell command as a user would type it, below an optional remark. The command is not run."""
        self.line()
        if remark:
            # ``str.capitalize`` would lowercase the rest, including words such as AWS.
            self.line(self.paint(f"{remark[0].upper()}{remark[1:]}:", "dim"))
        self.line(self.paint(f"$ {text}", "bold"))

    def heading(self, text: str) -> None:
        self.line()
        self.line(self.paint(text, "bold"))

    def table(self, rows: Sequence[tuple[str, ...]]) -> None:
        """Print rows as aligned columns. The first row is the header, and all rows must have as many cells."""
        aligned_columns = [_align_column(column) for column in zip(*rows, strict=True)]
        for index, cells in enumerate(zip(*aligned_columns, strict=True)):
            is_header = index == 0
            self.note("  ".join(cells).rstrip(), "dim" if is_header else PLAIN)

    def progress(self, text: str) -> None:
        """Show the text with a spinner on the progress line. The spinner only turns if this is called repeatedly."""
        if not self._shows_progress:
            return
        frame_number = int(time.monotonic() * _SPINNER_FRAMES_PER_SECOND)
        spinner = _SPINNER_FRAMES[frame_number % len(_SPINNER_FRAMES)]
        # The line must not wrap, because only its last row could be erased.
        max_length = max(_MIN_COLUMNS, _terminal_columns()) - 1
        progress_line = f"        {spinner}  {text}"[:max_length]
        self._out.write(_ERASE_LINE + self.paint(progress_line, "name"))
        self._out.flush()
        self._is_progress_visible = True

    def _erase_progress(self) -> None:
        if self._is_progress_visible:
            self._out.write(_ERASE_LINE)
            self._is_progress_visible = False


def _should_use_color(*, is_terminal: bool) -> bool:
    """Return whether to use colors: never with NO_COLOR (no-color.org), else on a terminal or with CLICOLOR_FORCE."""
    if os.environ.get("NO_COLOR"):
        return False
    return is_terminal or os.environ.get("CLICOLOR_FORCE", "0") != "0"


def _align_column(cells: tuple[str, ...]) -> list[str]:
    """Return a column's cells, header first, padded to one width. A column of numbers or prices is right-aligned."""
    width = max(len(cell) for cell in cells)
    _header, *values = cells
    is_numeric = all(value[:1].isdigit() or value.startswith("$") for value in values)
    return [cell.rjust(width) if is_numeric else cell.ljust(width) for cell in cells]


def _terminal_columns() -> int:
    try:
        return os.get_terminal_size().columns
    except OSError:
        return _DEFAULT_COLUMNS
