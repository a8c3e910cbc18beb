"""The status, metrics and web page show a problem for as long as it lasts, whatever the last cycle skipped."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from agent.report.serving.metrics import Metrics
from agent.report.serving.status_page import render_status_page
from agent.report.status_problems import problems_needing_attention, status_and_headline
from tests.virtual.models.api_server import PODS, path_of
from tests.virtual.models.controllers import IN_DEFAULT
from tests.virtual.models.network import Mishap
from tests.virtual.models.world import APPROVALS
from tests.virtual.ordinary.site import MINUTE, App, Site, site

GIANT = App("giant", 1, 64_000, 256, service=None)


@contextmanager
def cluster() -> Iterator[Site]:
    with site(sizes=["xlarge"]) as team:
        team.world.cycle_seconds, team.world.stretch_seconds = 1.0, 1.0
        yield team
        assert not team.failures()


def codes(team: Site) -> set[str]:
    return {one.code for one in problems_needing_attention(team.world.processes[-1].status())}


def queue(team: Site, seconds: int, look: Callable[[int], None], *, most: int) -> int:
    """Add a pod and look each second, and return how many of the looks followed a cycle that planned no node.

    The pods work off a queue, so only ``most`` exist at a time.
    """
    undecided = 0
    for second in range(seconds):
        pod = App("worker", cpu_milli=500, memory_mib=64).template().pod()
        team.cluster.put(f"{IN_DEFAULT}/pods/worker-{second}", pod)
        team.cluster.remove(f"{IN_DEFAULT}/pods/worker-{second - most}")
        team.run(1)
        undecided += not team.world.processes[-1].cycle_logger.last()[0].provision
        look(second)
    return undecided


def test_unschedulable_pod_and_reached_limit_are_always_shown_while_pods_keep_arriving():
    with cluster() as team:
        team.world.pool(limits={"cpu": 4})
        team.install(GIANT, App("web", 12, 500, 64, service=None))
        team.run(4 * MINUTE)
        daemon = team.world.processes[-1]
        metrics = Metrics("joinery", lambda: (*daemon.cycle_logger.last(), daemon.status()))

        def look(second: int) -> None:
            assert codes(team) == {"PodsRefused", "LimitExceeded"}
            if second % 7 == 0:  # at each moment of the batch window in turn
                fleet = daemon.status()
                assert b'id="headline" class="bad"' in render_status_page(
                    fleet, status_and_headline(fleet), (), {}, None
                )
                assert all(f'joinery_trouble{{code="{code}"}}'.encode() in metrics.text() for code in codes(team))

        assert queue(team, 600, look, most=15) > 300
        assert not any("Resolved after" in line for line in team.chat.lines)

        team.remove(GIANT)
        team.world.pool(limits={"cpu": 48})
        team.run(5)
        assert not codes(team)


def test_healthy_burst_of_pods_reports_no_problem():
    with cluster() as team:
        assert queue(team, 150, lambda _: codes(team) and pytest.fail(str(codes(team))), most=40) > 75


def pause(team: Site, is_paused: bool) -> None:
    team.cluster.put(APPROVALS, {"metadata": {}, "data": {"paused": "true"} if is_paused else {}})


def test_pause_does_not_resolve_problems_of_unschedulable_pod_or_blocked_node():
    with site(sizes=["xlarge"]) as team:
        team.install(GIANT, App("bare", 1, 100, 64, "Pod", service=None))
        team.run(4 * MINUTE)
        team.upgrade(0)
        team.world.until(lambda: "NodeKept" in codes(team), 60 * MINUTE, MINUTE)
        team.run(6 * MINUTE)
        pause(team, True)
        team.run(12 * MINUTE)
        assert codes(team) == {"Paused", "PodsRefused", "NodeKept"}
        assert not any("Resolved after" in line for line in team.chat.lines)

        team.remove(GIANT)
        team.run(MINUTE)
        assert codes(team) == {"Paused", "NodeKept"}
        [bare] = team.cluster.items(PODS)
        team.cluster.remove(path_of(PODS, bare))
        pause(team, False)
        team.run(MINUTE)
        assert not codes(team)


def test_unschedulable_pod_is_still_reported_while_ec2_is_down():
    with site(sizes=["xlarge"]) as team:
        team.install(GIANT)
        team.run(MINUTE)
        network = team.world.processes[-1].network
        network.mishap = lambda call: Mishap("unreachable") if call.service == "ec2" else None
        team.world.until(lambda: "Unreadable" in codes(team), 20 * MINUTE, 30)
        team.run(MINUTE)
        assert codes(team) >= {"Unreadable", "PodsRefused"}
