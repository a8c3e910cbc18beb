"""Reads the AWS account's commitments: its Reserved Instances and Savings Plans.

Terminating an instance saves nothing if a commitment pays for it and no other instance can use that commitment. So
before `joinery cost` or `joinery replace` promises a saving, it reads the commitments and all running instances in the
region, including those outside the cluster. ``agent.report.costs.effect_of_commitments`` does the calculation.

This module only reads. If the user's credentials cannot read something, the result says so, and the command goes on.
Integer prices are nano-dollars per hour. A ``StatusDocument`` has dollars per hour, hence the factor 1e9.
"""

from collections.abc import Collection, Mapping

from msgspec.structs import replace

from agent.aws import commitments
from agent.aws.commitments import ReservedInstances, RunningInstance, SavingsPlan
from agent.aws.errors import AwsError
from agent.aws.price_table import bundled_price_table
from agent.aws.session import AwsSession
from agent.cli.aws_session import short_reason
from agent.cli.fixed_workers.cluster_and_aws_clients import NoRegion, open_clients
from agent.cli.planning.input_and_result import show_notes
from agent.core.forecast.fixed_workers.replacement_forecast import ReplacementForecast
from agent.core.state.drained_workers import is_drained_fixed_worker
from agent.join.existing_workers import read_unmanaged_nodes
from agent.kube.api import KubeApi
from agent.kube.errors import KubeError
from agent.migration.worker_termination_commands import find_instance_id
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Node
from agent.model.names import PodKey
from agent.model.plan import Plan
from agent.report.costs import effect_of_commitments_text
from agent.report.costs.effect_of_commitments import AccountCommitments, effect_of_change
from agent.report.costs.nodepools_for_commitments import Commitment
from agent.report.plans.cpu_credits import FleetChange, added_credits
from agent.report.status.document_builder import build_status_document
from agent.report.status_document import StatusDocument
from agent.settings import SettingsError


def read_account(
    snapshot: Snapshot, status: StatusDocument, settings_file: str, kubeconfig: str | None, region: str = ""
) -> AccountCommitments:
    """Return the account's commitments, and the running on-demand instances that could use them.

    ``status`` supplies the cluster's nodes and their prices. The result's ``unread`` says what could not be read.
    """
    try:
        with open_clients(settings_file, kubeconfig, region, fallback_region=snapshot.cluster.region) as (api, session):
            running = commitments.running_instances(session)
            instance_ids = _instance_ids_by_node(snapshot, api, session)
            # Only on-demand instances are listed, so finding none is suspicious only if the cluster has such a node.
            finds_no_node = running.keys().isdisjoint(instance_ids.values())
            if finds_no_node and any(node.capacity_type == "on-demand" for node in status.nodes):
                return _unreadable_account(
                    "these AWS credentials see none of the cluster's instances; check AWS_PROFILE"
                )
            account = _read_commitments(session)
    except (AwsError, KubeError, SettingsError, NoRegion) as error:
        return _unreadable_account(short_reason(error))

    return _with_instances(account, snapshot, status, running, instance_ids)


def _with_instances(
    account: AccountCommitments,
    snapshot: Snapshot,
    status: StatusDocument,
    running: Mapping[str, RunningInstance],
    instance_ids: Mapping[str, str],
) -> AccountCommitments:
    """Return the account with the running instances priced, and sorted into nodes, drained nodes and all others.

    ``running`` is by instance ID, and ``instance_ids`` by node name.
    """
    unassigned = dict(running)  # each instance is popped into its group, so that none is counted twice
    list_prices = _on_demand_prices(snapshot)
    in_cluster: dict[str, RunningInstance] = {}
    for row in status.nodes:
        instance = unassigned.pop(instance_ids.get(row.name, ""), None)
        if instance is not None:
            # Prefer the price that savings are computed with, so that a NodeOverlay's discount is not applied twice.
            price = round((row.price_per_hour or 0) * 1e9) or list_prices.get(instance.instance_type, 0)
            in_cluster[row.name] = replace(instance, price_nano_usd=price)

    drained: dict[str, RunningInstance] = {}  # by `joinery replace`, and about to be terminated
    for node in snapshot.nodes:
        if is_drained_fixed_worker(node) and node.name in in_cluster:
            drained[str(node.name)] = in_cluster.pop(node.name)

    outside_cluster = [
        replace(other, price_nano_usd=list_prices.get(other.instance_type, 0)) for other in unassigned.values()
    ]
    return replace(account, nodes=in_cluster, others=outside_cluster, emptied=drained)


def _unreadable_account(cause: str) -> AccountCommitments:
    return AccountCommitments(unread=f"Reserved Instances and Savings Plans cannot be read, because {cause}")


