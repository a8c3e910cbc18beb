"""Evictions and hand-overs are recorded per pod, with the disruption reason and the workload's unavailability."""

from contextlib import contextmanager

from agent.report.records.history_record import history_path
from agent.report.records.object_history import RecordedHistory
from agent.report.serving.reporter import Reporter
from agent.report.status_document import DaemonStatus
from tests.virtual.models.api_server import CLAIMS, PODS, path_of
from tests.virtual.ordinary.site import MINUTE, App, site


@contextmanager
def recording(folder, *apps):
    """Yield a cluster in which the applications run, and whose daemon keeps its record."""
    with site(handOver=True, listenAddress="none", observeRecord=str(folder / "observed.jsonl")) as cluster:
        process, world = cluster.world.processes[-1], cluster.world
        reporting = Reporter(
            world.settings, process.cycle_logger, process.api, lambda: DaemonStatus("1"), clock=process.clock
        )

        def record():
            while True:
                reporting.record_costs()
                world.fibers.sleep(5)

        process.spawn(record, "history")
        cluster.install(*apps)
        cluster.run(5 * MINUTE)
        yield cluster


def past(cluster, workload):
    recorded, torn = RecordedHistory.read(history_path(cluster.world.settings))
    assert not torn
    return recorded.of_workload(f"Deployment default/{workload}").events


def test_drift_is_recorded_for_every_pod_and_only_evicted_replicas_have_downtime(tmp_path):
    with recording(tmp_path, App("api", 1, 250, 256), App("web", 2, 250, 256, start_seconds=30)) as cluster:
        assert not cluster.upgrade(20 * MINUTE)
        cluster.run(3 * MINUTE)
        api, web = past(cluster, "api"), past(cluster, "web")

        assert [(one.action, one.code) for one in api if one.pod] == [
            ("handed over", "Drifted"),
            ("evicted", "Drifted"),
        ]
        assert [one.seconds for one in api if one.action in {"whole", "short"}] == [0]
        evictions = [one for one in web if one.pod]
        assert len(evictions) == len(cluster.evictions(0)) - 1 == 2
        for one in evictions:
            assert f"(Drifted): node {one.node} drifted: it was launched before NodePool" in one.message
        assert 60 <= sum(one.seconds for one in web if one.action == "short") <= 75
        assert all("1 of 2 pods ready" in one.message for one in web if one.action == "short")
        assert web[0].action == "waited"


def test_pod_of_a_vanished_instance_is_recorded_as_ended_with_its_node(tmp_path):
    with recording(tmp_path, App("api", 1, 250, 256)) as cluster:
        [instance] = cluster.nodes()
        cluster.world.cloud.end(cluster.world.cloud.instances[instance])
        lost_at = cluster.now
        cluster.world.until(lambda: cluster.nodes_of("api") not in ([], [instance]))
        down = cluster.now - lost_at
        cluster.run(4 * MINUTE)

        [end] = (one for one in past(cluster, "api") if one.pod)
        assert (end.action, end.node) == ("ended", instance)
        assert "was deleted" not in end.message, "the NodeClaim's deletion is not the cause"
        [short] = (one for one in past(cluster, "api") if one.action == "short")
        assert down - MINUTE <= short.seconds <= down + 1


def test_pod_deleted_by_user_on_node_retained_for_data_is_not_attributed_to_a_drain(tmp_path):
    database = App("db", 1, 250, 512, "StatefulSet", storage="local-path")
    with recording(tmp_path, database) as cluster:
        [claim] = cluster.world.claims()
        cluster.cluster.answer("DELETE", path_of(CLAIMS, claim), b"{}")
        cluster.run(MINUTE)
        cluster.install(App("api", 1, 100, 128))
        cluster.run(2 * MINUTE)
        assert cluster.nodes_of("api") == cluster.nodes_of("db")
        [pod] = (one for one in cluster.cluster.items(PODS) if one["metadata"]["name"].startswith("api"))
        cluster.cluster.answer("DELETE", path_of(PODS, pod), b"{}")
        cluster.run(3 * MINUTE)
        assert not [one for one in past(cluster, "api") if one.pod]
