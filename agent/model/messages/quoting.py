"""Makes foreign text, such as a name or another program's output, safe to put into a message for users.

A message is one line with commands in backticks, and users paste those commands. So foreign text must not break the
line, end a command early, or pass for a command itself.
"""

import re
import shlex
from collections.abc import Iterator
from typing import Final

QUOTATION_PATTERN: Final = r"“[^”]*”"
"""A regular expression for a result of ``quote_output``."""
_MAX_QUOTATION_LENGTH: Final = 400


def printable(text: str) -> str:
    """Replace unprintable characters with spaces. Names and messages from a cluster may contain any character."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else " " for char in text)


def shell_quote(*words: str) -> str:
    """Quote the words for a shell and join them, for use in a command inside a message."""
    # A backtick would end the command in the message, so it is written as Bash's escape sequence.
    # shlex has put such a word in single quotes, which are closed around the escape: 'a`b' becomes 'a'$'\x60''b'.
    return shlex.join(words).replace("`", r"'$'\x60''")


def quote_output(text: str) -> str:
    """Return another program's output in quotation marks, on one line, and shortened if it is long."""
    # A closing quotation mark in the text would end the quotation early.
    words = " ".join(printable(text).replace("”", '"').split())
    ellipsis = "…" if len(words) > _MAX_QUOTATION_LENGTH else ""
    return f"“{words[:_MAX_QUOTATION_LENGTH]}{ellipsis}”"


class PatternOutside:
    """A regular expression that does not look inside certain parts of a text, such as quotations."""

    def __init__(self, pattern: str, *, outside: str) -> None:
        # A part to skip is matched as a whole, so the search continues after its end.
        self._regex = re.compile(f"(?P<skipped>{outside})|(?:{pattern})")

    def find_all(self, text: str) -> Iterator[re.Match[str]]:
        return (match for match in self._regex.finditer(text) if match["skipped"] is None)
