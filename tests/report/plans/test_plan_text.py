"""The text output of `joinery plan`: launches, disruptions, unschedulable pods, notes and the summary."""

from pathlib import Path
from typing import Any

import pytest

from agent.core.decide import decide
from agent.report.plans.plan_text import MAX_UNCONSOLIDATABLE_ROWS, format_hourly_price, render
from tests.core.disruption.rules_disruption_helpers import own, running
from tests.core.disruption.rules_disruption_helpers import world as fleet
from tests.report.example_plans import claim, node, pod, pool, run, world


def test_each_launch_disruption_and_unschedulable_pod_has_a_line_before_the_summary(tmp_path: Path) -> None:
    there = [claim("a", "aws:///eu-west-1a/i-1"), node("i-1", "aws:///eu-west-1a/i-1")]
    wanting = [pod(n, nodeSelector={"karpenter.sh/capacity-type": "spot"}) for n in ("b", "a")]
    lost = [pod(f"lost-{n}", nodeSelector={"none": "such"}) for n in range(3)]
    shown = run(*world(tmp_path, pool(), *there, *wanting, *lost)).stdout
    lines = [" ".join(line.split()) for line in shown.splitlines()]
    assert [line.split()[:2] for line in lines[:-1]] == [
        ["+", "launch"],
        ["+", "launch"],
        ["-", "disrupt"],
        ["x", "unschedulable"],
    ]
    assert "spot m5.large eu-west-1b" in lines[0]
    assert "$0.041/h pool default 1 pending pod: default/a" in lines[0]
    assert "i-1 (m5.large)" in lines[2]
    assert "-$0.107/h pool default node i-1 is empty" in lines[2]
    assert "default/lost-0 (+2)" in lines[3]
    assert lines[-1] == (
        "Plan: 2 to launch, 1 to disrupt, 0 blocked, 0 pods fit on existing nodes, 3 pods unschedulable. "
        "Joinery's nodes cost $0.107/h now, $0.082/h afterwards (-$0.025/h), "
        "0.0% above the lower bound of $0.082/h: no cheaper nodes would fit the pods."
    )


def test_blocked_nodes_show_their_blocker_and_reused_nodes_show_their_pods(tmp_path: Path) -> None:
    held = node("i-1", "aws:///eu-west-1a/i-1")
    held["metadata"]["annotations"] = {"karpenter.sh/do-not-disrupt": "true"}
    shown = run(*world(tmp_path, pool(), claim("a", "aws:///eu-west-1a/i-1"), held)).stdout
    assert "! keep  i-1  pool default  Empty, but node i-1 is annotated karpenter.sh/do-not-disrupt" in shown
    used = run(*world(tmp_path, pool(), claim("a", "aws:///eu-west-1a/i-1"), held, pod("web"))).stdout
    assert "= use  node i-1  has free capacity for 1 pod: default/web" in used
    assert "1 pod fits on existing nodes" in used


def test_static_nodepool_node_without_pending_pods_shows_why_it_is_launched(tmp_path: Path) -> None:
    shown = run(*world(tmp_path, pool(replicas=2), pod("a")))
    lines = [" ".join(line.split()) for line in shown.stdout.splitlines()]
    assert lines[0] == "+ launch spot m5.large eu-west-1b $0.041/h pool default 1 pending pod: default/a"
    assert lines[1] == (
        "+ launch spot m5.large eu-west-1b $0.041/h pool default "
        "NodePool default is below its target of 2 nodes; adding 2"
    )


@pytest.mark.parametrize(
    ("count", "lines"), [(MAX_UNCONSOLIDATABLE_ROWS, MAX_UNCONSOLIDATABLE_ROWS), (MAX_UNCONSOLIDATABLE_ROWS + 1, 1)]
)
def test_many_nodes_that_are_well_packed_share_a_line(count: int, lines: int) -> None:
    full = (own(n, running(f"a{n}", cpu="1900m", memory="3Gi"), kind="t3.medium") for n in range(count))
    there = fleet(*full)
    shown = render(there, decide(there)).splitlines()
    assert sum("! keep" in line for line in shown) == lines


def test_static_nodepool_that_gets_fewer_nodes_than_its_replicas_is_reported(tmp_path: Path) -> None:
    wanted = [{"key": "kubernetes.io/arch", "operator": "In", "values": ["arm64"]}]
    static = pool(replicas=2)
    static["spec"]["template"]["spec"]["requirements"] = wanted
    shown = run(*world(tmp_path, static))
    assert shown.stderr == (
        "note: NodePool default is below its target of 2 nodes, but none can be launched: no available instance type "
        "meets the NodePool's requirement kubernetes.io/arch=arm64 (they have amd64); change that requirement\n"
    )
    held = run(*world(tmp_path, pool(replicas=2)), "--set", "maxNodes=1")
    assert (
        "note: NodePool default gets fewer nodes than its spec.replicas: "
        "Joinery has as many nodes as maxNodes allows (1)" in held.stderr
    )
    assert "fewer nodes" not in run(*world(tmp_path, pool(replicas=2))).stderr


@pytest.mark.parametrize(
    ("nano", "text"),
    [
        (0, "$0.000/h"),
        (41_600_000, "$0.042/h"),
        (1_900_000, "$0.0019/h"),
        (22_504_000_000, "$22.504/h"),
        (1, "$0.000000001/h"),
    ],
)
def test_money_has_three_decimals_or_as_many_as_a_small_amount_needs(nano: int, text: str) -> None:
    assert format_hourly_price(nano) == text


def _shy(name: str) -> dict[str, Any]:
    term = {"labelSelector": {"matchLabels": {"app": "shy"}}, "topologyKey": "kubernetes.io/hostname"}
    preferred = [{"weight": 1, "podAffinityTerm": term}]
    found = pod(name, affinity={"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}})
    found["metadata"]["labels"] = {"app": "shy"}
    found["spec"]["containers"][0]["resources"]["requests"] = {"cpu": "100m", "memory": "64Mi"}
    return found


def test_cost_of_scheduling_preferences_is_reported_when_it_is_high(tmp_path: Path) -> None:
    asked = world(tmp_path, pool(), _shy("a"), _shy("b"))
    assert (
        run(*asked).stdout.splitlines()[-1]
        == "respecting scheduling preferences costs $0.041/h more than ignoring them"
    )
    assert "preferences" not in run(*asked, "--set", "preferencePolicy=Ignore").stdout
    assert "preferences" not in run(*world(tmp_path, pool(), _shy("a"))).stdout
