"""Pods whose work cannot be retried finish on their node before it is removed."""

from datetime import timedelta
from typing import Any

import msgspec
import pytest

from agent.core.consolidation.validation import extract_consolidation
from agent.core.decide import decide
from agent.core.explanations.nodes import explain_node
from agent.core.scheduling.unrepeatable_work import must_finish
from agent.model import names
from agent.model.actions import DeletePod, DisruptNode, EvictPod, SetFinishing, TerminateMachine
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.kubernetes import ClosedWindow, DisruptionBudget, Job, Pod, Taint, Toleration
from agent.model.plan import Plan
from agent.wire.jobs import job
from tests.build import NOW, meta, pod, snapshot
from tests.core.disruption.rules_disruption_helpers import ANY, Own, going, kept, own, running, small, world
from tests.core.disruption.waiting_for_jobs_helpers import DRIFTED, draining, replace
from tests.report.fleets import drawn

IGNORE = {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]}


def runner(name: str = "runner", **fields: Any) -> Pod:
    return small(name, **({"owner_kind": "EphemeralRunner", "restart_policy": "Never"} | fields))


def annotated(said: dict[str, str]) -> dict[str, Any]:
    return {"meta": meta("runner", namespace="default", annotations=said)}


def tainted(why: str = "Underutilized") -> dict[str, Any]:
    return {"taints": (Taint(names.FINISHING_TAINT, "NoSchedule", why),)}


def taints(plan: Plan) -> dict[str, str]:
    return {a.claim.name: a.value for a in plan.actions if isinstance(a, SetFinishing)}


def fails_on(operator: str, *codes: int) -> dict[str, Any]:
    return {"action": "FailJob", "onExitCodes": {"operator": operator, "values": codes}}


@pytest.mark.parametrize(
    ("spec", "status", "finishes"),
    [
        ({}, {}, False),
        ({"backoffLimit": 0}, {}, True),
        ({"backoffLimit": 2}, {"failed": 1}, False),
        ({"backoffLimit": 2}, {"failed": 2}, True),
        ({"backoffLimit": 2}, {"failed": 1, "uncountedTerminatedPods": {"failed": ["a"]}}, True),
        ({"backoffLimit": 1}, {"terminating": 1}, True),
        ({}, {"active": 6}, False),
        ({}, {"active": 7}, True),
        ({"activeDeadlineSeconds": 600}, {}, True),
        ({"backoffLimitPerIndex": 0}, {}, True),
        ({"backoffLimitPerIndex": 1}, {}, True),
        ({"backoffLimitPerIndex": 2}, {"active": 50}, False),
        ({"backoffLimit": 0, "podFailurePolicy": {"rules": [IGNORE]}}, {}, False),
        ({"backoffLimit": 0, "podFailurePolicy": {"rules": [fails_on("In", 42), IGNORE]}}, {}, False),
        ({"podFailurePolicy": {"rules": [fails_on("NotIn", 42), IGNORE]}}, {}, True),
        ({"podFailurePolicy": {"rules": [IGNORE | {"action": "FailJob"}]}}, {}, True),
    ],
)
def test_job_pod_must_finish_unless_its_job_survives_evictions(spec: Any, status: Any, *, finishes: bool) -> None:
    read = job(msgspec.json.encode({"metadata": {"name": "j", "uid": "u"}, "spec": spec, "status": status}))
    its = runner(owner_kind="Job", owner_uid="u", **annotated({names.INDEX_FAILURES: "1"}))
    assert must_finish(snapshot(jobs={"u": read}), its) is finishes


@pytest.mark.parametrize(
    ("fields", "finishes"),
    [
        ({"owner_kind": "Workflow"}, True),
        ({"owner_kind": "PyTorchJob", "restart_policy": "OnFailure"}, True),
        ({"owner_kind": ""}, True),
        ({"owner_kind": "Job", "owner_uid": "unknown"}, True),
        ({"owner_kind": "ReplicaSet", "restart_policy": "Always"}, False),
        ({"priority": -100}, False),
        (annotated({names.SAFE_TO_EVICT: "true"}), False),
    ],
)
def test_run_to_completion_pods_block_removal_unless_low_priority_or_safe_to_evict(
    fields: Any, *, finishes: bool
) -> None:
    plan = decide(world(own(1, runner(**fields), kind="t3.xlarge")))
    assert (taints(plan), bool(going(plan))) == ({"workers-1": "Underutilized"} if finishes else {}, not finishes)


