"""Renders the demo's colored terminal output as an SVG picture, because a README cannot show ANSI colors.

    CLICOLOR_FORCE=1 joinery demo | python -m agent.sim.demo.svg_recording > demo.svg

Only the color codes in ``terminal.STYLES`` are supported. The result depends on the text alone: it has no date, no
external fonts and no script.
"""

import re
import sys
from collections.abc import Iterator
from typing import Final, NamedTuple
from xml.sax.saxutils import escape

from agent.sim.demo.terminal import INDENT, PLAIN, RESET, STYLES

_FONT_PIXELS: Final = 13
_ROW_PIXELS: Final = 18
_COLUMN_PIXELS: Final = 7.85
"""The width of one character of the monospace font."""
_MARGIN_PIXELS: Final = 20
_TITLE_BAR_PIXELS: Final = 30
_COLUMNS: Final = 141
"""The width of the window. It fits every line of the demo except one long command."""

_FONT_FAMILY: Final = "ui-monospace,SFMono-Regular,Menlo,Consolas,'DejaVu Sans Mono',monospace"
_WINDOW_BUTTON_COLORS: Final = ("#ff5f57", "#febc2e", "#28c840")
"""The red, yellow and green dots in the title bar."""
_SVG_ATTRIBUTES_BY_STYLE: Final = {
    "bold": 'fill="#ffffff" font-weight="bold"',
    "dim": 'fill="#8b949e"',
    "good": 'fill="#56d364"',
    "bad": 'fill="#ff7b72" font-weight="bold"',
    "money": 'fill="#e3b341"',
    "name": 'fill="#79c0ff"',
}
"""It must have an entry for each of ``terminal.STYLES``."""

_ANSI_CODE: Final = re.compile("(\x1b\\[[0-9;]*m)")
"""Matches a color code. The group makes ``split`` return the codes along with the text between them."""
_STYLE_BY_ANSI_CODE: Final = {code: style for style, code in STYLES.items()}


class _Span(NamedTuple):
    """A piece of text in one style."""

    style: str
    """A key of ``STYLES``, or ``PLAIN``."""
    text: str


def render_svg(text: str, title: str) -> str:
    """Return an SVG document that shows the colored text in a terminal window. ``title`` is its accessible name."""
    rows: list[list[_Span]] = []
    for line in text.rstrip("\n").split("\n"):
        rows.extend(_wrap_line(line))

    width = round(_COLUMNS * _COLUMN_PIXELS) + 2 * _MARGIN_PIXELS
    height = _TITLE_BAR_PIXELS + len(rows) * _ROW_PIXELS + 2 * _MARGIN_PIXELS
    label = escape(title)
    elements = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" role="img" aria-label="{label}">',
        f"<title>{label}</title>",
        "<style>text{white-space:pre}</style>",  # Chromium ignores a group's xml:space, and would collapse the spaces
        f'<rect width="{width}" height="{height}" rx="8" fill="#0d1117"/>',
        *_window_buttons(),
        f'<g font-family="{_FONT_FAMILY}" font-size="{_FONT_PIXELS}" fill="#c9d1d9" xml:space="preserve">',
        *_text_elements(rows),
        "</g>",
        "</svg>",
    ]
    return "\n".join(elements) + "\n"


def _window_buttons() -> Iterator[str]:
    for index, color in enumerate(_WINDOW_BUTTON_COLORS):
        yield f'<circle cx="{22 + 18 * index}" cy="18" r="5.5" fill="{color}"/>'


def _text_elements(rows: list[list[_Span]]) -> Iterator[str]:
    """Yield a ``<text>`` element for each row that is not blank."""
    for index, row in enumerate(rows):
        if row:
            y = _TITLE_BAR_PIXELS + _MARGIN_PIXELS + index * _ROW_PIXELS
            content = "".join(_render_span(span) for span in row)
            yield f'<text x="{_MARGIN_PIXELS}" y="{y}">{content}</text>'


def _render_span(span: _Span) -> str:
    if span.style == PLAIN:
        return escape(span.text)
    return f"<tspan {_SVG_ATTRIBUTES_BY_STYLE[span.style]}>{escape(span.text)}</tspan>"


def _wrap_line(line: str) -> Iterator[list[_Span]]:
    """Yield the rows that the line takes in the window. All but the first are indented."""
    row: list[_Span] = []
    free_columns = _COLUMNS
    for span in _split_into_spans(line):
        remaining_text = span.text
        while len(remaining_text) > free_columns:
            # Break after the last space that fits, or else in the middle of the word.
            last_space = remaining_text.rfind(" ", 0, free_columns)
            break_at = last_space + 1 if last_space >= 0 else free_columns
            yield [*row, _Span(span.style, remaining_text[:break_at])]
            remaining_text = remaining_text[break_at:]
            row = [_Span(PLAIN, INDENT)]
            free_columns = _COLUMNS - len(INDENT)
        row.append(_Span(span.style, remaining_text))
        free_columns -= len(remaining_text)
    yield row


def _split_into_spans(line: str) -> Iterator[_Span]:
    """Split a line at its color codes. An unsupported code is treated as text."""
    style = PLAIN
    for part in _ANSI_CODE.split(line):
        if part == RESET:
            style = PLAIN
        elif part in _STYLE_BY_ANSI_CODE:
            style = _STYLE_BY_ANSI_CODE[part]
        elif part:
            yield _Span(style, part)


if __name__ == "__main__":
    sys.stdout.write(render_svg(sys.stdin.read(), "make demo: a queue fills, nodes launch, join and are removed"))
