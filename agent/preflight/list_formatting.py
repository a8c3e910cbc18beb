"""Names several things in one line of `joinery check`."""

from collections.abc import Iterable
from typing import Final

_MOST_NAMED: Final = 3


def listing(names: Iterable[str]) -> str:
    """Return the first few of the distinct names, such as "a, b, c and 15 more"."""
    distinct = sorted(set(names))
    more = len(distinct) - _MOST_NAMED
    return ", ".join(distinct[:_MOST_NAMED]) + (f" and {more} more" if more > 0 else "")


def classes(names: Iterable[str]) -> str:
    """Return "EC2NodeClass" followed by all of these names."""
    return f"EC2NodeClass {', '.join(names)}"
