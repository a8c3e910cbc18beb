"""A circuit breaker against useless launches lets a fixed workload through, and `joinery resume` resets it."""

import json
from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.lifecycle.protected_mode import JOIN_FAILURES_UNTIL_PROTECTED
from agent.model import names
from agent.model.actions import SetProtectedMode
from agent.model.inputs.in_process_state import InProcessState
from agent.model.inputs.stored_state import StateConfigMap
from agent.wire.jobs import job
from tests.build import NOW, claim, machine, meta, pod, pool, snapshot
from tests.core.disruption.rules_disruption_helpers import OLD, own, world
from tests.core.provisioning import runaway_launches_helpers

NO_IMAGE = {"waiting": "ErrImagePull: not found"}
CRASHES = {"crash": "OOMKilled"}
RESUMED = StateConfigMap(resumed_at=NOW + timedelta(seconds=1))


def member(number, revision="1", **fields):
    about = meta(f"api-{number}", namespace="default", labels={names.CONTROLLER_REVISION_HASH: revision})
    return pod(cpu="1500m", meta=about, **({"owner_uid": "api", "owner_kind": "StatefulSet"} | fields))


def plan_beside(failing, pending, **fields):
    """Decide for a pending pod, while two of its workload fail on the nodes that were bought for them."""
    nodes = [
        own(number, replace(one, started_at=OLD), annotations={names.LAUNCHED_FOR_PODS: json.dumps([one.key])})
        for number, one in enumerate(failing, 1)
    ]
    return decide(world(*nodes, pods=(pending,), disrupt=False, **fields))


@pytest.mark.parametrize(
    ("failure", "revision", "launches"), [(NO_IMAGE, "1", 0), (NO_IMAGE, "2", 1), (CRASHES, "1", 1)]
)
def test_launches_are_blocked_only_for_the_revision_that_cannot_start(failure, revision, launches):
    assert len(plan_beside([member(1, **failure), member(2, **failure)], member(3, revision)).launches) == launches


@pytest.mark.parametrize(
    ("owner", "image", "launches"), [("CronJob", "broken", 0), ("CronJob", "mended", 1), ("Pipeline", "other", 0)]
)
def test_crashing_jobs_get_nodes_again_once_their_template_is_edited(owner, image, launches):
    jobs = {}
    for uid, its_image in (("1", "broken"), ("2", "broken"), ("3", image)):
        reference = {"kind": owner, "name": "api", "uid": "api", "controller": True}
        template = {"metadata": {"labels": {"job-name": uid}}, "spec": {"containers": [{"image": its_image}]}}
        about = {"name": uid, "uid": uid, "ownerReferences": [reference]}
        jobs[uid] = job(json.dumps({"metadata": about, "spec": {"template": template}}).encode())
    *started, pending = (member(uid, owner_uid=uid, owner_kind="Job", restart_policy="OnFailure") for uid in jobs)

    assert len(plan_beside([replace(one, **CRASHES) for one in started], pending, jobs=jobs).launches) == launches


def test_resume_resets_earlier_pod_failures_but_lifts_no_limit():
    pods = [member(1, **NO_IMAGE), member(2, **NO_IMAGE)], member(3)
    assert "joinery resume" in str(plan_beside(*pods).scheduling_failures)
    assert plan_beside(*pods, configmap=RESUMED).launches
    assert not plan_beside(*pods, configmap=StateConfigMap(resumed_at=OLD - timedelta(hours=1))).launches
    assert not plan_beside(*pods, configmap=RESUMED, pools=(pool(limits={"nodes": 2}),)).launches


def test_resume_resets_the_count_of_nodes_with_an_untolerated_taint():
    tainted = runaway_launches_helpers.world(2)
    assert "joinery resume" in str(decide(tainted).scheduling_failures)
    assert decide(replace(tainted, configmap=RESUMED)).launches


def test_protected_mode_does_not_come_back_without_a_new_failure():
    plan = decide(snapshot(in_process_state=InProcessState(join_failures={"workers": JOIN_FAILURES_UNTIL_PROTECTED})))
    assert not any(isinstance(action, SetProtectedMode) for action in plan.actions)


def test_the_back_off_of_a_statefulset_does_not_delay_its_next_revision():
    about = replace(claim().meta, deleted_at=NOW, annotations={names.LAUNCHED_FOR_PODS: '["default/api-0"]'})
    failed = snapshot(pods=(member(0),), claims=(claim(instance=machine(), meta=about),), instances=(machine(),))
    stored = StateConfigMap(stored=decide(failed).stored)

    assert not decide(snapshot(pods=(member(0),), configmap=stored)).launches
    assert decide(snapshot(pods=(member(0, "2"),), configmap=stored)).launches
