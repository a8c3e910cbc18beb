"""The step `close` closes NodePools during the user's night, and leaves their other schedules as they are."""

import os
import subprocess
import sys
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
import yaml
from msgspec.structs import replace

from agent.core.state.cron_windows import is_window_open
from agent.model import names
from agent.model.kubernetes import ClosedWindow, DisruptionBudget, Headroom
from agent.report.costs import advice_json, step_script
from agent.report.costs.closing_hours import closing_annotations
from tests.build import NOW, amounts, meta, pool
from tests.report.costs.advice_helpers import screen_of
from tests.report.costs.pools_file_helpers import step_that_changes_pools

WEEKDAYS_FROM_8_TO_20 = [(day, hour) for day in range(5) for hour in range(8, 20)]
ZONES = ["Asia/Seoul", "America/Los_Angeles", "Asia/Kolkata", "Pacific/Kiritimati", "Pacific/Pago_Pago", "UTC"]


def open_hours(annotations, zone):
    """Return the weekdays and hours at which a pool with these annotations is open, on a clock in this zone."""
    windows = []
    for window in yaml.safe_load(annotations[names.CLOSED_WINDOWS]):
        windows.append(ClosedWindow(window["schedule"], int(window["duration"].removesuffix("h")) * 3600))
    monday = datetime(NOW.year, NOW.month, NOW.day, tzinfo=ZoneInfo(zone)) - timedelta(days=NOW.weekday())
    hours = []
    for number in range(7 * 24):
        time = monday + timedelta(hours=number)
        if not any(is_window_open(window, time, annotations.get(names.TIME_ZONE, "")) for window in windows):
            hours.append((time.weekday(), time.hour))
    return hours


@pytest.mark.parametrize("zone", ZONES)
def test_a_pool_gets_the_users_time_zone_and_is_open_during_the_working_day(zone):
    annotations = closing_annotations(pool(), zone, NOW)

    assert annotations[names.TIME_ZONE] == zone
    assert open_hours(annotations, zone) == WEEKDAYS_FROM_8_TO_20


@pytest.mark.parametrize("zone", ZONES)
@pytest.mark.parametrize(
    "fields",
    [
        {"budgets": (DisruptionBudget("0", "0 9 * * *", 3600),)},
        {"headroom": (Headroom(1, amounts("1", "1Gi"), "0 9 * * *", 3600),)},
    ],
)
def test_a_pool_with_schedules_in_utc_gets_no_time_zone_but_the_same_hours(zone, fields):
    annotations = closing_annotations(pool(**fields), zone, NOW)

    assert names.TIME_ZONE not in annotations
    assert open_hours(annotations, zone) == WEEKDAYS_FROM_8_TO_20


def test_a_pool_keeps_its_own_time_zone():
    own_zone = {names.TIME_ZONE: "Europe/Berlin"}

    annotations = closing_annotations(pool(meta=meta("workers", annotations=own_zone)), "Asia/Seoul", NOW)

    assert open_hours(own_zone | annotations, "Europe/Berlin") == WEEKDAYS_FROM_8_TO_20


def test_the_screen_and_the_script_show_the_time_zone():
    report, step = step_that_changes_pools("close")

    assert "shut down at night (Asia/Seoul)" in "\n".join(screen_of(report))
    sentence = "# NodePool workers runs from 08:00 to 20:00 on weekdays, in the time zone Asia/Seoul."
    assert sentence in step_script.script(report, step)


def test_without_a_time_zone_the_json_has_no_commands_that_close_a_pool():
    report, _ = step_that_changes_pools("close")

    steps = advice_json.document(replace(report, time_zone=""))["steps"]

    assert [step["name"] for step in steps if not step["commands"]] == ["close"]


@pytest.mark.slow
@pytest.mark.parametrize(("variable", "zone"), [("Asia/Seoul", "Asia/Seoul"), ("UTC", "UTC"), (":UTC", "")])
def test_utc_is_the_users_time_zone_only_if_tz_names_it(variable, zone):
    """The library reads the zone once in a process."""
    program = "from agent.report.costs.closing_hours import local_time_zone; print(local_time_zone())"

    output = subprocess.check_output([sys.executable, "-c", program], env=os.environ | {"TZ": variable}, text=True)

    assert output == f"{zone}\n"