def test_plan_explain_and_status_say_when_node_will_be_removed() -> None:
    asked = world(own(1, runner("a"), runner("b"), kind="t3.xlarge", **tainted()))
    plan, said = decide(asked), "can be removed when 2 pods have finished (default/a and 1 more)"
    found, (shown,) = explain_node(asked, plan, "workers-1"), drawn(asked)[2].nodes
    assert (going(plan), taints(plan), plan.launches) == ({}, {}, ())
    assert found is not None
    assert said in kept(plan)
    assert said in found.message
    assert (shown.phase, said in shown.reason) == ("Cordoned", True)


def test_daemon_taints_nodes_found_by_search_and_keeps_taint_between_searches() -> None:
    asked = world(own(1, runner(), kind="t3.xlarge"))
    loop = replace(asked, consolidate=False)
    assert taints(decide(loop)) == {}
    answered = replace(loop, search_result=extract_consolidation(asked, decide(asked)))
    assert taints(decide(answered)) == {"workers-1": "Underutilized"}
    assert taints(decide(world(own(1, runner(), kind="t3.xlarge", **tainted()), consolidate=False))) == {}


def test_of_two_nodes_whose_work_would_fit_on_one_only_one_is_tainted() -> None:
    first, second = (own(n, runner(f"r{n}"), kind="t3.medium") for n in (1, 2))
    assert taints(decide(world(first, second))) == {"workers-1": "Underutilized"}
    assert taints(decide(world(first, own(2, runner("r2"), kind="t3.medium", **tainted())))) == {}


def test_pending_pod_uses_free_capacity_on_node_tainted_for_consolidation() -> None:
    plan = decide(world(own(1, runner(), kind="t3.xlarge", **tainted()), pods=(pod(),)))
    assert (plan.launches, taints(plan)) == ((), {"workers-1": ""})


def test_pending_pod_gets_new_node_instead_of_free_capacity_on_drifted_node() -> None:
    plan = decide(world(own(1, runner(), kind="t3.xlarge", **tainted("Drifted"), **DRIFTED), pods=(pod(),)))
    assert [launch.pods for launch in plan.launches] == [("default/web",)]


def test_tainted_node_is_removed_as_soon_as_its_jobs_finish() -> None:
    patient = replace(ANY, consolidate_after_seconds=3600)
    assert going(decide(world(own(1, last_pod_event_at=NOW), pools=(patient,)))) == {}
    assert going(decide(world(own(1, last_pod_event_at=NOW, **tainted()), pools=(patient,)))) == {"workers-1": "Empty"}


@pytest.mark.parametrize(
    "changed",
    [
        {"configmap": StateConfigMap(paused=True)},
        {"pools": (replace(ANY, consolidation_policy="WhenEmpty"),)},
        {"pools": (replace(ANY, consolidate_after_seconds=None),)},
        {"pools": (replace(ANY, budgets=(DisruptionBudget(nodes="0"),)),)},
        {"pools": (replace(ANY, limits={"nodes": 1}),), "pods": (pod(),)},
        {"now": NOW + timedelta(days=3)},
    ],
)
def test_taint_is_lifted_when_node_will_not_be_removed_after_all(changed: Any) -> None:
    there = own(1, runner(started_at=NOW), kind="t3.xlarge", **tainted())
    assert taints(decide(world(there, **changed))) == {"workers-1": ""}


def test_taint_is_lifted_when_node_is_no_longer_underutilized() -> None:
    plan = decide(world(own(1, runner(), kind="t3.medium", **tainted())))
    assert taints(plan) == {"workers-1": ""}
    assert "pod default/runner runs, because the pod would not be run again" in kept(plan)


def test_drift_and_closed_hours_wait_for_jobs_and_drifted_nodes_are_tainted_within_budget() -> None:
    protected = runner(**annotated({names.DO_NOT_DISRUPT: "true"}))
    one = replace(ANY, budgets=(DisruptionBudget(nodes="1"),), consolidation_policy="WhenEmpty")
    plan = decide(world(own(1, protected, **DRIFTED), own(2, runner("b"), **DRIFTED), own(3), pools=(one,)))
    assert (taints(plan), going(plan)) == ({"workers-1": "Drifted"}, {"workers-3": "Empty"})
    plan = decide(world(own(1, runner()), pools=(replace(one, closed=(ClosedWindow("0 11 * * *", 4 * 3600),)),)))
    assert (taints(plan), going(plan)) == ({"workers-1": "Closed"}, {})


