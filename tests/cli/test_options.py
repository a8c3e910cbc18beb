"""Options that several commands have."""

import subprocess
import sys
from datetime import UTC, datetime, timedelta

import click
import pytest

from agent.cli.commands.plan import plan
from agent.cli.options import Since, parse_object_references


@pytest.mark.parametrize(
    ("text", "back"),
    [
        ("24h", timedelta(hours=24)),
        ("7d", timedelta(days=7)),
        ("1d12h", timedelta(hours=36)),
    ],
)
def test_since_option_accepts_hours_or_days(text: str, back: timedelta) -> None:
    first = datetime.now(UTC)
    since = Since().convert(text, None, None)
    assert first <= since + back <= datetime.now(UTC)


@pytest.mark.parametrize("text", ["7", "d", "7d7", "7dd", "-7d", "99999d", "yesterday"])
def test_invalid_since_value_is_rejected_with_example(text: str) -> None:
    with pytest.raises(click.BadParameter, match=r"neither a duration such as 7d nor a time such as 2026-"):
        Since().convert(text, None, None)


@pytest.mark.parametrize(
    ("written", "kind"),
    [
        ("NodePool", "nodepool"),
        ("nodepools", "nodepool"),
        ("nodepool.karpenter.sh", "nodepool"),
        ("ec2nodeclass", "ec2nodeclass"),
        ("ec2nodeclasses.karpenter.k8s.aws", "ec2nodeclass"),
    ],
)
def test_objects_are_named_as_kubectl_prints_them(written: str, kind: str) -> None:
    (option,) = (each for each in plan.params if each.name == "removed")
    assert parse_object_references(click.Context(plan), option, (f"{written}/a",)) == ((kind, "a"),)


@pytest.mark.parametrize("command", ["plan", "check"])
def test_file_argument_without_f_option_gets_hint(command: str) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "agent", command, "pool.yaml"], capture_output=True, text=True, check=False
    )
    assert done.returncode == 64
    assert done.stderr.endswith("(pool.yaml)\nUse -f to specify files.\n")