def _read_commitments(session: AwsSession) -> AccountCommitments:
    """Return the commitments that apply in the session's region. If one kind cannot be read, the other still counts."""
    active: list[Commitment] = []
    causes_by_kind: dict[str, str] = {}

    queued: list[ReservedInstances] = []  # purchases that are scheduled for a later day, such as renewals
    try:
        queued += commitments.reserved_instances(session, "queued")
        active += commitments.reserved_instances(session)
    except AwsError as error:
        causes_by_kind["Reserved Instances"] = short_reason(error)

    rates_by_plan: dict[str, Mapping[str, int]] = {}
    try:
        # A plan without a region applies in all regions.
        plans = [plan for plan in commitments.savings_plans(session) if plan.region in {"", session.region}]
        _read_rates(session, plans, rates_by_plan)
        active += plans  # last, because a plan without rates must not count
    except AwsError as error:
        causes_by_kind["Savings Plans"] = short_reason(error)

    unread = ""
    if causes_by_kind:
        distinct_causes = dict.fromkeys(causes_by_kind.values())
        unread = f"{' and '.join(causes_by_kind)} cannot be read, because {' and '.join(distinct_causes)}"
    return AccountCommitments(active, rates_by_plan, unread=unread, queued=queued)


def _read_rates(session: AwsSession, plans: list[SavingsPlan], rates_by_plan: dict[str, Mapping[str, int]]) -> None:
    """Store each plan's rates by instance type in ``rates_by_plan``. Raises ``AwsError``, also if a plan has none."""
    for plan in plans:
        rates_by_plan[plan.id] = commitments.read_savings_plan_rates(session, plan)
        if not rates_by_plan[plan.id]:
            raise AwsError(f"{plan.id} lists no rates for {session.region}")


def _instance_ids_by_node(snapshot: Snapshot, api: KubeApi, session: AwsSession) -> dict[str, str]:
    """Return the ID of each node's instance; "" if none is found. Raises ``AwsError`` or ``KubeError``."""
    ids = {str(node.name): find_instance_id(node, snapshot.fixed_instances.get(node.name)) for node in snapshot.nodes}
    if all(ids.values()):
        return ids
    from_ec2 = {
        node["metadata"]["name"]: instance["InstanceId"] for node, instance in read_unmanaged_nodes(api, session)
    }
    return {name: instance_id or from_ec2.get(name, "") for name, instance_id in ids.items()}


def _on_demand_prices(snapshot: Snapshot) -> dict[str, int]:
    """Return the on-demand list price of each instance type: the snapshot's, or else the one bundled with Joinery."""
    prices = {str(name): price for name, price in bundled_price_table(snapshot.cluster.region).on_demand.items()}
    for types_of_class in snapshot.instance_types.values():
        for instance_type in types_of_class:
            on_demand = (offering for offering in instance_type.offerings if offering.capacity_type == "on-demand")
            if first := next(on_demand, None):
                prices[instance_type.name] = first.list_price_nano_usd or first.price_nano_usd
    return prices


def invoice_warnings(
    snapshot: Snapshot,
    nodes_to_remove: Collection[Node],
    forecast: ReplacementForecast,
    millicores_by_pod: Mapping[PodKey, int],
    settings_file: str,
    kubeconfig: str | None,
) -> list[str]:
    """Return warnings if replacing these nodes leaves commitments unused, or adds charges for CPU credits.

    ``forecast`` says which nodes would be launched, and where the pods would run. ``millicores_by_pod`` is their
    measured CPU usage. Prints a note if the commitments cannot be read.
    """
    node_names = {node.name for node in nodes_to_remove}
    status = build_status_document(snapshot, Plan(snapshot.now), bundled_price_table(snapshot.cluster.region))
    account = read_account(snapshot, status, settings_file, kubeconfig)
    show_notes([f"these instances may already be paid for: {account.unread}"] if account.unread else [])

    change = FleetChange(node_names, forecast.launches, forecast.placements)
    old_prices_usd = [node.price_per_hour for node in status.nodes if node.name in node_names]
    old_cost = round(sum(price or 0 for price in old_prices_usd) * 1e9)
    new_cost = sum(launch.price_nano_usd for launch in forecast.launches)
    effect = effect_of_change(account, change, old_cost - new_cost)
    effect = replace(effect, credits=added_credits(snapshot, status, millicores_by_pod, change))

    warnings = list(effect_of_commitments_text.describe_unused_commitments(effect))
    if None in old_prices_usd:
        effect = replace(effect, saving=0)  # with a price missing, the saving is not known, and is not mentioned
    elif warnings:
        warnings.append(
            f"terminating the instances {effect_of_commitments_text.describe_saving_over_time(effect)}; "
            "this excludes their disks"
        )
    if effect_of_commitments_text.has_notable_credits(effect):
        warnings.append(effect_of_commitments_text.describe_credits(effect))
    return warnings
