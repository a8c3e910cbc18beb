"""`joinery demo`: a fast run of its scenario, its final checks, its bill and its output."""

import io
import re
from pathlib import Path
from typing import Any
from xml.etree import ElementTree as ET

import msgspec
import pytest

from agent.kube import api_paths
from agent.model import names
from agent.sim.aws.subprocess_client import ListedInstance
from agent.sim.demo.bill import Bill, format_dollars
from agent.sim.demo.checks import DemoObservations, evaluate_checks, fingerprint_fixed_nodes
from agent.sim.demo.story import DemoRunner, DemoScript
from agent.sim.demo.svg_recording import render_svg
from agent.sim.demo.terminal import Terminal
from agent.sim.example_manifests import load_example
from tests.sim.aws.server import Server
from tests.sim.rig import FEW, brisk_sandbox


def script(**more: Any) -> DemoScript:
    pool = load_example("worker-scalable.yaml")
    pool[0]["spec"]["disruption"]["consolidateAfter"] = "10m"  # so that no pod moves before the story says so
    return DemoScript(pool, load_example("scan-workers.yaml"), **more)


def told(
    folder: Path, server: Server, story: DemoScript, kind: type[DemoRunner] = DemoRunner, **capacity: int
) -> tuple[bool, str]:
    """Whether the story ended well, and all that was said."""
    out = io.StringIO()
    with brisk_sandbox(folder, server, *FEW) as sandbox:
        sandbox.ec2.capacity(**capacity)
        ended_well = kind(sandbox, story, Terminal(out)).run()
    return ended_well, out.getvalue()


def test_demo_succeeds_and_narrates_each_step(server: Server, tmp_path: Path) -> None:
    ended_well, said = told(tmp_path, server, script())
    assert ended_well, said
    said = re.sub(r"\n +", " ", said)
    scheduler = "0/3 nodes are available: 1 node(s) didn't match Pod's node affinity/selector, "
    for sentence in (
        "7 scan workers of 1 CPU and 2 GiB are unschedulable",
        f"scheduler: {scheduler}2 node(s) had untolerated taint(s).",
        "joinery launches on-demand t3.xlarge ap-northeast-2a of NodePool worker-scalable ($0.208/h)",
        "7 of 7 scan workers run, on 3 new nodes",
        "4 pods are left, scattered over nodes for $0.3640 an hour",
        "for $0.2080 an hour instead of $0.3640",
        "4. it ran the script of its EC2NodeClass",
        "a month, without disks and CPU credits",
        "ok  0 of Joinery's instances are left",
    ):
        assert sentence in said
    assert re.search(r"joinery drains node \S+: it (is|has been) empty", said)
    # Which of the two happens depends on the node that may be disrupted first.
    small_nodes_go = "fit on the remaining nodes, which saves" in said and "they run on one node" in said
    largest_is_replaced = "replaced by 1 new node at $0.0520/h" in said and "they run on 3 nodes" in said
    assert small_nodes_go or largest_is_replaced, said
    bill_rows = re.findall(r"(\d+) s +\$([\d.]+)/h +\$([\d.]+)", said)
    assert bill_rows, said
    for seconds, price, cost in bill_rows:
        assert int(seconds) * float(price) / 3600 == pytest.approx(float(cost), rel=0.02)
    assert "phase=" not in said
    assert " waits: " not in said
    assert " cannot be removed yet: " not in said
    assert " # " not in said
    assert "NOT SO" not in said
    assert "\x1b" not in said, "piped output is plain"


class LargeNodeFirst(DemoRunner):
    """Only the t3.xlarge may be consolidated, as when pods reached the other nodes a second later."""

    def _scale_to_half(self) -> None:
        self._annotate_small_nodes("true")
        super()._scale_to_half()
        self._annotate_small_nodes(None)

    def _annotate_small_nodes(self, do_not_disrupt: str | None) -> None:
        patch = {"metadata": {"annotations": {names.DO_NOT_DISRUPT: do_not_disrupt}}}
        for launched in self._launched_instances():
            if launched.type != "t3.xlarge":
                self._sandbox.api.merge_patch(api_paths.nodes(launched.id), patch)


