"""docs/start/from-cluster-autoscaler.md as a team would follow it: to the end, and with a rollback halfway."""

import re
from pathlib import Path

import pytest

from tests.migration.migration import SIZE, WANTED, ZONES, Migration

pytestmark = pytest.mark.timeout(1500)


def hand_over(there: Migration) -> None:
    """Import, a first pool with a small limit, then the limits of the groups, and no AZRebalance."""
    manifests = there.joinery("import", "asg")
    assert "userData" not in manifests  # theirs does nothing but join
    there.apply(re.sub(r"limits: \{nodes: 5\}", "limits: {nodes: 1}", manifests))
    there.sandbox.start_daemon()
    there.wait("a daemon that leads", lambda: "No daemon has been the leader" not in there.joinery("status"))
    for name in ZONES:
        there.limit(name, 5)
        there.type(
            f"aws autoscaling suspend-processes --region ap-northeast-2 --auto-scaling-group-name {name} "
            "--scaling-processes AZRebalance"
        )


def give_back(there: Migration, said: str) -> None:
    """Type what `joinery replace` says."""
    commands = re.findall(r"^  ((?:aws|kubectl) .*)$", said, re.MULTILINE)
    assert commands
    for command in commands:
        there.type(command)


def test_guide_migrates_two_auto_scaling_groups_without_violating_a_pdb(tmp_path: Path) -> None:
    with Migration(tmp_path).running() as there:
        old = there.old_nodes()
        hand_over(there)
        for zone in ZONES.values():
            nodes = there.old_nodes(zone)
            ahead = there.joinery("replace", "--dry-run", *nodes)
            assert ahead.endswith(f"nothing was changed\nNext:\n  joinery replace {' '.join(nodes)}\n")
            assert not any(there.nodes()[name]["spec"].get("unschedulable") for name in nodes)
            if zone == ZONES["workers-c"]:
                told = there.interrupted("replace", *nodes, after="is drained")
                assert told.endswith(f"The daemon continues the drain. Next:\n  joinery replace {' '.join(nodes)}\n")
                assert not any(there.nodes()[name]["spec"].get("unschedulable") is None for name in nodes)
            said = there.joinery("replace", *nodes)
            assert [f"node {name} is drained" in said for name in nodes] == [True] * SIZE
            give_back(there, said)
        there.wait("the end of the old Nodes", lambda: not set(old) & there.nodes().keys())
        there.wait("all pods", lambda: all(there.ready(name) == count for name, count in WANTED.items()))
        assert there.seen["web"] >= WANTED["web"] - 1
        assert there.seen["db"] >= WANTED["db"] - 1
        groups = there.client("autoscaling").describe_auto_scaling_groups()["AutoScalingGroups"]
        assert [group["DesiredCapacity"] for group in groups] == [0, 0]


def test_guide_rolls_back_a_half_finished_migration(tmp_path: Path) -> None:
    with Migration(tmp_path).running() as there:
        hand_over(there)
        first, *others = there.old_nodes(ZONES["workers-a"])
        give_back(there, there.joinery("replace", first))
        there.joinery("replace", "--undo", *others)
        there.type(
            "aws autoscaling set-desired-capacity --region ap-northeast-2 --auto-scaling-group-name workers-a "
            f"--desired-capacity {SIZE}"
        )
        there.wait("six old nodes", lambda: len(there.old_nodes()) == 2 * SIZE)
        there.delete_pools()
        there.wait("no node of Joinery's", lambda: len(there.nodes()) == 2 * SIZE)
        there.wait("all pods", lambda: all(there.ready(name) == count for name, count in WANTED.items()))
        assert there.seen["web"] >= WANTED["web"] - 1
        assert there.seen["db"] >= WANTED["db"] - 1
