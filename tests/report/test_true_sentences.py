"""Messages that are printed only in rare states are accurate in those states."""

from datetime import timedelta

import msgspec
import pytest

from agent.aws.errors import error_from_code
from agent.core.decide import decide
from agent.core.explanations.nodepools import explain_pool
from agent.model.actions import DisruptNode
from agent.model.names import PoolName
from agent.report.costs import cost_text
from agent.report.costs.optimal_fleet_price import fresh_packing
from agent.report.plans.explain import pool_text
from agent.try_node import step_failures, step_verdicts
from tests.build import NOW, claim, machine, pod, snapshot
from tests.report.fleets import drawn, joined

LAUNCHED = claim("workers-1", instance=machine(1, claim="workers-1"))
CERTIFICATE = "joinery: phase=certificate\njoinery: waiting for certificate: "


@pytest.mark.parametrize("end", ["", "joinery: phase=failed at=certificate status=1 reason=no certificate\n"])
@pytest.mark.parametrize(
    "answer",
    [
        "HTTP 400 AccessDeniedException: the instance's role may not ssm:GetParameter arn:aws:ssm:x",
        "the role of this instance may not ssm:GetParameter arn:aws:ssm:x",
        "HTTP 400 ParameterNotFound",
    ],
)
def test_try_blames_the_token_and_not_the_approval_when_the_node_may_not_read_it(answer: str, end: str) -> None:
    failure = step_failures.explain_failure(
        "join", step_verdicts.ObservedState(LAUNCHED, console=f"{CERTIFICATE}{answer}\n{end}")
    )
    assert failure.cause.endswith(f"from Parameter Store, so it has not requested a certificate: {answer}")
    assert failure.advice.startswith("check that the nodes' IAM role is allowed to read the bootstrap token")


def test_try_does_not_blame_the_token_when_the_api_server_times_out() -> None:
    failure = step_failures.explain_failure(
        "join", step_verdicts.ObservedState(LAUNCHED, console=f"{CERTIFICATE}URLError timed out\n")
    )
    assert failure.advice.startswith("check that nodes resolve the API server's name and can reach its port")


@pytest.mark.parametrize(
    ("code", "advice"), [("VcpuLimitExceeded", "request a higher quota"), ("InsufficientInstanceCapacity", "try again")]
)
def test_try_gives_different_advice_for_quota_and_insufficient_capacity(code: str, advice: str) -> None:
    event = {"involvedObject": {"kind": "NodeClaim"}, "type": "Warning", "reason": "InsufficientCapacityError"}
    seen = step_verdicts.ObservedState(
        events=[event | {"message": str(error_from_code(code, "no", "ec2:CreateFleet"))}]
    )
    assert step_failures.explain_failure("request", seen).advice.startswith(advice)


def test_try_names_pending_instance_or_deleted_pod_as_the_cause() -> None:
    assert (
        "still pending"
        in step_failures.explain_failure("boot", step_verdicts.ObservedState(LAUNCHED, instance_pending=True)).cause
    )
    deleted = step_verdicts.ObservedState(LAUNCHED, pod={"metadata": {}}, pod_gone=True)
    assert step_verdicts.has_failed_permanently(deleted)
    assert {step_failures.explain_failure(step, deleted).cause[:24] for step in ("pod", "dns")} == {
        "the test pod was deleted"
    }


@pytest.mark.parametrize(
    ("capacity", "state", "words"),
    [
        ("on-demand", "stopping", "is stopping"),
        ("on-demand", "running", "is being stopped or is due"),
        ("spot", "running", "reclaim"),
    ],
)
def test_only_a_running_spot_instance_is_reported_as_reclaimed(capacity: str, state: str, words: str) -> None:
    wanted, node, instance = joined(1, capacity=capacity, interruption=NOW - timedelta(seconds=5))
    machines = (msgspec.structs.replace(instance, state=state),)
    plan = decide(snapshot(claims=(wanted,), nodes=(node,), instances=machines, pods=(pod(node=node.name),)))
    [reason] = [action.reason.message for action in plan.actions if isinstance(action, DisruptNode)]
    assert (words in reason, "reclaim" in reason) == (True, capacity == "spot")


def test_cost_report_says_that_no_pod_needs_an_empty_node() -> None:
    wanted, node, instance = joined(1)
    seen, plan, fleet = drawn(snapshot(claims=(wanted,), nodes=(node,), instances=(instance,)))
    text = cost_text.format_current_cost(fleet, fresh_packing(seen, plan))
    assert ("no pod needs them" in text, "proven" in text) == (True, False)


def test_explain_pool_shows_budget_once_and_only_if_pool_has_nodes() -> None:
    wanted, node, instance = joined(1)
    for seen, times in ((snapshot(), 0), (snapshot(claims=(wanted,), nodes=(node,), instances=(instance,)), 1)):
        explained = explain_pool(seen, decide(seen), PoolName("workers"))
        assert explained is not None
        assert pool_text(explained).count(explained.allowed_disruptions[0][2]) == times


@pytest.mark.parametrize(
    ("console", "end"),
    [("", "is stopping"), ("", ""), ("Linux version 6.8", "is stopped"), ("joinery: phase=system", "is terminated")],
)
def test_try_suggests_joinery_logs_while_console_output_is_delayed(console: str, end: str) -> None:
    seen = step_verdicts.ObservedState(LAUNCHED, console=console, instance_end=end)
    advice = step_failures.explain_failure("boot", seen).advice
    assert advice.endswith(f"`joinery logs {seen.instance_id}`")
    assert "amiFamily" not in advice


@pytest.mark.parametrize(("console", "end"), [("login:", ""), ("login:\nreboot: Power down", "is stopped")])
def test_try_suspects_the_image_if_the_whole_console_lacks_the_script(console: str, end: str) -> None:
    assert (
        "amiFamily"
        in step_failures.explain_failure(
            "boot", step_verdicts.ObservedState(LAUNCHED, console=console, instance_end=end)
        ).advice
    )
