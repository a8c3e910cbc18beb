"""Formats money, fractions, resources, durations and times, so that all output shows them in the same way."""

from collections.abc import Collection, Mapping
from datetime import datetime, timedelta
from typing import Final

from agent.report.formatting import causes

# Durations in seconds.
MINUTE: Final = 60
HOUR: Final = 3600
DAY: Final = 86_400

_BYTE_UNITS: Final = (("Ti", 40), ("Gi", 30), ("Mi", 20), ("Ki", 10))
"""Each suffix with its power of two, largest first."""
_SIZE_DECIMAL_BELOW: Final = 10
"""A size below this number of its unit is shown with one decimal: 1.5Gi, but 12Gi."""
_COUNT_DECIMAL_BELOW: Final = 100
"""The same for other resources, such as CPU cores."""
_CENTS_BELOW_USD: Final = 1000


def usd(amount: float) -> str:
    """Format dollars, with more decimals for smaller amounts: ``$1,204``, ``$8.31``, ``$0.104``."""
    magnitude = abs(amount)
    if magnitude >= _CENTS_BELOW_USD:
        decimals = 0
    elif magnitude >= 1 or magnitude == 0:
        decimals = 2
    else:
        decimals = 3
    sign = "-" if amount < 0 else ""
    return f"{sign}${magnitude:,.{decimals}f}"


def format_estimate_prefix(is_estimate: bool) -> str:
    """Return the prefix "about " for an estimated amount, or "" for a known amount."""
    return "about " if is_estimate else ""


def percent(share: float) -> str:
    """Format a fraction as a whole percentage: 0.25 is ``25%``."""
    return f"{100 * share:.0f}%"


def format_resource_amount(resource: str, value: float) -> str:
    """Format an amount of a resource: memory and storage with a unit (``1.5Gi``), the others as a plain number."""
    if resource in {"memory", "ephemeral-storage"}:
        return _format_bytes(value)
    needs_decimal = value % 1 != 0 and value < _COUNT_DECIMAL_BELOW
    return f"{value:.1f}" if needs_decimal else f"{value:.0f}"


def _format_bytes(byte_count: float) -> str:
    for suffix, exponent in _BYTE_UNITS:
        unit_bytes = 1 << exponent
        if abs(byte_count) >= unit_bytes:
            size = byte_count / unit_bytes
            needs_decimal = size < _SIZE_DECIMAL_BELOW and size % 1 != 0
            return f"{size:.1f}{suffix}" if needs_decimal else f"{size:.0f}{suffix}"
    return f"{byte_count:.0f}"


def format_age(since: datetime | None, now: datetime) -> str:
    """Format the time since ``since`` like kubectl's ages (``45s``, ``12m``, ``3d``); empty if ``since`` is None."""
    return format_short_duration((now - since).total_seconds()) if since is not None else ""


def format_short_duration(seconds: float) -> str:
    """Format a duration in the largest unit that fits at least twice: ``90s``, ``2m``, ``36h``, ``2d``."""
    whole_seconds = max(0, int(seconds))
    for suffix, unit_seconds in (("d", DAY), ("h", HOUR), ("m", MINUTE)):
        if whole_seconds >= 2 * unit_seconds:
            return f"{whole_seconds // unit_seconds}{suffix}"
    return f"{whole_seconds}s"


def step_name(step: str) -> str:
    """Return the display name of a step of a node's startup: ``firstPod`` is ``first pod``."""
    return step.replace("firstPod", "first pod").replace("ready", "Ready")


def format_step_durations(steps: Mapping[str, int]) -> str:
    """Format the durations of a node's startup steps: ``request 2s, boot 14s``."""
    return ", ".join(f"{step_name(step)} {seconds}s" for step, seconds in steps.items())


def format_clock_time(moment: datetime, now: datetime) -> str:
    """Format a UTC time as ``HH:MM``, adding the weekday or the date if it is far from ``now``."""
    distance = abs(moment - now)
    if distance < timedelta(hours=20):
        return f"{moment:%H:%M}"
    if distance < timedelta(days=6):
        return f"{moment:%a %H:%M}"
    return f"{moment:%Y-%m-%d %H:%M}"


def cause_name(cause: causes.Cause) -> str:
    """Return the display name of a cause of cost. A workload, such as ``Deployment shop/cart``, keeps its name."""
    kind, key = causes.split_cause(cause)
    match kind:
        case causes.NODE_POOL | causes.CAPACITY_BUFFER:
            return f"the headroom of {cause}"
        case causes.OTHERS:
            return f"various workloads in namespace {namespace_of(cause)}" if key else "everything else"
        case causes.EMPTY_NODES:
            return f"empty nodes of NodePool {key}"
        case causes.BAKING:
            return "image baking"
        case causes.TRY:
            return "joinery try"
        case causes.UNRECORDED:
            return "causes that were not recorded"
        case _:
            return cause


def namespace_of(cause: causes.Cause) -> str:
    """Return the namespace of a cause of cost, such as ``Deployment shop/cart``, or "" if it has none."""
    _, key = causes.split_cause(cause)
    namespace, _, _ = key.rpartition("/")
    return namespace


def format_first_and_count(names: Collection[str]) -> str:
    """Return the alphabetically first name and the number of others: ``web-1 (+2)``."""
    first = min(names)
    return first if len(names) == 1 else f"{first} (+{len(names) - 1})"
