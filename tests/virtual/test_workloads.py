"""The daemon treats each common kind of workload as `joinery workloads` predicts, in consolidation and drift."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from agent.core.forecast.effects_on_workloads import WorkloadAssessment, assess_workloads
from agent.model import names
from tests.virtual.models.api_server import PODS, path_of
from tests.virtual.models.controllers import is_deleted
from tests.virtual.ordinary.site import MINUTE, Site
from tests.virtual.workloads_helpers import DISPOSABLE, METRICS, OPTED_IN, Chart, make_old, oversized

STAYS, RESTARTED, HANDED_OVER, IN_TURN, FINISHES = "stays", "restarted", "handed over", "in turn", "finishes"
LONG_ENOUGH = 12 * MINUTE
"""For a move of any workload here."""


def answer(team: Site, name: str = "app") -> WorkloadAssessment:
    """Return what the command says of the snapshot that the daemon takes next."""
    team.run(30)
    snapshot, _ = team.world.processes[-1].cycle_logger.last()
    [one] = assess_workloads(snapshot, lambda pod: pod.meta.labels.get("app") == name)
    return one


def saving(team: Site) -> None:
    team.run(LONG_ENOUGH)


def upgrade(team: Site) -> None:
    team.upgrade(LONG_ENOUGH)
    team.run(MINUTE)  # the last pod may still be starting


def observed(team: Site, move: Callable[[Site], None], name: str = "app") -> str:
    """Return what the workload's users see of the move."""

    def pods() -> set[str]:
        return {pod["metadata"]["uid"] for pod in team.controllers.pods_of(name) if not is_deleted(pod)}

    start, old = team.now, pods()
    assert len(team.nodes_of(name)) == team.apps[name].replicas
    move(team)
    assert len(team.nodes_of(name)) == len(old)
    if pods() == old:
        return STAYS
    assert pods().isdisjoint(old), "only some pods have moved"
    if team.fewest_nodes(name, start) == 0:
        return RESTARTED
    return IN_TURN if len(old) > 1 else HANDED_OVER


STATEFUL, MEMBERS = Chart("StatefulSet"), Chart("StatefulSet", 2, image="prometheus")
CHARTS: dict[tuple[str, str, str], dict[str, Chart]] = {
    (HANDED_OVER, STAYS, HANDED_OVER): {
        "server": Chart(),
        "server with scratch space": Chart(empty_dir="/tmp"),
    },
    (HANDED_OVER, HANDED_OVER, HANDED_OVER): {
        "exporter": Chart(port=METRICS),
        "exporter without a probe": Chart(port=METRICS, has_probe=False),
        "server with disposable files": Chart(empty_dir="/data", annotations=DISPOSABLE),
        "cache that has opted in": Chart(image="redis", empty_dir="/data", annotations=OPTED_IN),
    },
    (STAYS, STAYS, HANDED_OVER): {
        "server without a probe": Chart(has_probe=False),
    },
    (STAYS, STAYS, RESTARTED): {
        "server on a volume": Chart(storage="ebs"),
        "server on a volume without a probe": Chart(storage="ebs", has_probe=False),
        "store on a volume": Chart(image="mysql", storage="ebs"),
        "store on a volume without a probe": Chart(image="postgres", storage="ebs", has_probe=False),
        "recreated server": Chart(strategy="Recreate"),
        "stateful server": replace(STATEFUL, storage="ebs"),
        "stateful server without a probe": replace(STATEFUL, has_probe=False),
        "database": replace(STATEFUL, image="mariadb", storage="ebs", budget={"maxUnavailable": 1}),
        "database without a probe": replace(STATEFUL, image="redis", storage="ebs", has_probe=False),
    },
    (RESTARTED, RESTARTED, RESTARTED): {
        "worker": Chart(port=None, has_probe=False),
        "controller": Chart(port=None),
    },
    (IN_TURN, IN_TURN, IN_TURN): {
        "servers": Chart(replicas=3),
        "servers without a probe": Chart(replicas=2, has_probe=False),
        "workers": Chart(replicas=2, port=None, has_probe=False),
        "controllers": Chart(replicas=2, port=None),
        "members on volumes": replace(MEMBERS, storage="ebs"),
        "members with disposable files": replace(MEMBERS, empty_dir="/tsdb", annotations=DISPOSABLE),
    },
    (STAYS, STAYS, IN_TURN): {
        "operator's primary and standby": Chart("Cluster", 2),
        "operator's primary whose budget has no owner": Chart("Cluster", 2, owns_budget=False),
    },
    (STAYS, STAYS, STAYS): {
        "worker with a strict budget": Chart(port=None, has_probe=False, budget={"minAvailable": 1}),
        "server with files": Chart(empty_dir="/data"),
        "store without a probe": Chart(image="metabase", has_probe=False),
        "store by its port": Chart(port={"port": 7700}),
        "recreated store with files": Chart(strategy="Recreate", image="prometheus", empty_dir="/data"),
        "stateful server with files": replace(STATEFUL, empty_dir="/work"),
        "controller with files": Chart(port=None, empty_dir="/data"),
        "members with files": replace(MEMBERS, empty_dir="/tsdb", budget={"minAvailable": 1}),
        "operator's only instance": Chart("Cluster"),
        "database on its node's disk": replace(STATEFUL, storage="local-path"),
    },
}
"""By what becomes of them in a saving on their first day, in a later saving, and in an upgrade."""
CASES = [pytest.param(chart, *ends, id=name) for ends, charts in CHARTS.items() for name, chart in charts.items()]


