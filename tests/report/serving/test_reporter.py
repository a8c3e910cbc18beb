"""What a daemon reports while it is not the leader, or before its first decision."""

from datetime import timedelta
from pathlib import Path

import pytest
from msgspec.structs import replace

from agent.daemon.health import problems_from_errors
from agent.kube.api import KubeApi
from agent.kube.status_configmap import write_status
from agent.report.records.log_and_events import CycleLogger
from agent.report.serving.reporter import Reporter
from agent.report.status.leader_status import build_leader_status, encode_leader_status
from agent.report.status_document import DaemonStatus
from agent.report.status_problems import problems_needing_attention, status_and_headline
from agent.settings import defaults, override
from tests.build import NOW, machine, node, pod, snapshot
from tests.chat import Chat
from tests.kube.install_server import InstallServer
from tests.report.fleets import drawn

LEASE = "/apis/coordination.k8s.io/v1/namespaces/joinery-system/leases/joinery"


def test_a_standby_says_that_nobody_leads_and_promises_nothing(tmp_path: Path) -> None:
    server, journal = InstallServer(), CycleLogger(None)
    journal.publish(*drawn(snapshot(pods=(pod(),)))[:2], ())
    settings = override(defaults(), ("listenAddress=none", f"observeRecord={tmp_path / 'observed.jsonl'}"))
    try:
        spec = {"holderIdentity": "cp-2_7", "leaseDurationSeconds": 15, "renewTime": "2026-01-02T17:57:03.000000Z"}
        server.store(LEASE, {"metadata": {"name": "joinery", "namespace": "joinery-system"}, "spec": spec})
        with KubeApi.from_kubeconfig(str(server.kubeconfig(tmp_path / "admin.conf"))) as api:
            reporting = Reporter(settings, journal, api, lambda: DaemonStatus("1", leading=False, leader="cp-2_7"))
            reporting.poll_lease()
            found = reporting.published()
        assert found is not None
        assert status_and_headline(found[2])[1] == "No daemon has been the leader since 2026-01-02 17:57 UTC"
        assert found[2].pending_pods[0].message.startswith("no daemon has been the leader since ")
        assert found[2].daemon is not None
        assert found[2].daemon.leader == "", "it does not lead any more"
    finally:
        server.close()


@pytest.mark.parametrize(
    ("stuck", "errors", "headline", "healthz", "heartbeats"),
    [
        ("", {}, "All is well", 200, 1),
        ("", {"the job token": "KeyError: 'Parameter'"}, "The job token fails", 200, 0),
        ("the job token hangs", {}, "The daemon is stuck: the job token hangs", 503, 0),
    ],
)
def test_status_healthz_and_heartbeat_agree(tmp_path: Path, stuck, errors, headline, healthz, heartbeats) -> None:
    journal = CycleLogger(None)
    journal.publish(*drawn(snapshot())[:2], ())
    with Chat() as chat:
        own = ("listenAddress=none", f"observeRecord={tmp_path / 'observed.jsonl'}", f"heartbeatUrl={chat.url}")
        running = DaemonStatus("1", stuck=stuck)
        reporting = Reporter(
            override(defaults(), own), journal, None, lambda: running, lambda: problems_from_errors(errors)
        )
        reporting.send_heartbeat()
    assert status_and_headline(reporting.published()[2])[1] == headline
    assert (reporting.pages()["/healthz"]().status, chat.heartbeats) == (healthz, heartbeats)


def test_before_the_first_decision_the_page_says_so_and_has_its_script(tmp_path: Path) -> None:
    own = ("listenAddress=none", f"observeRecord={tmp_path / 'observed.jsonl'}")
    answer = Reporter(override(defaults(), own), CycleLogger(None), None, lambda: DaemonStatus("1")).pages()["/"]()
    assert (answer.status, b"no status yet" in answer.body) == (503, True)
    assert answer.script
    assert answer.script.encode() in answer.body


