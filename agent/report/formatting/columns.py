"""Aligns rows of text in columns."""

from collections.abc import Iterable, Sequence
from typing import Final

GAP: Final = "  "


def aligned(rows: Iterable[Sequence[str]]) -> list[str]:
    """Return one line per row, with the cells padded to form columns. Columns that are all empty are left out."""
    listed = list(rows)
    widths = [max(map(len, column)) for column in zip(*listed, strict=True)]
    return [
        GAP.join(cell.ljust(width) for cell, width in zip(row, widths, strict=True) if width).rstrip() for row in listed
    ]
