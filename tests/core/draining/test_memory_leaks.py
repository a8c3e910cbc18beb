"""A workload that keeps outgrowing its nodes is reported as a memory leak, and no message advises more capacity."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.draining.memory_leaks import find_leaks
from agent.core.explanations.nodepools import explain_pool
from agent.core.explanations.pods import explain_pod
from agent.core.memory_usage.safety_margin import MIB
from agent.core.scheduling.offerings import price_of
from agent.core.state.cluster import ClusterState
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.stored_state import StateConfigMap
from agent.report.problems.detection import find_problems
from tests.build import NOW, meta, pod
from tests.core.disruption.rules_disruption_helpers import ANY, own, world
from tests.core.memory_usage.used_memory_helpers import DAY, EVICTED, replica, using

WEB = "Deployment default/web"
AT_LIMIT = {"pools": (replace(ANY, limits={"cpu": 4000}),)}


def evicted(number, mib, node, minutes_ago):
    at = NOW - timedelta(minutes=minutes_ago)
    return replica(f"web-v1-{number}", node=node, eviction=EVICTED.format(mib << 10, 0), ready_since=at)


def leaking(*, last_mib=7000, name="web-v1-3", successor=None, **about):
    """Return a t3.medium and a t3.large. web has outgrown both, and its next pod is on the larger one again."""
    next_pod = replica(name, meta=meta(name, namespace="default", created_at=NOW), **(successor or {}))
    small, large = own(1, replica("api-v1-0", "3Gi"), kind="t3.medium"), own(2, next_pod, kind="t3.large")
    gone = evicted(1, last_mib // 2, small.node.name, 20), evicted(2, last_mib, large.node.name, 1)
    return world(small, large, evicted_pods=gone, **about)


def told(snapshot):
    return find_problems(ClusterState.of(snapshot), decide(snapshot), ())


def test_the_message_names_the_cost_of_the_leaks_node_and_advises_a_limit_but_no_request():
    cluster = leaking()
    (trouble,) = told(cluster)
    hourly = price_of(ClusterState.of(cluster), cluster.claims[1]) / 1e9
    assert trouble.title.endswith(f"probably from a leak in {WEB}")
    assert (
        f"workload now costs ${hourly:.3f} an hour, or ${hourly * 730:.0f} a month, for 1 launched node"
        in trouble.message
    )
    assert trouble.wasted_per_hour == hourly > 0
    assert "set a memory limit" in trouble.message
    assert "request to" not in trouble.message


def test_unknown_price_is_not_reported_as_zero():
    cluster = leaking()
    (trouble,) = (one for one in told(replace(cluster, instance_types={})) if WEB in one.title)
    assert "at an unknown price" in trouble.message


def test_small_evicted_pod_is_not_reported_as_a_leak_although_it_has_grown():
    (trouble,) = told(leaking(last_mib=900))
    assert "leak" not in trouble.message
    assert "set its memory request to 1152Mi" in trouble.message


@pytest.mark.parametrize("cap", [AT_LIMIT, {"settings": DecisionSettings(max_nodes=2)}], ids=["pool", "maxNodes"])
@pytest.mark.parametrize("others", [(), (pod("new", memory="6Gi"),)], ids=["alone", "another pod waits"])
def test_nothing_advises_raising_a_limit_that_stops_a_leak(cap, others):
    cluster = leaking(pods=others, **cap)
    plan = decide(cluster)
    assert {one.pod for one in plan.scheduling_failures} == {"default/web-v1-3", *(one.key for one in others)}
    assert all(
        f"{WEB} keeps using up the memory of its nodes" in why.message
        for one in plan.scheduling_failures
        for _, why in one.reasons
    )
    explained = [explain_pod(cluster, plan, one.pod) for one in plan.scheduling_failures]
    assert "raise" not in str((told(cluster), explained, explain_pool(cluster, plan, ANY.name))).lower()


def test_raising_a_pool_limit_is_still_advised_if_there_is_no_leak():
    said = told(leaking(last_mib=900, pods=[pod("new", memory="7500Mi")], **AT_LIMIT))
    assert any("raise spec.limits" in one.message for one in said)


def test_a_leak_is_remembered_through_a_restart_and_for_a_week():
    restarted = replace(leaking(), evicted_pods=(), configmap=StateConfigMap(stored=decide(leaking()).stored))
    assert list(find_leaks(replace(restarted, now=NOW + 6 * DAY))) == [WEB]
    assert decide(restarted).in_process_state.state_being_stored is None
    assert not find_leaks(replace(restarted, now=NOW + 7 * DAY))


@pytest.mark.parametrize(
    ("successor", "used_mib"),
    [({"limit_bytes": 1024 * MIB, "ready_since": NOW}, 0), ({"memory": "7100Mi"}, 7000), ({}, 300)],
    ids=["a limit", "a request that covers the use", "a fix"],
)
def test_deploy_that_follows_the_advice_clears_the_leak_permanently(successor, used_mib):
    before = decide(leaking())
    known = {
        "configmap": StateConfigMap(stored=before.stored),
        "in_process_state": replace(before.in_process_state, state_being_stored=None, out_of_memory_pods={}),
    }
    mended = leaking(name="web-v2-0", successor=successor, used_memory=using(web_v2_0=used_mib), **known)
    assert not told(mended)
    assert not find_leaks(world(configmap=StateConfigMap(stored=decide(mended).stored)))


@pytest.mark.parametrize(
    ("used_memory", "is_kept"),
    [(using(api_v1_0=100), True), (using(web_v2_0=300), False), ({}, False)],
    ids=["unmeasured", "measured", "no metrics API"],
)
def test_peak_of_a_leak_is_kept_until_the_new_revision_is_measured_if_there_are_metrics(used_memory, is_kept):
    known = decide(leaking()).in_process_state
    just_stable = {"ready_since": NOW - timedelta(minutes=3)}
    deployed = decide(leaking(name="web-v2-0", successor=just_stable, used_memory=used_memory, in_process_state=known))
    assert any(peak.used_mib == 7000 for peak in deployed.in_process_state.peak_memory.get(WEB, ())) == is_kept


def test_peak_of_a_leak_is_dropped_after_a_deploy_on_a_node_that_never_gets_metrics():
    known = decide(leaking()).in_process_state
    deployed = leaking(name="web-v2-0", successor={"ready_since": NOW}, used_memory=using(api_v1_0=100))
    for elapsed in (timedelta(minutes=10), 30 * DAY):
        known = decide(replace(deployed, now=NOW + elapsed, in_process_state=known)).in_process_state
    assert WEB not in known.peak_memory