@pytest.mark.parametrize(("chart", "young", "old", "upgraded"), CASES)
def test_daemon_treats_each_workload_as_joinery_workloads_predicts(chart, young, old, upgraded):
    with oversized(chart.install) as team:
        assert (answer(team).on_consolidation.outcome, observed(team, saving)) == (young, young)
    with oversized(chart.install) as team:
        make_old(team)
        assert (answer(team).on_consolidation.outcome, observed(team, saving)) == (old, old)
        assert (answer(team).on_drift.outcome, observed(team, upgrade)) == (upgraded, upgraded)


def test_without_hand_over_single_replica_is_restarted_by_upgrade_but_not_consolidation():
    with oversized(Chart().install, hand_over=False) as team:
        assert (answer(team).on_consolidation.outcome, observed(team, saving)) == (STAYS, STAYS)
        assert (answer(team).on_drift.outcome, observed(team, upgrade)) == (RESTARTED, RESTARTED)


@pytest.mark.parametrize(
    ("owner", "retries", "is_old", "move", "expected"),
    [
        ("EphemeralRunner", 0, False, saving, FINISHES),
        ("EphemeralRunner", 0, False, upgrade, FINISHES),
        ("Job", 0, False, upgrade, FINISHES),
        ("Job", 6, False, saving, RESTARTED),
        ("Job", 6, True, saving, FINISHES),
        ("Job", 6, True, upgrade, RESTARTED),
    ],
)
def test_job_finishes_or_restarts_as_joinery_workloads_predicts(owner, retries, is_old, move, expected):
    def submit(team):
        team.work.submit(owner, LONG_ENOUGH, retries=retries, metadata={"labels": {"app": "app"}})

    with oversized(submit) as team:
        if is_old:
            make_old(team)
        said = answer(team)
        move(team)
        assert (said.on_consolidation if move is saving else said.on_drift).outcome == expected
        assert team.work.ends == {"finished" if expected == FINISHES else "restarted": 1}


@pytest.mark.parametrize("neighbour", [Chart(empty_dir="/data"), Chart(image="redis")], ids=["emptyDir", "memory"])
def test_allow_downtime_does_not_evict_a_pod_with_data_until_it_is_marked_disposable(neighbour):
    with oversized(Chart(name="webhook", port={"port": 443}).install, neighbour.install) as team:
        make_old(team)
        team.annotate_pool({names.ALLOW_DOWNTIME: "true"})
        assert (answer(team).on_consolidation.outcome, observed(team, saving)) == (STAYS, STAYS)
        assert "may have data" in team.what_keeps(*team.nodes())

        [pod] = team.controllers.pods_of("app")
        team.cluster.change(path_of(PODS, pod), {"metadata": {"annotations": DISPOSABLE}})
        assert answer(team).on_consolidation.outcome == observed(team, saving)
        assert list(team.nodes().values()) == ["m5.large"]
