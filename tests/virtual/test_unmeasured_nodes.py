"""The daemon reports nodes that metrics-server omits, and its own missing permission, but not brief gaps."""

import pytest

from agent.report.status_problems import status_and_headline
from tests.virtual.models.api_server import NODES, stamp
from tests.virtual.models.components import condition
from tests.virtual.models.kubelets import Kubelets
from tests.virtual.ordinary.site import MINUTE, App, site


class Story:
    """Two fixed workers with one pod each, which metrics-server reads."""

    def __init__(self, cluster):
        self.cluster, self.run = cluster, lambda minutes: cluster.run(minutes * MINUTE)
        cluster.world.chore_seconds = MINUTE
        self.kubelets = Kubelets(cluster, lambda _: 100)
        self.node, _ = (cluster.add_fixed_worker("t3.medium") for _ in range(2))
        cluster.install(App("web", 2, 1200, 200))
        self.run(7)

    def leave_out(self, node):
        self.kubelets.is_scraped = lambda name: name != node

    def titles(self):
        return [line.partition("\n")[0] for line in self.cluster.chat.lines]

    def codes(self):
        return [trouble.code for trouble in self.cluster.world.processes[-1].status().trouble]

    def codes_within(self, minutes):
        """Let the time pass, and return all codes that the status has had meanwhile."""
        seen = set()
        for _ in range(2 * minutes):
            self.run(0.5)
            seen.update(self.codes())
        return seen


@pytest.fixture
def it():
    with site("t3") as cluster:
        yield Story(cluster)


def test_unmeasured_node_is_posted_once_across_an_outage_and_then_as_resolved(it):
    it.leave_out(it.node)
    it.run(10)
    title = f"metrics-server has no metrics for node {it.node}"
    assert it.titles() == [title]
    assert "port 10250" in it.cluster.chat.lines[0]
    assert status_and_headline(it.cluster.world.processes[-1].status()) == (False, title)

    it.kubelets.metrics_status = 503
    it.run(10)
    it.kubelets.metrics_status = 200
    it.run(6)
    assert it.titles() == [title]

    it.leave_out(None)
    it.run(14)
    assert [one.startswith("Resolved after") for one in it.titles()] == [False, True]


def test_missed_scrape_metrics_server_restart_and_new_node_are_not_reported(it):
    it.leave_out(it.node)
    seen = it.codes_within(2)
    it.leave_out(None)
    seen |= it.codes_within(1)
    it.kubelets.metrics_status = 503
    seen |= it.codes_within(2)
    it.kubelets.metrics_status = 200
    it.run(5)

    it.leave_out(new := it.cluster.add_fixed_worker("t3.medium"))
    ready = condition("Ready", "True") | {"lastTransitionTime": stamp(it.cluster.cluster.now())}
    it.cluster.cluster.change(f"/{NODES}/{new}", {"status": {"conditions": [ready]}})
    it.cluster.scale("web", 3)
    seen |= it.codes_within(5)
    assert new in it.cluster.nodes_of("web")
    assert seen == set()


def test_missing_metrics_permission_is_reported_with_its_fix(it):
    it.kubelets.may_read_metrics = False
    it.run(14)
    assert it.titles() == ["the daemon lacks permission to read pod metrics"]
    assert "`joinery install`" in it.cluster.chat.lines[0]
    it.kubelets.may_read_metrics = True
    it.run(6)
    assert it.codes() == []


@pytest.mark.parametrize("has_right", [True, False])
def test_cluster_without_metrics_server_reports_no_problem(it, has_right):
    it.kubelets.metrics_status, it.kubelets.may_read_metrics = 404, has_right
    assert it.codes_within(12) == set()


def test_long_metrics_server_outage_shows_in_status_but_is_not_posted(it):
    it.kubelets.metrics_status = 503
    it.run(14)
    assert (it.codes(), it.titles()) == (["MetricsUnreadable"], [])
