"""Empty nodes are tainted to stay empty, and consolidation happens only if it lasts and loses no Job's progress."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.model import actions as a
from agent.model import names
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.kubernetes import Job, Service
from tests.build import NOW, meta, pod
from tests.core.disruption.rules_disruption_helpers import ANY, gone, own, running, world

DOOR = Service(meta("door", namespace="default"), "Service", has_node_port=True)
PATIENT = replace(ANY, consolidate_after_seconds=600)


def ago(seconds):
    return NOW - timedelta(seconds=seconds)


def emptied(seconds, *pods, is_idle=False, **labels):
    one = own(1, *pods)
    about = replace(
        one.node.meta, labels=one.node.meta.labels | labels, annotations={names.EXCLUDED_AT: NOW.isoformat()}
    )
    node = replace(one.node, is_idle=is_idle, meta=about)
    return one._replace(claim=replace(one.claim, last_pod_event_at=ago(seconds)), node=node)


def marks(*nodes, **fields):
    plan = decide(world(*nodes, **({"pools": (PATIENT,), "services": (DOOR,)} | fields)))
    return [(x.is_idle, x.is_excluded) for x in plan.actions if isinstance(x, a.SetIdle)]


def test_empty_node_is_tainted_immediately_and_excluded_from_load_balancers_near_consolidate_after():
    assert marks(emptied(0)) == [(True, False)]
    assert marks(emptied(419, is_idle=True)) == []
    assert marks(emptied(420, is_idle=True)) == [(True, True)]
    assert marks(emptied(420, is_idle=True), services=()) == []


def test_new_pod_or_pause_removes_idle_taint_and_load_balancer_exclusion():
    idle = {"is_idle": True, names.EXCLUDE_FROM_LOAD_BALANCERS: names.EXCLUDED_AS_IDLE}
    assert marks(emptied(500, **idle)) == []
    assert marks(emptied(0, running("web"), **idle)) == [(False, False)]
    assert marks(emptied(500, **idle), configmap=StateConfigMap(paused=True)) == [(False, False)]


def test_a_pending_pod_gets_the_idle_node_and_no_new_one():
    found = world(emptied(100, is_idle=True), pools=(PATIENT,))
    plan = decide(replace(found, pods=(pod("new", cpu="100m", memory="100Mi"),)))
    assert (plan.launches, len(plan.placements)) == ((), 1)


def test_empty_node_is_not_tainted_if_consolidate_after_is_never():
    assert marks(emptied(0), pools=(replace(ANY, consolidate_after_seconds=None),)) == []


def job_pod(seconds, name="job"):
    about = {"owner_kind": "Job", "owner_uid": "job", "restart_policy": "Never", "started_at": ago(seconds)}
    return replace(running(name, cpu="1500m", memory="2Gi"), **about)


@pytest.mark.parametrize(("seconds", "retries", "goes"), [(599, 6, True), (600, 6, False), (600, None, True)])
def test_job_pod_running_for_ten_minutes_is_not_evicted_for_consolidation(seconds, retries, goes):
    jobs = {"job": Job(meta("job"), retries, active=1)}
    assert bool(gone(own(1, job_pod(seconds)), jobs=jobs)) == goes


def test_job_pod_running_for_ten_minutes_does_not_block_expiration():
    one = own(1, job_pod(600))
    expired = one._replace(claim=replace(one.claim, expire_after_seconds=0))
    assert gone(expired, jobs={"job": Job(meta("job"), 6, active=1)}) == {"workers-1": "Expired"}


@pytest.mark.parametrize(("seconds", "is_closed"), [(3599, True), (3600, False)])
def test_node_with_only_short_running_jobs_is_not_a_target_for_server_pods(seconds, is_closed):
    worker = own(2, job_pod(seconds))
    plan = decide(world(own(1, running("web", cpu="100m", memory="100Mi")), worker))
    assert (worker.node.name in plan.excluded_target_nodes) == is_closed
