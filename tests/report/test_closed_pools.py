"""The pods of a closed pool do not count as waiting, at night or in the morning."""

from datetime import timedelta

import msgspec

from agent.core.decide import decide
from agent.model.kubernetes import ClosedWindow
from agent.report.records.log_and_events import CycleLogger
from agent.report.serving.reporter import Reporter
from agent.report.status import status_text
from agent.report.status_document import DaemonStatus, PendingPod, Problem, StatusDocument
from agent.report.status_problems import status_and_headline
from agent.settings import defaults, override
from tests.build import NOW, meta, pod, pool, snapshot

MINUTE = timedelta(minutes=1)
CLOSED = pool(closed=(ClosedWindow(schedule=f"0 {NOW.hour} * * *", duration_seconds=3 * 3600),))
WAITING = pod(meta=meta("web", created_at=NOW), unschedulable=True)


def test_a_wait_begins_when_the_pool_opens(tmp_path):
    settings = override(defaults(), ("listenAddress=none", f"observeRecord={tmp_path / 'observed.jsonl'}"))
    journal = CycleLogger(None)
    reporting = Reporter(settings, journal, None, lambda: DaemonStatus("1"))

    def look(minutes):
        seen = snapshot(now=NOW + minutes * MINUTE, pools=(CLOSED,), pods=(WAITING,))
        journal.publish(seen, decide(seen), ())
        reporting.record_costs()
        return reporting.pages()["/metrics"]().body.decode(), reporting.published()[2]

    for minutes in (1, 60, 174):
        metrics, fleet = look(minutes)
        assert "joinery_pods_longest_pending_seconds 0.0" in metrics
        assert 'joinery_pods_pending{state="refused"} 0.0' in metrics
        assert fleet.waits.waited == 0
        assert "1 pending pod, until a closed NodePool opens" in status_text.format_status(fleet, status_text.Screen())
    for minutes, seconds in ((177, 0), (194, 900)):
        metrics, fleet = look(minutes)
        assert f"joinery_pods_longest_pending_seconds {seconds}.0" in metrics
        assert fleet.waits.longest_seconds == seconds


def test_rate_limited_pod_needs_no_attention_just_after_pool_opens():
    slowed = PendingPod("default/web", "Waiting", "soon", NOW - 600 * MINUTE, code="LaunchRate")
    assert not status_and_headline(StatusDocument(NOW, pending_pods=(slowed,)))[0]
    assert status_and_headline(
        StatusDocument(NOW, pending_pods=(msgspec.structs.replace(slowed, waits_from=NOW - MINUTE),))
    )[0]


def test_the_headline_counts_the_pods_behind_a_limit_but_not_those_of_a_closed_pool():
    codes = 3 * ["FailedScheduling"] + 4 * ["LimitExceeded"] + 2 * ["Closed"]
    pods = tuple(PendingPod(f"default/web-{n}", "Refused", "no", code=code) for n, code in enumerate(codes))
    limit = Problem("NodePool", "workers", "LimitExceeded", "", "a limit is reached")
    assert (
        status_and_headline(StatusDocument(NOW, pending_pods=pods, trouble=(limit,)))[1]
        == "A limit is reached; 7 pods cannot get a node"
    )