def test_page_is_unavailable_after_a_start_until_prices_are_read(tmp_path: Path) -> None:
    own = ("listenAddress=none", f"observeRecord={tmp_path / 'observed.jsonl'}")
    journal = CycleLogger(None)
    journal.publish(*drawn(snapshot(nodes=(node(machine(), taints=()),)))[:2], ())
    reporting = Reporter(override(defaults(), own), journal, None, lambda: DaemonStatus("1"))
    assert (status_and_headline(reporting.published()[2])[0], reporting.published()[2].money.unpriced_nodes) == (
        True,
        1,
    )
    answer = reporting.pages()["/"]()
    assert (answer.status, b"it is reading the prices" in answer.body) == (503, True)


GIANT = snapshot(pods=(pod("giant", cpu="64"),))


def codes(reporting: Reporter) -> list[str]:
    return [one.code for one in problems_needing_attention(reporting.published()[2])]


def test_after_a_start_published_problems_remain_until_the_first_complete_decision(tmp_path: Path) -> None:
    server, journal = InstallServer(), CycleLogger(None)
    settings = override(defaults(), ("listenAddress=none", f"observeRecord={tmp_path / 'observed.jsonl'}"))
    earlier = replace(drawn(GIANT)[2], daemon=DaemonStatus("1", waiting="the API server was down"), paused=True)
    try:
        with KubeApi.from_kubeconfig(str(server.kubeconfig(tmp_path / "admin.conf"))) as api:
            write_status(api, settings.namespace, encode_leader_status(build_leader_status(GIANT, earlier, "")))
            reporting = Reporter(settings, journal, api, lambda: DaemonStatus("1"))
            reporting.load_previous_status()
    finally:
        server.close()
    journal.publish(*drawn(replace(GIANT, provision=False))[:2], ())
    assert codes(reporting) == ["PodsRefused"]
    journal.publish(*drawn(snapshot())[:2], ())
    assert codes(reporting) == []


def test_daemon_that_cannot_decide_retains_its_problems_and_alerts_only_about_that_failure(tmp_path: Path) -> None:
    journal, times = CycleLogger(None), [NOW]
    journal.publish(*drawn(GIANT)[:2], ())
    journal.waiting("the API server has not reported on pods for 60 s")
    with Chat() as chat:
        own = ("listenAddress=none", f"observeRecord={tmp_path / 'observed.jsonl'}", f"webhookUrl={chat.url}")
        running = DaemonStatus("1", faults=("the API server cannot be read: timeout",))
        reporting = Reporter(override(defaults(), own), journal, None, lambda: running, clock=lambda: times[-1])
        for minutes in (0, 4):
            times.append(NOW + timedelta(minutes=minutes))
            reporting.post_problems()
    assert codes(reporting) == ["CannotDecide", "PodsRefused"]
    assert ["cannot make decisions" in " ".join(chat.lines), "giant" in " ".join(chat.lines)] == [True, False]


@pytest.mark.parametrize("waiting", ["", "the API server has not reported on pods for 60 s"])
def test_standby_exports_the_clusters_problems_only_if_it_knows_of_no_leader(tmp_path, waiting):
    journal = CycleLogger(None)
    journal.publish(*drawn(GIANT)[:2], ())
    journal.waiting(waiting)
    own = ("listenAddress=none", f"observeRecord={tmp_path / 'observed.jsonl'}")
    reporting = Reporter(override(defaults(), own), journal, None, lambda: DaemonStatus("1", leading=False))
    assert (b'joinery_trouble{code="PodsRefused"}' in reporting.pages()["/metrics"]().body) == bool(waiting)


@pytest.mark.parametrize(
    ("seconds", "prices_of", "is_written"), [(5, "us-east-1", False), (5, "", True), (60, "us-east-1", True)]
)
def test_the_history_waits_a_minute_for_the_prices_of_its_region(tmp_path: Path, seconds, prices_of, is_written):
    journal = CycleLogger(None)
    journal.publish(*drawn(snapshot(fallback_price_region=prices_of))[:2], ())
    times = [NOW]
    settings = override(defaults(), ("listenAddress=none", f"observeRecord={tmp_path / 'observed.jsonl'}"))
    reporting = Reporter(settings, journal, None, lambda: DaemonStatus("1"), clock=lambda: times[-1])
    times.append(NOW + timedelta(seconds=seconds))
    reporting.record_costs()
    assert (tmp_path / "history.jsonl").exists() is is_written
