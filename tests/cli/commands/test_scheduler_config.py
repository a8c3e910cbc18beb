"""Default spread constraints, from kube-scheduler's files or the settings to a plan."""

import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from agent import settings
from agent.cli.commands.scheduler_config import scheduler_config
from agent.model import names
from tests.cli.commands.plan_files_helpers import deployment
from tests.cli.commands.scheduler_config_helpers import BY_ZONE, profile, static_pod
from tests.report.example_plans import pool, run, written

BY_HOST = {"maxSkew": 1, "topologyKey": names.HOSTNAME, "whenUnsatisfiable": "ScheduleAnyway"}


def copy(folder: Path, *profiles: dict[str, Any], flags: tuple[str, ...] = ("--config=/config/own.yaml",)) -> Result:
    written(folder, "own.yaml", {"kind": "KubeSchedulerConfiguration", "profiles": profiles})
    options = ["--manifest", static_pod(folder, *flags), "--out", str(folder / "scheduler.yaml")]
    return CliRunner().invoke(scheduler_config, options, catch_exceptions=False)


def loaded(folder: Path, **own: Any) -> list[tuple[str, str]]:
    read = settings.load(written(folder, "agent.yaml", {"clusterName": "team", "region": "eu-west-1", **own}))
    assert read.default_spread_constraints is not None
    return [(one.scheduler_name, one.topology_key) for one in read.default_spread_constraints]


@pytest.mark.parametrize("flags", [("--config=/config/own.yaml",), ("--config", "/config/own.yaml", "--v=2")])
def test_the_constraints_that_each_profile_enforces_become_settings(tmp_path: Path, flags: tuple[str, ...]) -> None:
    off = {"multiPoint": {"disabled": [{"name": "PodTopologySpread"}]}}
    profiles = (
        profile(BY_ZONE, BY_HOST),
        profile(BY_ZONE, schedulerName="batch"),
        profile(BY_ZONE, schedulerName="dense", plugins=off),
    )
    assert copy(tmp_path, *profiles, flags=flags).exit_code == 0
    assert loaded(tmp_path) == [("default-scheduler", names.ZONE), ("batch", names.ZONE)]
    assert loaded(tmp_path, defaultSpreadConstraints=[BY_HOST]) == [("default-scheduler", names.HOSTNAME)]
    assert loaded(tmp_path, defaultSpreadConstraints=[]) == []


def test_a_scheduler_that_no_longer_has_a_configuration_has_no_constraints(tmp_path: Path) -> None:
    copy(tmp_path, profile(BY_ZONE))
    assert copy(tmp_path, profile(BY_ZONE), flags=()).exit_code == 0
    assert loaded(tmp_path) == []


@pytest.mark.parametrize(
    ("constraint", "flag", "words"),
    [
        (BY_ZONE | {"maxSkew": 0}, "--config=/config/own.yaml", "own.yaml: defaultConstraints: maxSkew: must be"),
        (BY_ZONE, "--config=/config/missing.yaml", "missing.yaml: cannot be read: no such file"),
        (BY_ZONE, "--config=/config/pod.yaml", "pod.yaml: kind is Pod, but must be KubeSchedulerConfiguration"),
        (BY_ZONE, "--config=/elsewhere/own.yaml", "is not on a hostPath volume"),
    ],
)
def test_invalid_scheduler_config_is_reported_and_previous_copy_is_kept(
    tmp_path: Path, constraint: dict[str, Any], flag: str, words: str
) -> None:
    copy(tmp_path, profile(BY_ZONE))
    done = copy(tmp_path, profile(constraint), flags=(flag,))
    assert done.exit_code == 1
    assert words in done.stderr
    assert loaded(tmp_path) == [("default-scheduler", names.ZONE)]


def test_plan_applies_default_spread_constraints_to_deployment(tmp_path: Path) -> None:
    files = ("-f", written(tmp_path, "web.json", deployment({})), "-f", written(tmp_path, "pool.json", pool()))
    assert "Plan: 1 to launch" in run(*files).stdout
    assert "Plan: 2 to launch" in run(*files, "--set", f"defaultSpreadConstraints={json.dumps([BY_ZONE])}").stdout
