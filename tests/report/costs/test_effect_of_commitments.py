"""What commitments, CPU credits and missing prices make of the steps of `joinery cost`."""

from collections import Counter
from datetime import UTC, datetime, timedelta

import pytest
from msgspec.structs import replace

from agent.aws.commitments import ReservedInstances, RunningInstance, SavingsPlan
from agent.core.forecast.fixed_workers.measured_usage import MeasuredUsage
from agent.model import names
from agent.model.resources import Resources
from agent.report.costs import effect_of_commitments_text, step_script
from agent.report.costs.commitment_usage import apply_commitments
from agent.report.costs.effect_of_commitments import AccountCommitments, effect_of_change
from agent.report.plans.cpu_credits import CpuCreditCost, CpuUsageBasis, FleetChange
from tests.build import ZONE_A
from tests.report.costs.advice_helpers import MEDIUM, Team, own_report, replica, screen_of, steps

END = datetime(2029, 6, 1, tzinfo=UTC)
VCPU_HOUR = 50_000_000


def said(lines):
    return " ".join(" ".join(lines).replace("#", "").split())


def test_a_savings_plan_pays_first_for_the_instances_with_the_highest_discount():
    small, large = (RunningInstance(kind, ZONE_A, price_nano_usd=100) for kind in ("m5.large", "r5.large"))
    rates = {"m5.large": 80, "r5.large": 40}

    applied = apply_commitments([], [SavingsPlan("sp", 80, END)], Counter([small, large]), lambda _: rates)

    assert applied.covered_nano_usd == 150


def test_a_step_that_removes_no_fixed_worker_names_the_commitment_of_joinerys_own_nodes():
    report = own_report(replica("web"))
    [node], step = report.fleet.nodes, steps(report)["spot"]
    instance = RunningInstance(node.instance_type, ZONE_A, price_nano_usd=round(node.price_per_hour * 1e9))
    account = AccountCommitments([ReservedInstances("ri", node.instance_type, 1, END)], nodes={node.name: instance})

    paid = replace(report, account=account)

    [spot] = step.replaced.after
    assert paid.effect(steps(paid)["spot"]).saving == -spot.price_nano_usd
    assert paid.effect(steps(paid)["close"]).saving == 0
    assert "Each step alone" not in said(screen_of(paid))
    assert "you pay for Reserved Instances 1 t3.xlarge (ri) until 2029-06-01" in said(step_script.script(paid, step))


@pytest.mark.parametrize(
    ("gap_days", "course", "headline"),
    [
        (0, "saves nothing until 2030-06-01, then saves $76", "until 2030-06-01, then $76,"),
        (2, "saves nothing until 2030-06-03, then saves $76", "until 2030-06-03, then $76,"),
        (
            92,
            (
                "saves nothing until 2029-06-01, then saves $76, and from 2029-09-01 saves nothing, "
                "and from 2030-09-01 saves $76"
            ),
            "until 2029-06-01, then $76 until 2029-09-01,",
        ),
    ],
)
def test_a_queued_renewal_counts_however_late_it_starts_and_hides_no_months_before_that(gap_days, course, headline):
    workers = dict.fromkeys("ab", RunningInstance("t3.medium", ZONE_A, price_nano_usd=MEDIUM))
    starts = END + timedelta(days=gap_days)
    renewal = ReservedInstances("next", "t3.medium", 2, starts + timedelta(days=365), starts_at=starts)
    account = AccountCommitments([ReservedInstances("old", "t3.medium", 2, END)], nodes=workers, queued=[renewal])

    effect = effect_of_change(account, FleetChange(workers, ()), 2 * MEDIUM)

    assert effect_of_commitments_text.describe_saving_over_time(effect) == course
    assert effect_of_commitments_text.headline_end(effect) == headline


def two_workers(cpu=100):
    """Return a team whose two pods fit on one of its two workers."""
    team = Team()
    for name in "ab":
        team.worker(name)
        team.run(f"app-{name}", name)
    team.pods = [replace(pod, requests=Resources(cpu, pod.requests.memory_bytes)) for pod in team.pods]
    return team


