"""Holds the input of `joinery cost`, and derives the figures that its screen, its JSON and its scripts share.

``CostAdvice`` prices each step at list prices. ``CostReport`` adds the account's commitments, and so decides which
steps lower the invoice now, and which only later.

Terms:

* A *fixed worker* is a node that Joinery did not launch. It is *emptied* if `joinery replace` has drained it.
* A *step* is an edit, such as allowing spot, with the fixed workers that can then be removed. The *first* step changes
  as little as possible. The *further* steps are alternatives that build on it. See ``advice``.
* A *commitment* is a Reserved Instance or a Savings Plan. Because of commitments, the saving on the invoice
  (``InvoiceEffect.saving``) may be less than that at list prices (``SavingStep.saving``).
* *Suspected data* is data that a pod seems to have, such as that of a Redis without a volume. It blocks the removal of
  the pod's node until the user marks it as disposable.

Amounts are nano-dollars per hour if they are an int, and dollars per hour if they are a float.
"""

from collections.abc import Mapping, Sequence
from datetime import date
from functools import cached_property

import msgspec

from agent.aws.ebs_and_ipv4_prices import EbsAndIpv4Cost
from agent.core.forecast.fixed_workers.keep_reasons import KeepCause
from agent.core.forecast.missing_requests import pods_without_memory_request
from agent.core.memory_usage.effective_requests import with_used_memory
from agent.core.state.drained_workers import is_drained_fixed_worker
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.report import status_document
from agent.report.costs.advice import CostAdvice, SavingStep
from agent.report.costs.closing_hours import local_time_zone
from agent.report.costs.effect_of_commitments import (
    DOLLAR_A_MONTH,
    AccountCommitments,
    InvoiceEffect,
    effect_of_change,
    effect_of_step,
)
from agent.report.costs.suspected_data_savings import SuspectedData
from agent.report.formatting.json_output import nano_usd_to_dollars
from agent.report.plans.cpu_credits import FleetChange


