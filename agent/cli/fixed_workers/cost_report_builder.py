"""Builds the ``CostReport`` from which `joinery cost` prints the bill, its advice and the script of each step.

A step, such as "first", replaces some nodes or edits NodePools or workloads. Steps are slow to compute, so the report
computes each on first use. It is completed in three stages, so that the bill can be printed after the first:

1. ``build_report`` reads the cluster and its prices.
2. ``with_commitments`` adds Reserved Instances and Savings Plans. They change which steps are worthwhile, so take a
   step only from the report that this stage returns.
3. ``with_warnings`` adds what could break in one step.
"""

from collections.abc import Callable

import msgspec

from agent.aws.price_table import bundled_price_table
from agent.cli.admin_kubeconfig import find_admin_kubeconfig
from agent.cli.daemon_settings import load_settings_if_any
from agent.cli.fixed_workers.cluster_and_aws_clients import read_removal_warnings
from agent.cli.fixed_workers.cost_current_state import CostSourceOptions, read_current_state, read_daemon_status
from agent.cli.fixed_workers.cost_inputs import (
    cost_inputs_from_snapshot,
    is_installed,
    read_cost_inputs,
)
from agent.cli.fixed_workers.read_commitments import read_account
from agent.core.decide import decide
from agent.core.forecast.jobs_without_requests import warn_of_unsized_jobs
from agent.core.state.cluster import ClusterState
from agent.kube.api import KubeApi
from agent.kube.errors import KubeError
from agent.migration.system_differences import (
    describe_software_difference,
    read_new_node_software,
    read_worker_software,
)
from agent.model import names
from agent.model.messages.quoting import shell_quote
from agent.model.plan import Plan
from agent.report.costs.advice import CostAdvice, SavingStep
from agent.report.costs.cost_report import CostReport
from agent.report.costs.fixed_worker_comparison import fixed_prices
from agent.report.status.document_builder import build_status_document
from agent.settings import SettingsError


def build_report(sources: CostSourceOptions, on_step: Callable[[str], None]) -> tuple[CostReport, Plan]:
    """Return a report whose steps are not computed yet, and the plan for its snapshot.

    ``on_step`` is called with a step's name when its computation begins.
    """
    snapshot, preview, published_status = read_current_state(sources)
    plan = decide(snapshot)
    status = build_status_document(snapshot, plan, bundled_price_table(snapshot.cluster.region))
    if preview is None and (daemon_status := read_daemon_status(sources, published_status)) is not None:
        # Only a daemon knows how long pods have waited, and how much has been saved so far.
        status = msgspec.structs.replace(status, waits=daemon_status.waits, saved=daemon_status.saved)

    prices = fixed_prices(snapshot, status)
    if sources.address and not sources.kubeconfig and preview is None:
        # Use only the snapshot, because the default kubeconfig may point to another cluster than that daemon's.
        inputs = cost_inputs_from_snapshot(snapshot, prices)
    else:
        inputs = read_cost_inputs(snapshot, prices, preview, sources.settings, sources.kubeconfig)

    report = CostReport(snapshot, status, CostAdvice(snapshot, inputs.facts, inputs.containers, on_step), inputs.extras)
    setup_hint = "" if preview is None else _setup_hint(sources, snapshot.cluster.uid)
    report = msgspec.structs.replace(report, is_preview=preview is not None, tools=inputs.tools, setup_hint=setup_hint)
    return report, plan


def _setup_hint(sources: CostSourceOptions, cluster_uid: str) -> str:
    """Return the line that tells the user of a cluster without NodePools what to run next."""
    if not is_installed(sources.kubeconfig):
        return "Next: `joinery install USER@CONTROL-PLANE --cluster NAME`"
    file = sources.find_pools_file(cluster_uid)
    command = f"`kubectl apply -f {shell_quote(str(file))}`" if file else "`joinery import node | kubectl apply -f -`"
    return f"Next, once the daemon has its AWS permissions: {command}"


def with_commitments(
    report: CostReport, sources: CostSourceOptions, show_progress: Callable[[str], None]
) -> CostReport:
    """Return the report with the effect of the AWS account's commitments: Reserved Instances and Savings Plans."""
    advice = report.advice
    # Commitments only change how much is saved. So skip them unless a step could save, or a drained worker is waiting
    # to be terminated.
    if not report.fleet.money.emptied_nodes and not advice.may_save:
        return report
    show_progress("reading Reserved Instances and Savings Plans")
    account = read_account(report.snapshot, report.fleet, sources.settings, sources.kubeconfig, sources.region)
    if account.commitments:
        # ``lost_coverage`` computes the price of the commitments that a step would leave unused.
        facts = msgspec.structs.replace(advice.facts, compute_lost_coverage=account.lost_coverage)
        advice = msgspec.structs.replace(advice, facts=facts)
    return msgspec.structs.replace(report, advice=advice, account=account)


def with_warnings(report: CostReport, step: SavingStep, sources: CostSourceOptions) -> CostReport:
    """Return the report with warnings about what could break when the step's workers are removed."""
    nodes = step.removal.nodes
    if not nodes:
        return report
    facts = report.advice.facts
    # The text output shows only the first few warnings. So those come first that it mentions nowhere else, such as idle
    # Jobs or a move to spot.
    warnings = _software_change_warnings(report, step, sources)
    warnings += warn_of_unsized_jobs(ClusterState.of(report.snapshot), facts.idle_workloads, nodes)
    warnings += [f"afterwards, {consequence}" for consequence in step.removal.drawbacks]
    warnings += [f"{node}: {traffic}" for node, traffic in facts.traffic_messages.items() if node in nodes]
    warnings += read_removal_warnings(report.snapshot, nodes, (), sources.settings, sources.kubeconfig)
    unique_warnings = list(dict.fromkeys(warnings))
    return msgspec.structs.replace(report, cautions=unique_warnings)


def _software_change_warnings(report: CostReport, step: SavingStep, sources: CostSourceOptions) -> list[str]:
    """Return warnings if the step moves pods to nodes whose system software is known to differ from the workers'."""
    if report.is_preview:
        return []  # no new node has run yet, so its software is not known
    snapshot = report.snapshot
    target_nodes = {placement.node for placement in step.removal.placements}
    target_pools = {node.meta.labels.get(names.NODEPOOL, "") for node in snapshot.nodes if node.name in target_nodes}
    target_pools |= {launch.draft.pool for launch in step.removal.launches}
    try:
        settings = load_settings_if_any(sources.settings, sources.kubeconfig)
        with KubeApi.from_kubeconfig(find_admin_kubeconfig(sources.kubeconfig)) as api:
            namespace = settings.namespace if settings else names.NAMESPACE
            new_software = list(read_new_node_software(api, snapshot, namespace, target_pools))
            worker_software = read_worker_software(api, step.removal.nodes) if new_software else []
    except KubeError, SettingsError:
        return []  # no estimate of savings depends on this, and `joinery try` reports the same differences
    differences = (describe_software_difference(software, worker_software) for software in new_software)
    return [message for message in differences if message]
