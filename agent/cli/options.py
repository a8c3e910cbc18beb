"""Click options and parameter types that several commands share.

Nearly every command imports this module, so its own imports must be fast.
"""

import re
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

import click

from agent.model.durations import DurationError, parse_duration

SETTINGS: Final = "/etc/joinery/agent.yaml"
"""The default path of the daemon's settings file.

It is repeated from ``agent.settings``, because importing that module takes longer than all of `joinery status`.
A test in tests/cli/commands/test_status.py checks that the two are equal.
"""
SETTINGS_VARIABLE: Final = "JOINERY_SETTINGS"
STDIN: Final = "-"
"""The file name that stands for standard input or output."""

settings_option = click.option(
    "--settings",
    default=SETTINGS,
    envvar=SETTINGS_VARIABLE,
    show_default=True,
    metavar="FILE",
    help="The daemon's settings file; also set by $JOINERY_SETTINGS.",
)


record_option = click.option(
    "--record",
    metavar="FILE",
    type=click.Path(path_type=Path),
    help="The history file to read.  [default: the one that the daemon writes]",
)


_DAYS_AND_REMAINDER: Final = re.compile(r"(?:([0-9]{1,4})d)?(.*)", re.ASCII)
"""Splits ``1d12h`` into ``1`` and ``12h``. Go's durations have no unit for days."""


class Since(click.ParamType[datetime]):
    """A point in time, given in RFC 3339 or as a duration before now, such as ``7d`` or ``1d12h``."""

    name = "time"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> datetime:
        """Return the point in time that the value means. Fails with a usage error if the value is malformed.

        A duration is counted back from now. A time without a time zone is taken as UTC.
        """
        text = str(value)
        try:
            return datetime.now(UTC) - _parse_days_and_duration(text)
        except DurationError:
            pass  # it may be a timestamp instead
        try:
            timestamp = datetime.fromisoformat(text)
        except ValueError:
            self.fail(f'"{text}" is neither a duration such as 7d nor a time such as 2026-03-01T08:00:00Z', param, ctx)
        return timestamp if timestamp.tzinfo is not None else timestamp.replace(tzinfo=UTC)


def _parse_days_and_duration(text: str) -> timedelta:
    """Parse a Go duration that may also begin with days, such as ``1d12h``. Raises ``DurationError``."""
    match = _DAYS_AND_REMAINDER.fullmatch(text)
    if match is None or match[1] is None:
        return timedelta(seconds=parse_duration(text))
    days, remainder = match.groups()
    return timedelta(days=int(days), seconds=parse_duration(remainder or "0"))


def parse_object_references(
    _context: click.Context, _parameter: click.Parameter, values: tuple[str, ...]
) -> tuple[tuple[str, str], ...]:
    """Parse KIND/NAME values into (kind, name), with the kind in lower case and singular. This is a click callback."""
    pairs = []
    for text in values:
        kind, _, name = text.partition("/")
        if not kind or not name:
            raise click.BadParameter(f'"{text}" is not of the form KIND/NAME, such as nodepool/default')
        pairs.append((_normalize_kind(kind), name))
    return tuple(pairs)


def _normalize_kind(kind: str) -> str:
    """Accept kubectl's spellings of a kind: ``nodepools`` and ``NodePool.karpenter.sh`` both become ``nodepool``."""
    word = kind.partition(".")[0].lower()
    if word.endswith("sses"):  # ec2nodeclasses
        return word.removesuffix("es")
    if word.endswith("ss"):  # ec2nodeclass, which is singular already
        return word
    return word.removesuffix("s")
