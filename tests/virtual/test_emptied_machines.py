"""Warnings about fixed workers that `joinery replace` has drained but that nobody has terminated."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.model import names
from agent.report.serving.reporter import Reporter
from agent.report.status_document import DaemonStatus
from tests.chat import Chat
from tests.virtual.models.api_server import NODES
from tests.virtual.models.daemon import Process
from tests.virtual.models.world import ZONES, World

HOUR = 3600.0


class Team:
    """A team whose three fixed workers `joinery replace` has just emptied."""

    def __init__(self, world: World, chat: Chat) -> None:
        self.world, self.chat = world, chat
        world.listing_seconds = world.chore_seconds = HOUR
        world.watch_seconds = 4 * HOUR
        world.supervise("one", self._report)
        world.run(60)
        kind = world.types()["t3.xlarge"]
        self.machines = [world.cloud.start(kind.name, ZONES[0], {}) for _ in range(3)]
        for one in self.machines:
            world.components.add_node(one.id, f"aws:///{one.zone}/{one.id}", [], (kind.capacity, kind.allocatable), one)
            world.cluster.change(f"/{NODES}/{one.id}", {"metadata": {"labels": {names.INSTANCE_TYPE: kind.name}}})
            world.components.make_ready(one.id)
            world.components.deploy(f"app-{one.id}", 1, cpu="500m", memory="500Mi")
        world.run(60)
        self.nodes = [f"/{NODES}/{one.id}" for one in self.machines]
        for node in self.nodes:
            world.cluster.change(node, {"metadata": {"labels": {names.REPLACE_LABEL: ""}}})
        world.until(self._are_all_emptied, HOUR, step=20)

    def give_back(self, number: int) -> None:
        self.world.cloud.end(self.machines[number])
        self.world.run(HOUR)
        self.world.cluster.remove(self.nodes[number])

    def titles(self) -> list[str]:
        return [line.partition("\n")[0] for line in self.chat.lines]

    def _are_all_emptied(self) -> bool:
        return all(
            self.world.cluster.get(n)["metadata"]["labels"][names.REPLACE_LABEL] == names.REPLACE_DRAINED
            for n in self.nodes
        )

    def _report(self, process: Process) -> None:
        def running() -> DaemonStatus:
            return DaemonStatus("1", leading=process.leadership.leading())

        def report() -> None:
            while True:
                reporting.post_problems()
                self.world.fibers.sleep(HOUR / 4)

        settings = self.world.settings
        reporting = Reporter(
            settings, process.cycle_logger, process.api, running, process.problems, clock=process.clock
        )
        process.spawn(report, "reporting")


@pytest.fixture
def team(tmp_path: Path) -> Iterator[Team]:
    settings = {"listenAddress": "none", "observeRecord": str(tmp_path / "record"), "leaseDurationSeconds": 300}
    with Chat() as chat, World(1, idle_seconds=HOUR, webhookUrl=chat.url, **settings) as world:
        yield Team(world, chat)


def test_forgotten_drained_fixed_workers_get_one_warning_even_across_daemon_restarts(team: Team) -> None:
    for hours in (24, 23):
        team.world.run(hours * HOUR)
        team.world.processes[-1].kill()
    assert team.titles() == []
    for hours in (3, 12):
        team.world.run(hours * HOUR)
        team.world.processes[-1].kill()
    team.world.run(2 * HOUR)

    assert team.titles() == ["3 drained instances seem forgotten, costing $456 a month"]
    assert f"`joinery replace {' '.join(sorted(one.id for one in team.machines))}`" in team.chat.lines[0]


def test_drained_fixed_workers_that_are_terminated_or_annotated_get_no_warning(team: Team) -> None:
    team.world.run(24 * HOUR)
    team.give_back(0)
    team.give_back(1)
    team.world.cluster.change(team.nodes[2], {"metadata": {"annotations": {names.DO_NOT_DISRUPT: "true"}}})
    team.world.run(26 * HOUR)
    team.give_back(2)

    assert team.titles() == []


def test_uncordon_by_kured_gets_one_warning_across_restarts_until_node_is_drained_again(team: Team) -> None:
    title = f"node {team.machines[0].id} is no longer safe to terminate"
    team.world.cluster.change(team.nodes[0], {"spec": {"unschedulable": None}})
    team.world.run(HOUR)
    team.world.processes[-1].kill()
    team.world.run(HOUR)
    assert names.REPLACE_LABEL not in team.world.cluster.get(team.nodes[0])["metadata"]["labels"]
    [warning] = team.titles()
    assert warning.lower() == title

    team.world.cluster.change(team.nodes[0], {"metadata": {"labels": {names.REPLACE_LABEL: ""}}})
    team.world.run(2 * HOUR)
    assert team.world.cluster.get(team.nodes[0])["metadata"]["labels"][names.REPLACE_LABEL] == names.REPLACE_DRAINED
    [_warning, all_clear] = team.titles()
    assert title in all_clear