class CostReport(msgspec.Struct, frozen=True, dict=True):
    """The input for all output of `joinery cost` about the workers, and the figures that are derived from it."""

    snapshot: Snapshot
    fleet: status_document.StatusDocument
    """The cluster's status, which has each node's price."""
    advice: CostAdvice
    extras: Mapping[str, EbsAndIpv4Cost] | None
    """The price of each node's disks and public addresses, by node name. None if they could not be read."""
    cautions: Sequence[str] = ()
    """Message fragments about what is lost with the instances that the displayed step removes."""
    is_preview: bool = False
    """Whether the snapshot's NodePools are only those that `joinery import node` would write."""
    account: AccountCommitments | None = None
    """The AWS account's commitments. None if they were not read, because no step and no emptied worker needed them."""
    tools: Mapping[str, str] = {}
    """The tool that deploys each workload, such as Helm, by the workload's UID."""
    setup_hint: str = ""
    """In a preview, the line with the next command that the user must run to get real NodePools."""
    time_zone: str = msgspec.field(default_factory=local_time_zone)
    """The user's time zone. Empty if it is not known."""

    def edited_workloads(self, step: SavingStep) -> list[tuple[str, str]]:
        """Return (``namespace/name``, deploying tool or "") for each workload that the step edits, sorted."""
        workloads = []
        for uid in step.edit.changed_workload_uids:
            meta = self.snapshot.workloads[uid].meta
            workloads.append((f"{meta.namespace}/{meta.name}", self.tools.get(uid, "")))
        return sorted(workloads)

    @cached_property
    def saving_blocked_by_data(self) -> int:
        """How much more the first step would lower the invoice without suspected data; 0 if under a dollar a month."""
        blocked = self.advice.first_without_suspected_data
        return 0 if blocked is None else self._notable_gain_of_variant(blocked.step)

    @property
    def blocking_data(self) -> SuspectedData | None:
        """The workloads that ``saving_blocked_by_data`` depends on, or None if that is 0."""
        blocked = self.advice.first_without_suspected_data
        if blocked is None or not self.saving_blocked_by_data:
            return None
        return blocked.suspected_data

    @property
    def saving_with_metrics(self) -> int:
        """How much more the first step would lower the invoice with metrics-server; 0 if under a dollar a month."""
        step = self.advice.first_with_metrics
        return 0 if step is None else self._notable_gain_of_variant(step)

    def _notable_gain_of_variant(self, variant: SavingStep) -> int:
        """Return how much more a variant of the first step lowers the invoice than the step itself, or 0."""
        # The variant has the first step's name, so the cache of ``effect`` would confuse the two.
        effect = effect_of_step(self.snapshot, self.fleet, self.account, variant)
        gain = effect.saving - self.first_effect.saving
        return gain if gain >= DOLLAR_A_MONTH else 0

    @property
    def has_first_saving(self) -> bool:
        """Whether the first step lowers the invoice, or would without suspected data."""
        return self.saves(self.advice.first) or bool(self.saving_blocked_by_data)

    @property
    def saving_steps(self) -> list[SavingStep]:
        """The further steps that lower the invoice now, the largest saving first."""
        steps = [step for step in self.advice.further if self.saves(step)]
        return sorted(steps, key=lambda step: -self.effect(step).saving)

    @cached_property
    def _effect_by_step(self) -> dict[str, InvoiceEffect]:
        """The cache of ``effect``, by the step's name."""
        return {}

    def effect(self, step: SavingStep) -> InvoiceEffect:
        """Return what a step does to the invoice.

        The result is cached by the step's name, so ``step`` must be ``advice.first`` or one of ``advice.further``.
        """
        if step.name not in self._effect_by_step:
            self._effect_by_step[step.name] = effect_of_step(self.snapshot, self.fleet, self.account, step)
        return self._effect_by_step[step.name]

    @property
    def first_effect(self) -> InvoiceEffect:
        """The baseline for the further steps: the first step's effect if it lowers the invoice, and else zero."""
        first = self.advice.first
        return self.effect(first) if self.saves(first) else InvoiceEffect(0, 0)

    def gain_over_first(self, step: SavingStep) -> int:
        """Return how much more a further step lowers the invoice than the first step."""
        return self.effect(step).saving - self.first_effect.saving

    def saves(self, step: SavingStep) -> bool:
        """Return whether a step lowers the invoice now. A further step must lower it by more than the first."""
        if step is not self.advice.first:
            return self.gain_over_first(step) >= DOLLAR_A_MONTH
        effect = self.effect(step)
        if effect.has_commitments:
            return effect.saving >= DOLLAR_A_MONTH
        return bool(step.removal.nodes)  # ``find_removable_workers`` returns nodes only if their removal saves money

    @property
    def postponed(self) -> dict[str, InvoiceEffect]:
        """The steps that save at list prices but not yet on the invoice: by name, the effect beyond the first step."""
        all_steps = (self.advice.first, *self.advice.further)
        steps = [step for step in all_steps if step.saving > 0 and not self.saves(step)]
        return {step.name: self.effect(step).beyond(self.first_effect) for step in steps}

    @property
    def recheck_after(self) -> date | None:
        """The first day on which the end of a commitment may change the advice, or None if there is no such day."""
        days: set[date] = set()
        for effect in self.postponed.values():
            days.update(day for day, later_saving in effect.later if later_saving > effect.saving)

        # A step may also keep some workers only because commitments pay for them.
        for step in (self.advice.first, *self.advice.further):
            if self.account is not None and (prepaid_nodes := step.removal.kept_for(KeepCause.PAID_BY_COMMITMENTS)):
                # Only the days on which the two effects diverge are needed, so the savings are given as 0.
                removed_nodes = step.removal.nodes
                without_prepaid = effect_of_change(self.account, FleetChange(removed_nodes, ()), 0)
                with_prepaid = effect_of_change(self.account, FleetChange((*removed_nodes, *prepaid_nodes), ()), 0)
                days.update(day for day, _saving in with_prepaid.beyond(without_prepaid).later)
        return min(days, default=None)

    @property
    def workers(self) -> list[status_document.FleetNode]:
        """All nodes except those of the control plane."""
        return [node for node in self.fleet.nodes if names.CONTROL_PLANE not in node.labels]

    @property
    def workers_in_use(self) -> set[str]:
        """The names of the workers that are not emptied."""
        emptied = {node.name for node in self.snapshot.nodes if is_drained_fixed_worker(node)}
        return {node.name for node in self.workers} - emptied

    @property
    def bill(self) -> dict[str, float]:
        """The workers' dollars per hour for "machines" and, if known, "disks" and "addresses". Users see these keys."""
        bill = {"machines": sum(node.price_per_hour or 0 for node in self.workers)}
        if self.extras is not None:
            extras = [self.extras.get(node.name, EbsAndIpv4Cost()) for node in self.workers]
            bill["disks"] = nano_usd_to_dollars(sum(extra.disks for extra in extras))
            bill["addresses"] = nano_usd_to_dollars(sum(extra.addresses for extra in extras))
        return bill

    @property
    def pods_with_assumed_memory(self) -> list[str]:
        """The pods on fixed workers whose memory is only assumed: they have no request, measurement or stored peak."""
        facts = self.advice.first.edit.facts
        fixed_workers = {node.name for node in self.workers} & facts.prices.keys()  # a key for each fixed node
        pods = (pod for pod in with_used_memory(self.snapshot).pods if pod.node_name in fixed_workers)
        return [pod.key for pod in pods_without_memory_request(pods) if pod.key not in facts.measured.pod_memory]
