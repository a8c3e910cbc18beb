"""An operator's database loses no write, and its capacity is reserved while its pod is recreated."""

import pytest

from tests.virtual.checks import history as h
from tests.virtual.histories.pods import apart
from tests.virtual.models.components import Joining
from tests.virtual.models.controllers import IN_DEFAULT
from tests.virtual.models.postgres import Postgres
from tests.virtual.models.workloads import START_SECONDS, Deployment
from tests.virtual.ordinary.site import site


@pytest.fixture
def team():
    with site("m5", "spot", sizes=["large", "xlarge"], interruptionQueue="notices") as running:
        yield running


class Database(Postgres):
    """A database behind a Service, with a client that writes every second."""

    most_away = most_nodes = 0

    def __init__(self, team, instances, *, is_apart=False, start=15, grace=1800, **about):
        extra = apart("pg", required=True) if is_apart else {}
        template = Deployment("pg", instances, "400m", "1Gi", {START_SECONDS: str(start)}, grace, extra=extra)
        super().__init__(team.world, team.controllers, template, **about)
        team.cluster.put(f"{IN_DEFAULT}/services/pg", {"metadata": {}, "spec": {"selector": {"app": "pg"}}})
        team.world.until(self.is_whole, 1500, 10)
        self.waited_for_a_node = set()
        self._keep_writing()
        team.run(60)

    def _keep_writing(self):
        self.write()
        self.most_away = max(self.most_away, self.template.replicas - len(self.serving()))
        self.most_nodes = max(self.most_nodes, self.world.fleet().total())
        self.waited_for_a_node.update(self.world.pending())
        self.world.fibers.after(1, self._keep_writing)


def reclaim(team, *nodes):
    team.world.components.joining = lambda _: Joining(boot_seconds=15)
    for node in nodes:
        team.world.cloud.take_back(team.world.cloud.instances[node])
    team.run(600)


def remove_empty_nodes_at_once(team):
    team.world.pool(disruption={"consolidateAfter": "0s", "budgets": [{"nodes": "100%"}]})


def launches(team):
    return sum(isinstance(one, h.Launched) and one.ours for one in team.world.record.history)


@pytest.mark.parametrize(
    ("instances", "about"),
    [(2, {"start": 50}), (2, {"start": 110, "grace": 30}), (3, {"start": 80}), (2, {"start": 110, "is_apart": True})],
    ids=["one node", "short grace period", "three instances", "two notices"],
)
def test_a_spot_notice_for_primary_and_standby_loses_no_write(team, instances, about):
    database = Database(team, instances, **about)

    reclaim(team, *team.nodes())

    assert database.is_whole()
    assert database.lost_writes == 0


def test_a_spot_notice_for_the_primary_alone_is_a_switchover(team):
    database = Database(team, 2, is_apart=True)

    reclaim(team, database.serving()[database.primary])

    assert (database.promotions, database.lost_writes, len(team.evictions(0))) == (1, 0, 1)


@pytest.mark.parametrize(("delay", "outlives_node"), [(10, True), (90, False)])
def test_the_replacement_waits_for_a_pod_that_is_created_late(team, delay, outlives_node):
    database = Database(team, 1, delay_seconds=delay)
    remove_empty_nodes_at_once(team)
    if outlives_node:
        team.world.components.stuck.add("default/pg-0")

    reclaim(team, *team.nodes())

    assert database.is_whole()
    assert launches(team) == 2


@pytest.mark.parametrize("delay", [6, 100])
def test_old_node_is_retained_for_rollback_of_a_pod_that_is_recreated_late(team, delay):
    Database(team, 1, has_budgets=False, delay_seconds=delay)
    [old] = team.nodes()
    team.world.components.has_image = lambda _pod, node: node == old

    assert team.upgrade(900) == {old}
    assert len(team.evictions(0)) == 1


def test_database_deleted_during_rescheduling_does_not_block_node_removal(team):
    database = Database(team, 1, has_budgets=False)
    remove_empty_nodes_at_once(team)
    team.upgrade(0)
    team.world.until(lambda: team.evictions(0), 600, 5)

    database.scale(0)
    team.run(database.smart_shutdown_seconds + 330)

    assert team.nodes() == {}


@pytest.mark.parametrize("instances", [2, 3])
def test_standbys_on_the_primarys_node_are_evicted_one_by_one_once_capacity_is_ready(team, instances):
    database = Database(team, instances, delay_seconds=20)
    remove_empty_nodes_at_once(team)
    assert len(team.nodes()) == 1

    assert not team.upgrade(1200)
    team.world.until(database.is_whole)

    assert (database.most_away, database.lost_writes, database.waited_for_a_node) == (1, 0, set())
    assert launches(team) == 1 + len(team.nodes())


def test_drift_evicts_one_database_pod_at_a_time_although_pdbs_show_evictions_first(team):
    database = Database(team, 3, is_apart=True)
    team.world.cycle_seconds = 0.5
    team.cluster.eviction_seconds = 2.5

    assert not team.upgrade(2400)
    team.world.until(database.is_whole)

    assert (database.promotions, database.most_away, database.most_nodes) == (1, 1, 4)


def test_each_database_pod_reuses_the_node_of_the_job_that_initialized_its_volume(team):
    Database(team, 3, is_apart=True, fill_seconds=20)

    assert launches(team) == 3