def test_termination_grace_period_limits_wait_for_drift_but_not_for_consolidation() -> None:
    plan = decide(world(own(1, runner(), termination_grace_seconds=1800, **DRIFTED)))
    (action,) = (a for a in plan.actions if isinstance(a, DisruptNode))
    assert (
        "is allowed to finish before the node is removed, for at most 30m (terminationGracePeriod)"
        in action.reason.message
    )
    assert not plan.launches
    assert not going(decide(world(own(1, runner(), kind="t3.xlarge", termination_grace_seconds=1800))))


def spot_notice() -> dict[str, Any]:
    ends = (NOW + timedelta(minutes=2)).isoformat()
    return {
        "interruption": NOW,
        "annotations": {names.INTERRUPTION: NOW.isoformat(), names.TERMINATION_TIMESTAMP: ends},
    }


def test_spot_interruption_reports_that_it_cannot_wait_for_jobs() -> None:
    (action,) = (a for a in decide(world(own(1, runner(), **spot_notice()))).actions if isinstance(a, DisruptNode))
    assert (
        "the drain cannot wait, so it interrupts work that cannot be rerun, such as pod default/runner"
        in action.reason.message
    )


def evicted(plan: Plan) -> set[str]:
    return {a.pod.name for a in plan.actions if isinstance(a, EvictPod)}


@pytest.mark.parametrize("why", ["Expired", "Drifted", "Underutilized", "Static", "Interrupted"])
def test_drain_evicts_only_non_job_pods_and_launches_capacity_only_for_them(why: str) -> None:
    plan = decide(world(draining(why, runner(), small("web"))))
    assert evicted(plan) == {"web"}
    assert [launch.pods for launch in plan.launches] == [("default/web",)]
    assert any("drain waits until 1 pod has finished" in n.reason.message and not n.warning for n in plan.notices)


def test_drain_waits_for_job_after_manual_deletion_and_until_its_grace_period_after_spot_notice() -> None:
    for grace, expected in ((30, set()), (118, {"runner"}), (3600, {"runner"})):
        work = runner(termination_grace_seconds=grace)
        assert evicted(decide(world(draining("Interrupted", work, **spot_notice())))) == expected
    assert evicted(decide(world(draining("", runner())))) == set()


def test_drain_waits_until_deadline_for_job_that_tolerates_every_taint() -> None:
    ends = NOW + timedelta(hours=1)
    anywhere = runner(tolerations=(Toleration(operator="Exists"),))
    there = draining("Expired", anywhere, annotations={names.TERMINATION_TIMESTAMP: ends.isoformat()})
    assert not [a for a in decide(world(there)).actions if isinstance(a, TerminateMachine | DeletePod | EvictPod)]
    assert [a.pod.name for a in decide(world(there, now=ends)).actions if isinstance(a, DeletePod)] == ["runner"]


def test_job_that_arrives_as_consolidation_drain_begins_is_not_killed_at_deadline() -> None:
    there = draining("Underutilized", runner(), annotations={names.TERMINATION_TIMESTAMP: NOW.isoformat()})
    assert not [a for a in decide(world(there)).actions if isinstance(a, TerminateMachine | DeletePod | EvictPod)]


def test_drain_that_only_waits_for_jobs_uses_no_budget() -> None:
    one = (replace(ANY, budgets=(DisruptionBudget(nodes="1"),)),)
    assert going(decide(world(draining("Expired", runner()), own(2), pools=one))) == {"workers-2": "Empty"}


def test_jobs_with_retries_are_evicted_last_and_longest_running_last_of_all() -> None:
    def of_job(number: int, minutes: int) -> Own:
        began = NOW - timedelta(minutes=minutes)
        return own(number, runner(f"j{number}", owner_kind="Job", owner_uid="u", started_at=began), kind="t3.medium")

    about = {
        "jobs": {"u": Job(meta("j"), 6, active=2)},
        "pools": (replace(ANY, budgets=(DisruptionBudget(nodes="1"),)),),
    }
    web = own(3, running("web", cpu="900m", memory="1Gi"), kind="t3.medium")
    assert set(going(decide(world(of_job(1, 300), of_job(2, 60), web, **about)))) == {"workers-3"}
    assert set(going(decide(world(of_job(1, 5), of_job(2, 1), **about)))) == {"workers-2"}
