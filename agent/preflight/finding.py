"""The result of a check, which is one line of `joinery check`."""

from typing import Literal

import msgspec

from agent.report.status_document import Trouble

Level = Literal["ok", "warn", "fail", "unknown"]
"""``fail``: Joinery cannot work. ``warn``: it can, but something needs attention. ``unknown``: not checkable."""


class Finding(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a check found, and how to fix it if it is a problem."""

    check: str
    level: Level
    message: str
    fix: str = ""

    @classmethod
    def of(cls, check: str, trouble: Trouble) -> "Finding":
        """Return a warning in the words of `joinery status`, whose last clause is the remedy."""
        message, _, fix = trouble.message.rpartition("; ")
        return cls(check, "warn", message, fix)


class Untried(Finding, frozen=True, omit_defaults=True):
    """An "unknown" that a sound installation has too, and that `joinery try` settles. Only `-v` prints it in full."""


class Remark(Finding, frozen=True, omit_defaults=True):
    """An "ok" that is worth knowing, and so is printed as a note even without `-v`."""
