"""The daemon's Prometheus metrics, including those with Karpenter's names."""

import re
from datetime import timedelta

import msgspec

from agent.model import names
from agent.model.kubernetes import Pod
from agent.model.names import PodKey
from agent.report.records.log_and_events import CycleLogger
from agent.report.serving.metrics import QUANTILE_WINDOW, Metrics
from tests.build import NOW, conditions, meta, pod, snapshot
from tests.report.fleets import LABELS, drawn, joined
from tests.report.serving.metrics_helpers import of, samples

KARPENTERS = """nodes_created_total nodes_terminated_total voluntary_disruption_eligible_nodes
nodeclaims_disrupted_total
voluntary_disruption_decisions_total pods_state nodepools_usage nodepools_limit nodes_allocatable
nodes_total_daemon_requests nodes_total_pod_requests nodes_termination_duration_seconds
pods_startup_duration_seconds nodeclaims_created_total nodeclaims_terminated_total cluster_state_node_count"""


def raised(metrics: Metrics) -> list[str]:
    return [name for (name, _), value in samples(metrics).items() if value]


def test_nodepool_counters_start_at_zero_before_its_first_node() -> None:
    """Prometheus' rate() needs two samples, so the dashboard would miss a series that begins at one."""
    claim, node, machine = joined(1)
    seen, journal = snapshot(claims=(claim,), nodes=(node,), instances=(machine,)), CycleLogger(None)
    metrics = Metrics("joinery", lambda: None)
    metrics.update(snapshot(), journal, leads=True)
    before = samples(metrics)
    metrics.update(seen, journal, leads=True)
    journal.publish(*drawn(seen)[:2], ())
    metrics.update(snapshot(), journal, leads=True)
    risen = {key for key, value in samples(metrics).items() if value}
    assert {"joinery_nodes_created_total", "joinery_nodeclaims_disrupted_total"} <= {name for name, _ in risen}
    late = {name for name, labels in risen - before.keys() if not any("+" in label for label in labels)}
    assert late == {"joinery_voluntary_disruption_decisions_total"}, "no panel reads that one"


def test_each_step_from_pending_to_bound_is_timed_once_from_kubernetes_timestamps() -> None:
    waiting = pod(meta=meta("web", namespace="default", created_at=NOW))
    promise = {names.LAUNCHED_FOR_PODS: msgspec.json.encode([PodKey("default/web")]).decode()}
    made = NOW + timedelta(seconds=3)
    about = meta("workers-1", labels=LABELS, annotations=promise, created_at=made)
    times = [made + timedelta(seconds=s) for s in (2, 40, 52)]
    steps = [conditions(kind, at=at) for kind, at in zip(("Launched", "Registered", "Initialized"), times, strict=True)]
    metrics, journal = of(snapshot()), CycleLogger(None)
    metrics.update(snapshot(pods=(waiting,)), journal, leads=True)
    for reached in range(4):
        claim, node, machine = joined(1, meta=about, conditions=tuple(c for s in steps[:reached] for c in s))
        seen = snapshot(claims=(claim,), nodes=(node,), instances=(machine,), pods=(waiting,))
        for _ in range(2):
            metrics.update(seen, journal, leads=True)
    bound = pod(node=node.name, meta=waiting.meta, started_at=times[2] + timedelta(seconds=1))
    metrics.update(msgspec.structs.replace(seen, pods=(bound,)), journal, leads=True)
    found = samples(metrics)
    took = {
        step: found["joinery_provisioning_duration_seconds_sum", ("workers", step)]
        for step in ("decided", "bought", "registered", "ready", "bound")
    }
    assert took == {"decided": 3, "bought": 2, "registered": 38, "ready": 12, "bound": 1}
    assert found["joinery_provisioning_duration_seconds_count", ("workers", "bought")] == 1
    assert found["joinery_pods_provisioning_bound_duration_seconds_sum", ("workers",)] == 56
    assert found["joinery_nodes_created_total", ("on-demand", "workers", "ap-northeast-2a")] == 1


def test_each_pod_that_got_a_new_node_is_timed_once_it_has_started_whatever_the_others_do() -> None:
    promise = {names.LAUNCHED_FOR_PODS: '["default/first", "default/stuck"]'}
    ready = conditions("Launched", "Registered", "Initialized", at=NOW + timedelta(seconds=50))
    claim, node, machine = joined(1, meta=meta("workers-1", labels=LABELS, annotations=promise), conditions=ready)
    metrics, journal, started = of(snapshot()), CycleLogger(None), NOW + timedelta(seconds=60)
    later = meta("later", namespace="default", created_at=started)
    for at in (None, None, started, started):
        pods = [pod(name, node=node.name, started_at=at) for name in ("first", "unpromised")]
        pods += [pod("stuck"), pod(meta=later, node=node.name, started_at=at)]
        seen = snapshot(claims=(claim,), nodes=(node,), instances=(machine,), pods=tuple(pods))
        metrics.update(seen, journal, leads=True)
    found = samples(metrics)
    assert found["joinery_pods_provisioning_bound_duration_seconds_count", ("workers",)] == 2
    assert found["joinery_pods_provisioning_bound_duration_seconds_sum", ("workers",)] == 120


def test_what_another_process_has_done_is_not_counted_again() -> None:
    claim, node, machine = joined(1)
    seen, journal = snapshot(claims=(claim,), nodes=(node,), instances=(machine,)), CycleLogger(None)
    metrics = of(seen)
    for leads in (True, True, False, False, True):
        metrics.update(seen, journal, leads=leads)
    metrics.update(snapshot(), journal, leads=False)
    assert not [name for name in raised(metrics) if name.endswith(("created_total", "terminated_total"))]


