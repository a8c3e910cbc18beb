"""Describes how commitments and CPU credits alter a saving, for `joinery cost` and `joinery replace`.

A saving at list prices may not reach the invoice. Commitments (Reserved Instances and Savings Plans) are paid whether
they are used or not, and T instances pay extra for CPU use above their baseline. ``effect_of_commitments`` computes
both as an ``InvoiceEffect``, and this module puts it into words.

Amounts come in as nano-dollars per hour. Text shows them in dollars per month, and JSON in dollars per hour.
"""

from collections.abc import Iterator, Mapping
from itertools import pairwise

from agent.report.costs.effect_of_commitments import (
    DOLLAR_A_MONTH,
    MIN_VISIBLE_AMOUNT,
    AccountCommitments,
    InvoiceEffect,
    are_credits_notable,
)
from agent.report.costs.nodepools_for_commitments import describe_commitment, format_end_date
from agent.report.formatting.json_output import Json, nano_usd_to_dollars
from agent.report.formatting.money_and_units import percent
from agent.report.plans.cpu_credits import CpuCreditCost, CpuUsageBasis
from agent.report.status_document import HOURS_PER_MONTH

_ASSUMPTION_BY_BASIS = {
    CpuUsageBasis.MEASURED: "at the pods' current CPU usage",
    CpuUsageBasis.REQUESTS: "if pods use the CPU that they request",
    CpuUsageBasis.FULL_LOAD: "at full load",
}


def _monthly(nano_usd: int) -> str:
    return f"${nano_usd_to_dollars(nano_usd) * HOURS_PER_MONTH:,.0f}"


def describe_counted_commitments(account: AccountCommitments) -> str:
    """Return a sentence that says which commitments the savings take into account, and which they do not."""
    if account.unread:
        return (
            "If Reserved Instances or Savings Plans cover these instances, you save less or even pay more: "
            f"{account.unread}."
        )
    if account.commitments:
        return "Savings reflect this account's Reserved Instances and Savings Plans, not those of other accounts."
    return "This account has no Reserved Instances or Savings Plans here. Joinery cannot see those of other accounts."


def describe_saving_over_time(effect: InvoiceEffect) -> str:
    """Return the saving over time, without a subject: ``saves $15 a month until 2029-06-01, then saves $540``."""
    current = _saving_phrase(effect.saving, " a month")
    if not effect.later:
        return f"{current} while your commitments last"

    first_day, next_saving = effect.later[0]
    text = f"{current} until {first_day}, then {_saving_phrase(next_saving)}"
    # Of the later changes, only the drops and the final amount are mentioned.
    last_day, _final_saving = effect.later[-1]
    for (_day, previous_saving), (day, saving) in pairwise(effect.later):
        if saving < previous_saving or day == last_day:
            text += f", and from {day} {_saving_phrase(saving)}"
    return text


def _saving_phrase(saving: int, period: str = "") -> str:
    if abs(saving) < MIN_VISIBLE_AMOUNT:
        return "saves nothing"
    return f"saves {_monthly(saving)}{period}" if saving > 0 else f"raises the invoice by {_monthly(-saving)}{period}"


def headline_end(effect: InvoiceEffect) -> str:
    """Return what follows "Save $15 a month" if commitments alter the saving: ``until 2029-06-01, then $540,``."""
    if not effect.later:
        return "while your commitments last,"

    first_day, next_saving = effect.later[0]
    next_amount = _monthly(next_saving) if next_saving > 0 else "nothing"
    until_drop = ""
    for day, saving in effect.later[1:]:
        if saving < next_saving:
            until_drop = f" until {day}"
            break
    return f"until {first_day}, then {next_amount}{until_drop},"


def describe_unused_commitments(effect: InvoiceEffect) -> Iterator[str]:
    """Yield a message fragment for each commitment that is used less after the change."""
    for unused in effect.unused:
        commitment = unused.commitment
        kind, amount, _scope = describe_commitment(commitment)
        yield (
            f"you pay for {kind} {amount} ({commitment.id}) until {format_end_date(commitment)}, and "
            f"{percent(1 - unused.after)} of it would be unused instead of {percent(1 - unused.before)}"
        )


def has_notable_credits(effect: InvoiceEffect) -> bool:
    """Return whether CPU credits could take a notable part of the saving."""
    return are_credits_notable(effect.credits.nano_usd, effect.saving)


def describe_credits(effect: InvoiceEffect) -> str:
    """Return a message fragment with the added cost of CPU credits, and with the net loss if it exceeds the saving."""
    added = effect.credits
    assumption = _ASSUMPTION_BY_BASIS[added.basis]
    text = f"CPU credits of T instances cost {_credits_amount(added)} more a month {assumption}"
    net_loss = added.nano_usd - effect.saving
    if effect.saving > 0 and net_loss >= DOLLAR_A_MONTH:
        text += f", which would raise the invoice by {_monthly(net_loss)}"
    return text


def describe_credits_by_step(by_step: Mapping[str, CpuCreditCost]) -> str:
    """Return a sentence with the added cost of CPU credits in each of these steps of `joinery cost`."""
    amounts = ", ".join(f"{_credits_amount(added)} more in step {name}" for name, added in by_step.items())
    least_certain_basis = max(added.basis for added in by_step.values())
    return f"CPU credits of T instances cost {amounts}, {_ASSUMPTION_BY_BASIS[least_certain_basis]}."


def _credits_amount(added: CpuCreditCost) -> str:
    qualifier = "" if added.basis is CpuUsageBasis.MEASURED else "up to "
    return f"{qualifier}{_monthly(added.nano_usd)}"


def json_fields(effect: InvoiceEffect) -> Json:
    """Return the fields that an effect adds to a step's JSON."""
    return {
        "invoiceSavingPerHour": nano_usd_to_dollars(effect.saving),
        "invoiceSavingUntil": effect.until,
        "unusedCommitments": [unused.commitment.id for unused in effect.unused],
        "cpuCreditsPerHour": nano_usd_to_dollars(effect.credits.nano_usd),
        "cpuCreditsAreMeasured": effect.credits.basis is CpuUsageBasis.MEASURED,
    }
