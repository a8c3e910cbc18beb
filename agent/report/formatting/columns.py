"""Aligns rows of text in columns, as kubectl does in its tables."""

from collections.abc import Iterable, Sequence
from typing import Final

COLUMN_GAP: Final = "  "
"""The space between two columns."""


def align_columns(rows: Iterable[Sequence[str]]) -> list[str]:
    """Return one line per row, with the cells padded to form columns. Columns that are all empty are left out.

    Raises ``ValueError`` unless all rows have the same number of cells.
    """
    table = list(rows)
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]

    lines = []
    for row in table:
        cells = [cell.ljust(width) for cell, width in zip(row, widths, strict=True) if width]
        lines.append(COLUMN_GAP.join(cells).rstrip())
    return lines
