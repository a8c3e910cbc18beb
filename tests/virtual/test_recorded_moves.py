"""What Joinery does to a pod is on that pod and in the record, with the node's reason and the workload's shortage."""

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
            world.settings, process.journal, process.api, lambda: DaemonStatus("1"), clock=process.clock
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


def test_a_drift_is_told_of_every_pod_and_only_the_evicted_replicas_were_short(tmp_path):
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
        assert all("(Drifted): NodePool" in one.message for one in evictions)
        assert 60 <= sum(one.seconds for one in web if one.action == "short") <= 75
        assert all("1 of 2 pods ready" in one.message for one in web if one.action == "short")
        assert web[0].action == "waited"


def test_the_pod_of_an_instance_that_vanishes_has_ended_with_its_node(tmp_path):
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


def test_a_pod_that_its_owner_deletes_on_a_node_that_data_keeps_is_not_blamed_on_a_drain(tmp_path):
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