@pytest.mark.parametrize(("used", "vcpus"), [(150, 0), (400, 0.4), (600, 0.4)])
def test_pods_packed_onto_a_t_worker_add_only_their_additional_cpu_credit_cost(used, vcpus):
    team = two_workers()

    report = team.report(measured=MeasuredUsage(pod_millicores={pod.key: used for pod in team.pods}))

    assert not report.advice.first.removal.launches
    assert report.effect(report.advice.first).credits == CpuCreditCost(round(vcpus * VCPU_HOUR), CpuUsageBasis.MEASURED)
    assert ("CPU credits" in said(screen_of(report))) == bool(vcpus)


def test_pods_without_cpu_request_or_measurement_count_as_full_load_for_cpu_credits():
    report = two_workers(cpu=0).report()

    assert "cost up to $58 more a month at full load" in said(screen_of(report))


def test_cpu_credit_cost_is_shown_for_the_later_steps_that_cause_it():
    team = Team()
    for name in "ab":
        team.worker(name, is_tainted=True)
        team.run(f"app-{name}", name)

    report = team.report(measured=MeasuredUsage(pod_millicores={pod.key: 400 for pod in team.pods}))

    assert "CPU credits of T instances cost $15 more in step share, at the pods'" in said(screen_of(report))


def test_without_prices_no_conclusion_is_shown_even_if_data_blocks_a_worker():
    team = two_workers()
    for number, node in enumerate(team.nodes):
        labels = {key: value for key, value in node.meta.labels.items() if key != names.INSTANCE_TYPE}
        team.nodes[number] = replace(node, meta=replace(node.meta, labels=labels))

    unpriced = said(screen_of(team.report(price=0, data_messages={"a": "it has a second disk"})))
    priced = said(screen_of(two_workers().report(MEDIUM, data_messages=dict.fromkeys("ab", "it has a second disk"))))

    assert "No fixed worker can currently be removed safely" in priced
    assert "No fixed worker can currently be removed safely" not in unpriced
    assert "The price of 2 workers is not known. Joinery needs AWS credentials" in unpriced


def paid_for(team, *commitments, **facts):
    """Return the report for a team of t3.medium workers with these commitments."""
    instances = {node.name: RunningInstance("t3.medium", ZONE_A, price_nano_usd=MEDIUM) for node in team.nodes}
    account = AccountCommitments(commitments, nodes=instances)
    return replace(team.report(compute_lost_coverage=account.lost_coverage, **facts), account=account)


def four_workers():
    team = Team()
    for name in "abcd":
        team.worker(name)
        team.run(f"app-{name}", name)
    return team


def test_another_worker_is_removed_if_the_one_assumed_uncovered_is_not_removable():
    team = four_workers()
    team.pods[0] = replace(team.pods[0], node_selector={names.HOSTNAME: "a"})

    report = paid_for(team, ReservedInstances("ri", "t3.medium", 3, END))

    assert report.advice.first.removal.nodes == ("b",)
    effect = report.effect(report.advice.first)
    assert effect == replace(effect, saving=MEDIUM, unused=[])


def test_rerun_date_is_shown_only_if_an_expiring_commitment_could_change_the_advice():
    soon = datetime(2027, 2, 10, tzinfo=UTC)
    other = ReservedInstances("other", "r5.large", 1, datetime(2027, 1, 20, tzinfo=UTC))

    partly, wholly, not_at_all = (
        said(screen_of(paid_for(four_workers(), other, ReservedInstances("ri", "t3.medium", number, soon))))
        for number in (3, 4, 0)
    )

    assert "Save $38 a month" in partly
    report = paid_for(four_workers(), other, ReservedInstances("ri", "t3.medium", 3, soon))
    assert "Reserved Instances or Savings Plans pay for it" in said(screen_of(report, is_verbose=True))
    assert "Save " not in wholly
    assert "Run this again after 2027-02-10" in partly
    assert "Run this again after 2027-02-10" in wholly
    assert "Run this again" not in not_at_all
