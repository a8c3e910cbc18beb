"""Shows a temporary status line on standard error while a slow command runs."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import click


@contextmanager
def progress() -> Iterator[Callable[[str], None]]:
    """Yield a function that sets the status line, if there is a terminal. The line is cleared when the block ends."""

    def show_status(text: str) -> None:
        if sys.stderr.isatty():
            # Erase the old line, and return the cursor to the start, so that the next output overwrites this text.
            click.echo(f"\x1b[K{text}\r", err=True, nl=False)

    try:
        yield show_status
    finally:
        show_status("")
