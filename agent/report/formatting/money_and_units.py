"""Formats money, shares, resources, durations and times for people."""

from collections.abc import Collection, Mapping
from datetime import datetime, timedelta
from typing import Final

MINUTE, HOUR, DAY = 60, 3600, 86_400
_BYTES: Final = (("Ti", 40), ("Gi", 30), ("Mi", 20), ("Ki", 10))
_SMALL: Final = 10
_MANY: Final = 100


def usd(amount: float) -> str:
    """Format dollars, with more decimals for smaller amounts: ``$1,204``, ``$8.31``, ``$0.104``."""
    size = abs(amount)
    decimals = 0 if size >= 1000 else 2 if size >= 1 or not size else 3  # noqa: PLR2004 - thousands need no cents
    sign = "-" if amount < 0 else ""
    return f"{sign}${size:,.{decimals}f}"


def about(is_estimate: bool) -> str:
    """Return the word that goes before an estimated amount, or "" for a known amount."""
    return "about " if is_estimate else ""


def percent(share: float) -> str:
    """Format a fraction as a whole percentage: 0.25 is ``25%``."""
    return f"{100 * share:.0f}%"


def amount(resource: str, value: float) -> str:
    """Format an amount of a resource: memory and storage with a unit (``1.5Gi``), the others as a plain number."""
    if resource in {"memory", "ephemeral-storage"}:
        for suffix, bits in _BYTES:
            if abs(value) >= 1 << bits:
                size = value / (1 << bits)
                return f"{size:.1f}{suffix}" if size < _SMALL and size % 1 else f"{size:.0f}{suffix}"
        return f"{value:.0f}"
    return f"{value:.1f}" if value % 1 and value < _MANY else f"{value:.0f}"


def lasted(since: datetime | None, now: datetime) -> str:
    """Format the time since ``since`` like kubectl's ages (``45s``, ``12m``, ``3d``); empty if ``since`` is None."""
    return span((now - since).total_seconds()) if since is not None else ""


def span(seconds: float) -> str:
    """Format a duration in the largest unit that fits at least twice: ``90s``, ``2m``, ``36h``, ``2d``."""
    whole = max(0, int(seconds))
    for unit, size in (("d", DAY), ("h", HOUR), ("m", MINUTE)):
        if whole >= 2 * size:
            return f"{whole // size}{unit}"
    return f"{whole}s"


def step_name(step: str) -> str:
    """Return the name of a step of a node's start for people: ``firstPod`` is ``first pod``."""
    return step.replace("firstPod", "first pod").replace("ready", "Ready")


def step_seconds(steps: Mapping[str, int]) -> str:
    """Format the steps of a node's start: ``request 2s, boot 14s``."""
    return ", ".join(f"{step_name(step)} {seconds}s" for step, seconds in steps.items())


def clock(moment: datetime, now: datetime) -> str:
    """Format a UTC time as ``HH:MM``, adding the weekday or the date if it is far from ``now``."""
    away = abs(moment - now)
    if away < timedelta(hours=20):
        return f"{moment:%H:%M}"
    return f"{moment:%a %H:%M}" if away < timedelta(days=6) else f"{moment:%Y-%m-%d %H:%M}"


def cause_name(cause: str) -> str:
    """Return a cause of cost for people. A NodePool or a CapacityBuffer stands for its headroom."""
    kind, _, key = cause.partition(" ")
    match kind:
        case "NodePool" | "CapacityBuffer":
            return f"the headroom of {cause}"
        case "Others":
            return f"various workloads in namespace {namespace_of(cause)}" if key else "everything else"
        case "EmptyNodes":
            return f"empty nodes of NodePool {key}"
        case "Baking":
            return "image baking"
        case "Try":
            return "joinery try"
        case "Unrecorded":
            return "causes that were not recorded"
        case _:
            return cause


def namespace_of(cause: str) -> str:
    """Return the namespace of a cause of cost, such as ``Deployment shop/cart``, or "" if it has none."""
    return cause.partition(" ")[2].rpartition("/")[0]


def first_and_count(names: Collection[str]) -> str:
    """Return the alphabetically first name and the number of others: ``web-1 (+2)``."""
    first = min(names)
    return first if len(names) == 1 else f"{first} (+{len(names) - 1})"