@pytest.mark.slow
@pytest.mark.release
def test_demo_also_succeeds_if_the_large_node_is_replaced(server: Server, tmp_path: Path) -> None:
    ended_well, said = told(tmp_path, server, script(), LargeNodeFirst)
    assert ended_well, said
    assert "a node at $0.2080/h is replaced by 1 new node at $0.0520/h" in said
    assert "they run on 3 nodes for $0.2080 an hour instead of $0.3640" in said


@pytest.mark.slow
def test_demo_fails_without_ec2_capacity(server: Server, tmp_path: Path) -> None:
    ended_well, said = told(tmp_path, server, script(timeout_seconds=6.0), **{"*/*/*": 0})
    assert not ended_well
    assert "still waiting" in said
    assert "NOT SO  7 of 7 scan workers ran, on nodes that Joinery launched: 0 ran, on no node" in said


def instance(number: int, *, state: str = "running", ours: bool = False, **more: Any) -> ListedInstance:
    tags = {"joinery.sh/managed": "true"} if ours else {"joinery.sh/role": "base"}
    network = {"private_ip": "10.42.0.4", "private_dns": "ip-10-42-0-4"}
    facts = {"id": f"i-{number}", "state": state, "type": "t3.medium", "zone": "ap-northeast-2a", "user_data": ""}
    return ListedInstance(**(facts | network | more), launch_time="2026-11-25T12:00:00Z", tags=tags)


LEAK = instance(2, state="terminated", ours=True, user_data="token=abcdef.0123456789abcdef")
GOOD = DemoObservations(
    worker_count=2,
    worker_nodes=frozenset({"i-2"}),
    running_worker_count=2,
    fixed_before={"auth": ("uid-auth", ("domain",))},
    fixed_after={"auth": ("uid-auth", ("domain",))},
    instances=(instance(1), instance(2, state="terminated", ours=True)),
    fixed_instance_ids=frozenset({"i-1"}),
    nodeclaims=(),
    nodes=frozenset({"auth"}),
    pending_pods=(),
)


def test_expected_final_state_passes_every_check() -> None:
    assert [c.description for c in evaluate_checks(GOOD) if not c.passed] == []


@pytest.mark.parametrize(
    ("planted", "sentence"),
    [
        ({"running_worker_count": 1}, "2 of 2 scan workers ran"),
        ({"worker_nodes": frozenset({"auth"})}, "2 of 2 scan workers ran"),
        ({"worker_nodes": frozenset(), "running_worker_count": 0}, "2 of 2 scan workers ran"),
        (
            {
                "instances": (
                    instance(1),
                    instance(2, state="terminated", ours=True, user_data="abcdef.0123456789abcdef"),
                )
            },
            "no user data held a bootstrap token",
        ),
        ({"instances": (instance(1), instance(2, ours=True))}, "0 of Joinery's instances"),
        ({"nodeclaims": ("worker-1",)}, "0 NodeClaims"),
        ({"nodes": frozenset({"auth", "i-2"})}, "0 NodeClaims"),
        ({"pending_pods": ("scan-worker-1",)}, "0 pods are pending"),
        ({"fixed_after": {}}, "1 fixed nodes and their taints"),
        ({"fixed_after": {"auth": ("uid-other", ("domain",))}}, "1 fixed nodes and their taints"),
        (
            {"fixed_after": {"auth": ("uid-auth", ("domain", "karpenter.sh/disrupted"))}},
            "1 fixed nodes and their taints",
        ),
        (
            {"instances": (instance(1, state="stopped"), instance(2, state="terminated", ours=True))},
            "1 fixed instances run",
        ),
        ({"instances": (*GOOD.instances, instance(3))}, "1 fixed instances run"),
    ],
)
def test_each_injected_defect_fails_only_its_own_check(planted: dict[str, Any], sentence: str) -> None:
    [failed] = [c for c in evaluate_checks(msgspec.structs.replace(GOOD, **planted)) if not c.passed]
    assert failed.description.startswith(sentence)
    assert failed.found