def test_removed_node_is_counted_with_its_reason_and_termination_time() -> None:
    claim, node, machine = joined(1)
    seen, journal = snapshot(claims=(claim,), nodes=(node,), instances=(machine,)), CycleLogger(None)
    metrics = of(seen)
    metrics.update(seen, journal, leads=True)
    journal.publish(*drawn(seen)[:2], ())
    deleted = msgspec.structs.replace(claim, meta=msgspec.structs.replace(claim.meta, deleted_at=NOW))
    metrics.update(msgspec.structs.replace(seen, claims=(deleted,)), journal, leads=True)
    metrics.update(snapshot(now=NOW + timedelta(seconds=70)), journal, leads=True)
    found = samples(metrics)
    assert found["joinery_nodeclaims_disrupted_total", ("on-demand", "workers", "empty")] == 1
    assert found["joinery_voluntary_disruption_decisions_total", ("empty", "delete", "empty")] == 1
    assert found["joinery_nodes_terminated_total", ("on-demand", "workers", "ap-northeast-2a")] == 1
    assert found["joinery_nodes_termination_duration_seconds", ("0.9",)] == 70


def test_node_deleted_between_two_updates_is_counted_too() -> None:
    claim, node, machine = joined(1)
    seen, journal = snapshot(claims=(claim,), nodes=(node,), instances=(machine,)), CycleLogger(None)
    metrics = of(seen)
    metrics.update(seen, journal, leads=True)
    journal.publish(*drawn(seen)[:2], ())
    metrics.update(snapshot(), journal, leads=True)
    found = samples(metrics)
    assert found["joinery_nodeclaims_disrupted_total", ("on-demand", "workers", "empty")] == 1
    assert found["joinery_nodes_terminated_total", ("on-demand", "workers", "ap-northeast-2a")] == 1


def test_karpenters_names_are_there_under_its_prefix_with_series_for_each_node() -> None:
    text = of(drawn()[0], prefix="karpenter").text().decode()
    families = set(re.findall(r"^# TYPE (\S+)", text, re.MULTILINE))
    assert {f"karpenter_{name}" for name in KARPENTERS.split()} <= families
    assert 'node_name="database"' in text
    assert 'node_name="' not in of(drawn()[0]).text().decode()


def test_karpenters_dashboard_finds_pods_by_node_and_counts_no_nodeclaim_as_a_node() -> None:
    text = of(drawn()[0], prefix="karpenter").text().decode()
    assert re.search(r'^karpenter_pods_state{.*\bnode="i-', text, re.MULTILINE)
    assert 'node_name="workers-3"' not in text
    assert 'node="' not in of(drawn()[0]).text().decode()


def test_a_node_that_waited_for_a_new_one_counts_as_replaced() -> None:
    claim, node, machine = joined(1)
    seen, journal = snapshot(claims=(claim,), nodes=(node,), instances=(machine,)), CycleLogger(None)
    metrics = of(seen)
    metrics.update(seen, journal, leads=True)
    journal.publish(*drawn(seen)[:2], ())
    about = msgspec.structs.replace(claim.meta, deleted_at=NOW, annotations={names.REPLACED_BY: '["workers-2"]'})
    metrics.update(snapshot(claims=(msgspec.structs.replace(claim, meta=about),)), journal, leads=True)
    assert samples(metrics)["joinery_voluntary_disruption_decisions_total", ("empty", "replace", "empty")] == 1


def test_nodeclaim_without_a_node_counts_as_terminated_nodeclaim_but_not_terminated_node() -> None:
    metrics, journal = of(snapshot()), CycleLogger(None)
    metrics.update(snapshot(claims=(joined(1, conditions=())[0],)), journal, leads=True)
    metrics.update(snapshot(), journal, leads=True)
    assert [name for name in raised(metrics) if "terminated" in name] == ["joinery_nodeclaims_terminated_total"]


def test_each_start_of_a_pod_is_counted_once_and_the_count_of_a_summary_never_stops_growing() -> None:
    def started(name: str) -> Pod:
        return pod(meta=meta(name, uid=name, created_at=NOW - timedelta(seconds=40)), running_since=NOW)

    metrics, journal = of(snapshot()), CycleLogger(None)
    before, new = started("before-the-daemon"), [started(f"web-{n}") for n in range(QUANTILE_WINDOW + 1)]
    for pods in ((before,), (before, *new), (before, *new)):
        metrics.update(snapshot(pods=pods), journal, leads=True)
    found = samples(metrics)
    assert found["joinery_pods_startup_duration_seconds_count", ()] == QUANTILE_WINDOW + 1
    assert found["joinery_pods_startup_duration_seconds_sum", ()] == 40 * (QUANTILE_WINDOW + 1)
    assert found["joinery_pods_startup_duration_seconds", ("0.5",)] == 40


def test_standby_daemon_exports_only_metrics_about_itself() -> None:
    names = {name for name, _ in samples(of(drawn()[0], leading=False))}
    assert "joinery_leader" in names
    assert "joinery_cost_dollars_per_hour" not in names, "a sum over all daemons would count it again"


def test_before_the_first_cycle_there_are_metrics_too() -> None:
    assert b"joinery_nodes_created" in Metrics("joinery", lambda: None).text()
