"""Writes the hours of the step `close` in the user's time zone, so that no NodePool closes during the working day."""

import os
from datetime import UTC, datetime, timedelta
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import tzlocal

from agent.manifests.validation.cron_schedules import is_time_zone
from agent.model import names
from agent.model.kubernetes import NodePool

_CLOSING_HOUR: Final = 20
_UTC_NAMES: Final = frozenset({"UTC", "UCT", "GMT", "Universal", "Zulu"})


def local_time_zone() -> str:
    """Return the name of the user's time zone, such as Asia/Seoul, or "" if it is not known."""
    try:
        zone = tzlocal.get_localzone_name()
    except ZoneInfoNotFoundError, ValueError:  # The computer's settings contradict each other, or name no zone.
        return ""
    if not zone or not is_time_zone(zone):
        return ""
    # Servers and containers run in UTC wherever their users work, so UTC counts only if the user asks for it.
    is_default = zone.removeprefix("Etc/") in _UTC_NAMES and os.environ.get("TZ") != zone
    return "" if is_default else zone


def zone_of_hours(pool: NodePool, user_zone: str) -> str:
    """Return the time zone in which the pool would be open from 08:00 to 20:00, or "" if it is not known."""
    return pool.meta.annotations.get(names.TIME_ZONE) or user_zone


def closing_annotations(pool: NodePool, user_zone: str, now: datetime) -> dict[str, str]:
    """Return the annotations that close the pool outside 08:00 to 20:00 on weekdays."""
    monday = now - timedelta(days=now.weekday())
    closes_at = monday.replace(hour=_CLOSING_HOUR, minute=0)
    if names.TIME_ZONE in pool.meta.annotations or not user_zone:
        return {names.CLOSED: _schedules(closes_at)}
    if not has_utc_schedules(pool):
        return {names.CLOSED: _schedules(closes_at), names.TIME_ZONE: user_zone}
    # A time zone would also shift the pool's other schedules, so the closing hours are converted to UTC instead.
    return {names.CLOSED: _schedules(closes_at.replace(tzinfo=ZoneInfo(user_zone)).astimezone(UTC))}


def has_utc_schedules(pool: NodePool) -> bool:
    """Return whether the pool has no time zone, but a disruption budget or headroom with a schedule."""
    if names.TIME_ZONE in pool.meta.annotations:
        return False
    return any(budget.schedule for budget in pool.budgets) or any(headroom.schedule for headroom in pool.headroom)


def _schedules(closes_at: datetime) -> str:
    """Return the value of joinery.sh/closed, given when it closes on Monday evening. In UTC, that may be a Tuesday."""
    is_monday = closes_at.weekday() == 0
    weeknights = "mon-thu" if is_monday else "tue-fri"
    weekend = "fri" if is_monday else "sat"
    time = f"{closes_at.minute} {closes_at.hour} * *"
    return f'[{{schedule: "{time} {weeknights}", duration: 12h}}, {{schedule: "{time} {weekend}", duration: 60h}}]'
