"""Finds the commands in a one-line message for users.

A command stands in backticks. If it destroys something, a *warning* in parentheses follows it:

    to drop the volume: `kubectl delete pvc db` (this destroys the data of db)

Nothing inside a quotation of another program's output counts as a command.
"""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from agent.model.messages.quoting import QUOTATION_PATTERN, PatternOutside

COMMAND_START_PATTERN: Final = (
    r"(?:kubectl|joinery|systemctl|journalctl|aws|terraform|apt-get|dnf) [a-z-]|ssh USER@|sh \S"
)
"""Matches the start of a command, such as "kubectl get", "sh setup.sh" or, literally, "ssh USER@".

Backticks alone prove nothing: other programs put words in them.
"""
_IAM_STATEMENTS_START: Final = re.escape("[{")
"""Users copy a JSON list of IAM statements too, so it counts as a command."""
_WARNING_START: Final = " (this destroys "
_WARNING_END: Final = ")"

_COMMAND_PATTERN: Final = f"(?:{COMMAND_START_PATTERN}|{_IAM_STATEMENTS_START})[^`]*"
_WARNING_PATTERN: Final = f"{re.escape(_WARNING_START)}[^()]*{re.escape(_WARNING_END)}"
_MARKED_COMMAND: Final = PatternOutside(
    f"`(?P<command>{_COMMAND_PATTERN})`(?P<warning>{_WARNING_PATTERN})?", outside=QUOTATION_PATTERN
)


class Segment(NamedTuple):
    """A piece of a message: some text, and the command that follows it."""

    text: str
    command: str = ""
    """Without its backticks. It is "" in the last segment of a message."""
    warning: str = ""
    """Exactly as it follows the command, or "" if the command is harmless."""

    @property
    def destroys(self) -> str:
        """What the warning names, such as "the data of db"."""
        return self.warning.removeprefix(_WARNING_START).removesuffix(_WARNING_END)


def format_warning(destroys: str) -> str:
    """Return the warning to append to a command. It is found again only if ``destroys`` has no parentheses."""
    return f"{_WARNING_START}{destroys}{_WARNING_END}"


def split_at_commands(line: str) -> list[Segment]:
    """Return a segment for each command, and always a last one with the remaining text. Only the backticks are lost."""
    segments = []
    start = 0
    for match in _MARKED_COMMAND.find_all(line):
        segments.append(Segment(line[start : match.start()], match["command"], match["warning"] or ""))
        start = match.end()
    segments.append(Segment(line[start:]))
    return segments


def strip_command_markup(line: str) -> str:
    """Return the line without its commands' backticks and warnings, for a program that runs the commands."""
    return "".join(segment.text + segment.command for segment in split_at_commands(line))


def text_and_commands(line: str) -> Iterator[tuple[str, str]]:
    """Yield (the text before a command, that command), and finally (the remaining text, ""), for HTML.

    A command's warning begins the next text.
    """
    previous_warning = ""
    for segment in split_at_commands(line):
        yield previous_warning + segment.text, segment.command
        previous_warning = segment.warning
