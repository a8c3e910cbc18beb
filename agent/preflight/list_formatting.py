"""Formats lists of names for the messages of `joinery check`, each of which should fit on one line."""

from collections.abc import Iterable
from typing import Final

_MAX_NAMES_SHOWN: Final = 3


def format_name_list(names: Iterable[str]) -> str:
    """Return the first few distinct names in sorted order, such as "a, b, c and 15 more". Returns "" for no names."""
    distinct_names = sorted(set(names))
    shown = ", ".join(distinct_names[:_MAX_NAMES_SHOWN])
    hidden_count = len(distinct_names) - _MAX_NAMES_SHOWN
    return f"{shown} and {hidden_count} more" if hidden_count > 0 else shown


def format_node_classes(names: Iterable[str]) -> str:
    """Return a text such as "EC2NodeClass default, gpu", with all the names in the given order."""
    return f"EC2NodeClass {', '.join(names)}"
