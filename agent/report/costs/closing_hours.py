"""Computes the annotations with which the step `close` of `joinery cost` shuts NodePools down outside working hours.

A pool is *closed*, and has no nodes, during the cron windows in its annotation joinery.sh/closed. The step keeps it
open from 08:00 to 20:00 on weekdays. Those hours must be in the user's time zone; in UTC, a pool in Seoul would be
closed for most of the working day.

A pool has one time zone for all its schedules, in another annotation, and UTC is the default. If the pool has that
annotation, it is respected. Otherwise the step sets it, unless that would shift the pool's existing schedules.
"""

import os
from datetime import UTC, datetime, timedelta
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import tzlocal

from agent.manifests.validation.cron_schedules import is_time_zone
from agent.model import names
from agent.model.kubernetes import NodePool

_CLOSING_HOUR: Final = 20
"""The working hours also appear in ``_schedules``, ``step_script._opening_hours`` and ``OPEN_HOURS_PER_WEEK``."""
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


def closing_time_zone(pool: NodePool, user_zone: str) -> str:
    """Return the time zone in which the pool would be open from 08:00 to 20:00, or "" if it is not known."""
    return pool.meta.annotations.get(names.TIME_ZONE) or user_zone


def closing_annotations(pool: NodePool, user_zone: str, now: datetime) -> dict[str, str]:
    """Return the annotations that close the pool outside 08:00 to 20:00 on weekdays.

    ``user_zone`` is "" if it is not known. ``now`` decides whether daylight saving time applies in a conversion to UTC.
    """
    monday = now - timedelta(days=now.weekday())
    closes_at = monday.replace(hour=_CLOSING_HOUR, minute=0)  # a wall-clock time: ``_schedules`` ignores its zone
    if names.TIME_ZONE in pool.meta.annotations or not user_zone:
        return {names.CLOSED_WINDOWS: _schedules(closes_at)}
    if not has_utc_schedules(pool):
        return {names.CLOSED_WINDOWS: _schedules(closes_at), names.TIME_ZONE: user_zone}
    # A time zone would also shift the pool's other schedules, so the closing hours are converted to UTC instead.
    closes_at_utc = closes_at.replace(tzinfo=ZoneInfo(user_zone)).astimezone(UTC)
    return {names.CLOSED_WINDOWS: _schedules(closes_at_utc)}


def has_utc_schedules(pool: NodePool) -> bool:
    """Return whether the pool has no time zone, but a schedule for a disruption budget or headroom (spare capacity)."""
    if names.TIME_ZONE in pool.meta.annotations:
        return False
    return any(budget.schedule for budget in pool.budgets) or any(headroom.schedule for headroom in pool.headroom)


def _schedules(closes_at: datetime) -> str:
    """Return the value of joinery.sh/closed: 12 hours on each of four weeknights, and 60 hours over the weekend.

    ``closes_at`` is the closing time on Monday evening. After a conversion to UTC, it may fall on a Tuesday: 20:00 in
    Los Angeles in winter gives "0 4 * * tue-fri" and "0 4 * * sat".
    """
    is_monday = closes_at.weekday() == 0
    weeknights = "mon-thu" if is_monday else "tue-fri"
    weekend = "fri" if is_monday else "sat"
    time = f"{closes_at.minute} {closes_at.hour} * *"
    return f'[{{schedule: "{time} {weeknights}", duration: 12h}}, {{schedule: "{time} {weekend}", duration: 60h}}]'