def test_checks_fail_if_nothing_was_launched() -> None:
    nothing = msgspec.structs.replace(GOOD, instances=(instance(1),), worker_nodes=frozenset(), running_worker_count=0)
    assert sum(not c.passed for c in evaluate_checks(nothing)) == 3


def test_joinery_label_on_a_fixed_node_is_detected() -> None:
    node = {"metadata": {"name": "auth", "uid": "u", "labels": {"karpenter.sh/nodepool": "x"}}, "spec": {}}
    assert fingerprint_fixed_nodes((node,), frozenset({"auth"})) == {"auth": ("u", ("karpenter.sh/nodepool",))}


def test_instance_is_billed_per_second_with_a_one_minute_minimum() -> None:
    bill = Bill()
    assert bill.update([instance(1, ours=True), instance(2, ours=True)], 0.0) == []
    ended = bill.update([instance(1, state="terminated", ours=True), instance(2, ours=True)], 10.0)
    assert [e.instance.id for e in ended] == ["i-1"]
    minute = round(0.052e9 / 60)
    assert bill.entries["i-1"].cost_nano(7200.0) == minute
    assert bill.entries["i-2"].cost_nano(7200.0) == round(2 * 0.052e9)
    assert bill.cost_nano(30.0) == 2 * minute
    assert [entry.billed_seconds(7200.0) for entry in bill.entries.values()] == [60, 7200]


def test_hourly_price_of_original_nodes_excludes_their_replacement() -> None:
    bill = Bill()
    bill.update([instance(1, ours=True), instance(2, ours=True)], 0.0)
    bill.update([instance(1, state="terminated", ours=True), instance(2, ours=True), instance(3, ours=True)], 10.0)
    nodes_of_the_workers = ["i-1", "i-1", "i-2"]
    assert format_dollars(bill.hourly_nano(nodes_of_the_workers)) == "$0.1040"


def test_interactive_terminal_has_colors_and_a_live_progress_line() -> None:
    out = io.StringIO()
    terminal = Terminal(out, colour=True, live=True)
    terminal.progress("waiting for something")
    terminal.say("done", "good")
    assert "waiting for something" in out.getvalue()
    assert out.getvalue().endswith("\x1b[32mdone\x1b[0m\n")
    assert "\r\x1b[2K" in out.getvalue(), "the line that changes is wiped before one that stays"


@pytest.mark.parametrize(
    ("environment", "coloured"),
    [({}, False), ({"CLICOLOR_FORCE": "1"}, True), ({"CLICOLOR_FORCE": "1", "NO_COLOR": "1"}, False)],
)
def test_environment_variables_force_or_disable_color(
    environment: dict[str, str], coloured: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("NO_COLOR", "CLICOLOR_FORCE"):
        monkeypatch.delenv(name, raising=False)
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    out = io.StringIO()
    Terminal(out).say("x", "good")
    assert ("\x1b[" in out.getvalue()) is coloured


def test_svg_preserves_text_and_colors_and_wraps_long_lines() -> None:
    drawn = render_svg("\x1b[32mok\x1b[0m  a <b> & c\n" + "x" * 130 + " " + "y" * 20 + "\n", "demo")
    root = ET.fromstring(drawn)
    texts = [t for t in root.iter() if t.tag.endswith("}text")]
    assert ["".join(t.itertext()) for t in texts] == ["ok  a <b> & c", "x" * 130 + " ", " " * 11 + "y" * 20]
    assert texts[0][0].get("fill") == "#56d364"
    assert drawn == render_svg("\x1b[32mok\x1b[0m  a <b> & c\n" + "x" * 130 + " " + "y" * 20 + "\n", "demo"), (
        "the same text, the same picture"
    )
