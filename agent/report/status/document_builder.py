"""Builds the status document, from which `joinery status`, the status page, its JSON and the metrics are all made.

``build_status_document`` is a pure function of a snapshot (all that was observed in one cycle) and the plan that was
made from it. It first builds a row for everything that costs money:

* each NodeClaim, with its node if that has joined;
* each orphan, which is an instance that has lost its NodeClaim;
* each builder, which is an instance that prepares a baked image;
* each fixed node, which is a node that Joinery did not launch.

The costs and the totals of each NodePool are then added up from these rows. Integer prices are in nano-dollars per
hour, and the document's prices are in dollars per hour.
"""

from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from statistics import median_high
from typing import Final

from msgspec.structs import replace

from agent.aws.bundled_instance_types import load_bundled_catalog
from agent.aws.price_table import PriceTable
from agent.core.disruption_blockers.blocker import BlockerKind
from agent.core.disruption_blockers.budget_tracker import BudgetTracker
from agent.core.disruption_blockers.candidates import finishing_reason
from agent.core.disruption_blockers.nodepool_budgets import UNLIMITED, next_budget_change
from agent.core.draining.hand_overs.released_pods import is_released
from agent.core.explanations.instances_without_pods import describe_test_node
from agent.core.lifecycle.failed_launches import launch_error_message
from agent.core.lifecycle.startup_durations import FIRST_POD, measure_startup
from agent.core.provisioning.provisioning_request_status import request_progress
from agent.core.scheduling.offerings import price_of
from agent.core.scheduling.pod_classification import is_reschedulable, pods_launched_for
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import DELETED
from agent.core.state.removals import all_disruptions, disruption_of
from agent.core.state.replacement_progress import replacement_names_of
from agent.model import names
from agent.model.actions import DeleteClaim, DisruptNode
from agent.model.commands import SWEEP_COMMAND
from agent.model.ec2 import Instance
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Node, NodeClaim, NodePool, Pod
from agent.model.names import PodKey, PoolName
from agent.model.plan import Plan
from agent.model.reasons import describe_blocked_disruption, pluralize
from agent.model.resources import ALLOCATION_RESOURCE_PREFIX, ZERO, Resources
from agent.report import status_document as doc
from agent.report.formatting.json_output import nano_usd_to_dollars
from agent.report.plans import image_baking
from agent.report.plans.plan_json import disruptions
from agent.report.problems.detection import find_problems
from agent.report.problems.drained_workers_still_running import find_running_drained_workers
from agent.report.problems.new_nodes import why_pool_cannot_launch
from agent.report.status.pending_pods import explain_pending_pods

GIB_PER_CORE: Final = 9
"""This much memory costs the same as one core at AWS Fargate's prices. Used to split a node's price among its pods."""
_BUDGET_REASONS: Final = ("Empty", "Underutilized", "Drifted", "Unhealthy")
"""The disruption reasons for which the document says how many nodes a NodePool's budgets allow."""
_ON_DEMAND: Final = "on-demand"
_ANY_ZONE: Final = ""

_OnDemandPrices = dict[tuple[str, str], int]
"""Nano-dollars per hour, by instance type and zone. ``_ANY_ZONE`` has the lowest price of all zones."""


def build_status_document(
    snapshot: Snapshot, plan: Plan, fallback_prices: PriceTable, no_leader_message: str = ""
) -> doc.StatusDocument:
    """Return the status document for a snapshot and its plan: nodes, pools, costs, pending pods and problems.

    Args:
        snapshot: The state of the cluster.
        plan: The plan made from that snapshot.
        fallback_prices: The prices for instance types that no EC2NodeClass offers, as fixed nodes may have.
        no_leader_message: Says that no daemon is the leader; normally empty.
    """
    cluster = ClusterState.of(snapshot)
    snapshot_prices = _on_demand_prices(snapshot)
    prices: _OnDemandPrices = {
        (instance_type, _ANY_ZONE): price for instance_type, price in fallback_prices.on_demand.items()
    }
    prices |= snapshot_prices  # these win, and the fallback prices only fill the gaps

    memory_tainted = {node.name for node in snapshot.nodes if node.has_memory_full_taint}
    rows = tuple(
        _with_memory_taint_reason(row) if row.name in memory_tainted else row
        for row in _node_rows(cluster, plan, prices)
    )
    rows_in_use = [row for row in rows if _is_in_use(cluster, row)]
    test_node_names = {row.name for row in rows if row.node_pool == doc.TEST_NODES}

    costs = _fleet_costs(cluster, rows, prices)
    estimated_count = _count_nodes_without_regional_price(snapshot, rows, snapshot_prices)
    # Such nodes have a bundled price. That is an estimate only if it is another region's, which ``exact`` says.
    if estimated_count and not fallback_prices.exact:
        costs = replace(costs, estimated_nodes=estimated_count, prices_of=load_bundled_catalog().region)

    return doc.StatusDocument(
        at=snapshot.now,
        cluster=snapshot.cluster.name,
        region=snapshot.cluster.region,
        paused=snapshot.configmap.paused,
        money=costs,
        resources=_total_resources(row.resources for row in rows_in_use),
        used_memory=_total_used_memory(rows_in_use),
        nodes=rows,
        pools=tuple(_pool_rows(cluster, rows)),
        pending_pods=tuple(explain_pending_pods(cluster, plan, rows, no_leader_message)),
        provisioning_requests=tuple(_open_provisioning_requests(cluster, plan)),
        trouble=find_problems(cluster, plan, rows),
        plan=tuple(_plan_items(plan, test_node_names)),
        images=tuple(image_baking.class_images(snapshot)),
    )


def _is_in_use(cluster: ClusterState, row: doc.FleetNode) -> bool:
    """Return whether the node's resources count in the totals."""
    if row.phase not in doc.REMOVAL_PHASES:
        return True
    # A node that is being removed counts while it has pods, because local data can block its drain for weeks.
    return any(is_reschedulable(pod) for pod in cluster.pods_by_node.get(names.NodeName(row.name), ()))


def _open_provisioning_requests(cluster: ClusterState, plan: Plan) -> Iterator[doc.OpenProvisioningRequest]:
    for progress in request_progress(cluster, plan.placements, plan.scheduling_failures):
        if not progress.has_ended:
            request = progress.request
            yield doc.OpenProvisioningRequest(
                name=request.key,
                state=progress.state,
                pods=request.count,
                message=progress.reason.message,
                created_at=request.meta.created_at,
            )


# Prices


def _on_demand_prices(snapshot: Snapshot) -> _OnDemandPrices:
    """Return the on-demand prices of the snapshot's fixed nodes, and of the types that its EC2NodeClasses offer."""
    prices: _OnDemandPrices = {}
    for instance in snapshot.fixed_instances.values():
        if instance.capacity_type == _ON_DEMAND and instance.price_nano_usd:
            prices[instance.instance_type, _ANY_ZONE] = instance.price_nano_usd

    types_by_name = {}  # several classes may offer the same type
    for types_of_class in snapshot.instance_types.values():
        for instance_type in types_of_class:
            types_by_name[instance_type.name] = instance_type

    for name, instance_type in types_by_name.items():
        offerings = [offering for offering in instance_type.offerings if offering.capacity_type == _ON_DEMAND]
        for offering in offerings:
            prices[name, offering.zone] = offering.price_nano_usd
        if offerings:
            prices[name, _ANY_ZONE] = min(offering.price_nano_usd for offering in offerings)
    return prices


def _on_demand_price(prices: _OnDemandPrices, instance_type: str, zone: str) -> int:
    """Return the nano-dollars per hour in this zone, or else in the cheapest one. 0 means that it is not known."""
    return prices.get((instance_type, zone)) or prices.get((instance_type, _ANY_ZONE), 0)


def _count_nodes_without_regional_price(
    snapshot: Snapshot, rows: Iterable[doc.FleetNode], snapshot_prices: _OnDemandPrices
) -> int:
    """Return how many nodes have a price, but not one that was read for this region."""
    # With a fallback region, even the snapshot's prices are those of another region.
    regional_prices = {} if snapshot.fallback_price_region else snapshot_prices
    priced_fixed_nodes = {name for name, instance in snapshot.fixed_instances.items() if instance.price_nano_usd}
    priced_rows = (row for row in rows if row.price_per_hour is not None and row.name not in priced_fixed_nodes)
    return sum((row.instance_type, _ANY_ZONE) not in regional_prices for row in priced_rows)


# Nodes


def _node_rows(cluster: ClusterState, plan: Plan, prices: _OnDemandPrices) -> Iterator[doc.FleetNode]:
    """Yield a row for each NodeClaim, orphan, builder and fixed node, in that order."""
    snapshot = cluster.snapshot
    removal_reasons = {
        action.claim.name: action.reason.message
        for action in plan.actions
        if isinstance(action, DisruptNode | DeleteClaim)
    }
    remarks = _remarks_by_node(cluster, plan)

    listed_names: set[str] = set()  # the Nodes that have a row, and so must not be listed again as fixed nodes
    for claim in snapshot.claims:
        node = cluster.node_of(claim)
        if node is not None:
            listed_names.add(node.name)
        yield _claim_row(cluster, claim, node, removal_reasons.get(claim.name, ""), remarks, prices)

    # An orphan's Node is recognized by its name, which by default is the ID of its instance.
    for instance_id in plan.in_process_state.orphans:
        instance = cluster.instances_by_id.get(instance_id)
        if instance is not None and instance.alive and instance_id not in listed_names:
            listed_names.add(instance_id)
            yield _orphan_row(instance, prices, awaits_approval=instance_id in plan.stored.orphans_awaiting_user)

    yield from image_baking.builder_nodes(
        cluster, lambda instance_type, zone: _on_demand_price(prices, instance_type, zone)
    )

    instances_by_provider_id = {instance.provider_id: instance for instance in snapshot.instances or ()}
    for node in snapshot.nodes:
        if node.name in listed_names:
            continue
        instance = instances_by_provider_id.get(node.provider_id) if node.provider_id is not None else None
        row = _fixed_node_row(cluster, node, instance, prices)
        if names.REPLACE_LABEL in node.meta.labels:  # `joinery replace` has asked the daemon to drain it
            row = replace(row, reason=remarks.get(node.name, ""))
        yield row


def _remarks_by_node(cluster: ClusterState, plan: Plan) -> dict[str, str]:
    """Return at most one remark for each node, such as what blocks its disruption. Later sources here take priority."""
    # The first two come from the cluster's objects, since a plan made without the daemon says nothing about drains.
    remarks = _remarks_on_reserved_capacity(cluster, plan)
    for pod in cluster.snapshot.pods:
        # In a hand-over, a pod is released from its ReplicaSet, and runs until its replacement is ready.
        if is_released(pod):
            remarks[str(pod.node_name)] = f"pod {pod.key} has been handed over"

    notices = {notice.name: notice.reason.message for notice in plan.notices if notice.kind == "Node"}
    remarks |= notices

    # A finishing node takes no new pods, and is disrupted once its pods have finished. Its blocker is always shown.
    finishing_nodes = {node.name for node in cluster.snapshot.nodes if finishing_reason(node)}
    for blocked in reversed(plan.blocked):  # so that a node's first blocker wins
        # It is normal for a node in use to have no cheaper replacement, or to have had a recent change of pods.
        is_routine = blocked.reason == "Underutilized" or blocked.kind == BlockerKind.CONSOLIDATE_AFTER
        is_noteworthy = not is_routine and blocked.node not in notices
        if is_noteworthy or blocked.node in finishing_nodes:
            remarks[blocked.node] = describe_blocked_disruption(blocked.reason, blocked.message)
    return remarks


def _remarks_on_reserved_capacity(cluster: ClusterState, plan: Plan) -> dict[str, str]:
    """Return a remark, by node name, for each node that awaits a pod from a node which is being disrupted."""
    disrupted_nodes = {node.name for _, node in all_disruptions(cluster)}
    source_node_by_pod = {}
    for node_name in disrupted_nodes:
        for pod in cluster.pods_by_node.get(node_name, ()):
            source_node_by_pod[pod.key] = node_name
    if not source_node_by_pod:
        return {}

    targets_and_pods: list[tuple[str | None, PodKey]] = []
    for claim in cluster.snapshot.claims:
        targets_and_pods += [(claim.node_name, pod_key) for pod_key in pods_launched_for(claim)]
    targets_and_pods += [(placement.node, placement.pod) for placement in plan.placements]
    return {
        target: f"it has capacity reserved for pod {pod_key}, which is moving from node {source_node_by_pod[pod_key]}"
        for target, pod_key in targets_and_pods
        if target is not None and target not in disrupted_nodes and pod_key in source_node_by_pod
    }


def _with_memory_taint_reason(row: doc.FleetNode) -> doc.FleetNode:
    """Return the row with a remark that the node is tainted because its memory is full."""
    remark = f"tainted {names.MEMORY_FULL_TAINT}, so new pods prefer other nodes"
    return replace(row, reason=f"{row.reason}; {remark}" if row.reason else remark)


def _claim_row(
    cluster: ClusterState,
    claim: NodeClaim,
    node: Node | None,
    removal_reason: str,
    remarks: Mapping[str, str],
    prices: _OnDemandPrices,
) -> doc.FleetNode:
    """Return the row of a NodeClaim and its node. ``removal_reason`` is "" unless this plan removes the NodeClaim."""
    if node is not None:
        labels = node.meta.labels | claim.meta.labels
        resources = _node_resources(cluster.pods_by_node.get(node.name, ()), node.allocatable)
        remark = remarks.get(node.name)
    else:
        labels = claim.meta.labels
        resources = _node_resources((), claim.allocatable)
        remark = None
    instance_type = labels.get(names.INSTANCE_TYPE, "")
    capacity_type = labels.get(names.CAPACITY_TYPE, "")
    zone = labels.get(names.ZONE, "")

    price = price_of(cluster, claim)
    if not price and capacity_type == _ON_DEMAND:
        # The node still costs money when its EC2NodeClass is deleted or unreadable.
        price = _on_demand_price(prices, instance_type, zone)

    phase, since = _phase(cluster, claim, node)
    timings = measure_startup(claim, node, cluster.instance_of_claim(claim))
    return doc.FleetNode(
        name=node.name if node is not None else claim.name,
        phase=phase,
        since=since,
        reason=_claim_reason(cluster, claim, phase, removal_reason, remark),
        node_claim=claim.name,
        node_pool=doc.TEST_NODES if claim.is_test_node else (claim.pool or ""),
        instance_type=instance_type,
        capacity_type=capacity_type,
        zone=zone,
        price_per_hour=nano_usd_to_dollars(price) if price else None,
        idle_per_hour=_idle_dollars_per_hour(price, resources),
        created_at=claim.meta.created_at,
        resources=resources,
        labels=labels,
        startup=doc.NodeStartup(timings.steps, timings.ready_seconds, timings.baked) if timings is not None else None,
        used_memory=_used_memory(cluster, node) if node is not None else None,
    )


def _claim_reason(cluster: ClusterState, claim: NodeClaim, phase: str, removal_reason: str, remark: str | None) -> str:
    """Return the text that explains a NodeClaim's row, or "" if there is nothing to say."""
    reason = removal_reason
    disruption = disruption_of(cluster, claim)
    if not reason and disruption is not None:
        is_test_over = claim.is_test_node and disruption.reason.code == DELETED
        reason = "its test has ended" if is_test_over else disruption.reason.message
    if phase == "Launching" and (error := launch_error_message(cluster, claim.name)):
        reason = f"EC2 has rejected its launch: {error}"
    if phase == "Replacing":
        replacements = " and ".join(replacement_names_of(claim))
        reason = f"is removed once {replacements} can run its pods: {reason}"

    if claim.is_test_node:
        # A test node gets no remark. What blocks its removal is Joinery's own annotation, which no user has to remove.
        return "; ".join(part for part in (describe_test_node(cluster, claim), reason) if part)
    if remark is None:
        return reason
    return f"{reason}; {remark}" if reason else remark


def _phase(cluster: ClusterState, claim: NodeClaim, node: Node | None) -> tuple[str, datetime | None]:
    """Return the phase of a NodeClaim's node, such as Joining or Draining, and when it began (None if unknown).

    Users' programs read these names. A new phase may also belong in ``doc.LAUNCH_PHASES`` or ``doc.REMOVAL_PHASES``.
    """
    if claim.meta.deleted_at is not None:
        instance = cluster.instance_of_claim(claim)
        is_draining = node is not None and (instance is None or instance.alive)
        return ("Draining" if is_draining else "Terminating"), claim.meta.deleted_at
    if claim.is_being_removed:  # its disruption has begun, but it is not deleted yet
        awaits_replacements = bool(replacement_names_of(claim))
        return ("Replacing" if awaits_replacements else "Draining"), _condition_time(claim, "DisruptionReason")

    if claim.provider_id is None:
        return "Launching", claim.meta.created_at
    if not claim.is_true("Registered"):
        return "Joining", _condition_time(claim, "Launched")
    if not claim.is_true("Initialized"):
        return "Starting", _condition_time(claim, "Registered")

    if node is None:
        return "NotReady", None
    if node.ready != "True":
        return "NotReady", node.ready_since
    if names.BOOKED_FOR in claim.meta.annotations:  # reserved for a ProvisioningRequest
        return "Booked", _condition_time(claim, "Initialized")
    if node.unschedulable or finishing_reason(node):
        return "Cordoned", None
    return "Ready", _condition_time(claim, "Initialized")


def _condition_time(claim: NodeClaim, condition: str) -> datetime | None:
    return claim.changed_at(condition) or claim.meta.created_at


def _orphan_row(instance: Instance, prices: _OnDemandPrices, *, awaits_approval: bool) -> doc.FleetNode:
    """Return the row of an instance without a NodeClaim. If it ``awaits_approval``, only the user terminates it."""
    price = _on_demand_price(prices, instance.instance_type, instance.zone)
    outlook = f"to terminate it: {SWEEP_COMMAND}" if awaits_approval else "otherwise it is terminated soon"
    return doc.FleetNode(
        name=instance.id,
        phase="Orphaned",
        since=instance.launched_at,
        reason=f"an instance without a NodeClaim; to keep it: `joinery adopt`; {outlook}",
        node_pool=instance.pool or "",
        instance_type=instance.instance_type,
        capacity_type=instance.capacity_type,
        zone=instance.zone,
        price_per_hour=nano_usd_to_dollars(price) if price else None,
        idle_per_hour=nano_usd_to_dollars(price),
        created_at=instance.launched_at,
    )


def _fixed_node_row(
    cluster: ClusterState, node: Node, tagged_instance: Instance | None, prices: _OnDemandPrices
) -> doc.FleetNode:
    """Return the row of a node without a NodeClaim. ``tagged_instance`` is set if its instance has Joinery's tags."""
    labels = node.meta.labels
    fixed_instance = cluster.snapshot.fixed_instances.get(node.name)
    instance = fixed_instance or tagged_instance
    instance_type = instance.instance_type if instance is not None else labels.get(names.INSTANCE_TYPE, "")
    zone = instance.zone if instance is not None else labels.get(names.ZONE, "")

    # A spot instance counts at the on-demand price unless its own price is known.
    if fixed_instance is not None and fixed_instance.capacity_type != _ON_DEMAND and fixed_instance.price_nano_usd:
        price = fixed_instance.price_nano_usd
    else:
        price = _on_demand_price(prices, instance_type, zone)

    phase, since = _fixed_node_phase(node)
    resources = _node_resources(cluster.pods_by_node.get(node.name, ()), node.allocatable)
    return doc.FleetNode(
        name=node.name,
        phase=phase,
        since=since,
        instance_type=instance_type,
        capacity_type=instance.capacity_type if instance is not None else _ON_DEMAND,
        zone=zone,
        price_per_hour=nano_usd_to_dollars(price) if price else None,
        idle_per_hour=_idle_dollars_per_hour(price, resources),
        created_at=node.meta.created_at,
        resources=resources,
        labels=labels,
        used_memory=_used_memory(cluster, node),
    )


def _fixed_node_phase(node: Node) -> tuple[str, datetime | None]:
    if node.ready != "True":
        return "NotReady", node.ready_since
    if node.unschedulable:
        return "Cordoned", None
    return "Ready", node.meta.created_at


# Resources


def _used_memory(cluster: ClusterState, node: Node) -> int | None:
    """Return the bytes that the node's pods use now, or None if that is not known."""
    bytes_by_pod = cluster.snapshot.used_memory
    if not bytes_by_pod:
        return None
    running_pods = [pod for pod in cluster.pods_by_node.get(node.name, ()) if pod.phase == "Running"]
    if not running_pods:
        return 0
    used_bytes = sum(bytes_by_pod.get(pod.key, 0) for pod in running_pods)
    return used_bytes or None  # running pods use some memory, so 0 means that none of them was measured


def _total_used_memory(rows: Sequence[doc.FleetNode]) -> doc.UsedMemory | None:
    """Add up the used and the allocatable memory of the measured nodes. Returns None if no use was measured."""
    measured_rows = [row for row in rows if row.used_share is not None]
    used_bytes = sum(row.used_memory or 0 for row in measured_rows)
    if not used_bytes:
        return None
    allocatable_bytes = sum(row.resources["memory"].allocatable for row in measured_rows)
    rows_with_pods = (row for row in rows if row.resources.get("pods", doc.ResourceUsage()).requested > 0)
    unmeasured_count = sum(row.used_memory is None for row in rows_with_pods)
    return doc.UsedMemory(used_bytes, allocatable_bytes, unmeasured_count)


def _node_resources(pods: Iterable[Pod], allocatable: Resources) -> dict[str, doc.ResourceUsage]:
    """Return a node's requested and allocatable amounts, by resource. CPU is in cores, and memory in bytes.

    Disk space is left out, because hardly any pod requests it.
    """
    requested = Resources.total(pod.requests for pod in pods if not pod.is_finished)
    amounts = {
        "cpu": doc.ResourceUsage(requested.cpu_milli / 1000, allocatable.cpu_milli / 1000),
        "memory": doc.ResourceUsage(requested.memory_bytes, allocatable.memory_bytes),
        "pods": doc.ResourceUsage(requested.pods, allocatable.pods),
    }
    for name, amount in allocatable.without(ALLOCATION_RESOURCE_PREFIX).extended:
        amounts[name] = doc.ResourceUsage(requested.amount(name), amount)
    return amounts


def _total_resources(resources_of_nodes: Iterable[dict[str, doc.ResourceUsage]]) -> dict[str, doc.ResourceUsage]:
    """Add up the requested and allocatable amounts of several nodes, by resource."""
    # Starting from the int 0 keeps bytes and counts integers in the JSON.
    requested: dict[str, float] = defaultdict(int)
    allocatable: dict[str, float] = defaultdict(int)
    for resources in resources_of_nodes:
        for name, amount in resources.items():
            requested[name] += amount.requested
            allocatable[name] += amount.allocatable
    return {name: doc.ResourceUsage(_rounded(requested[name]), _rounded(allocatable[name])) for name in allocatable}


# Costs


def cost_weight(cpu: float, memory: float) -> float:
    """Convert CPU (in cores) and memory (in bytes) to one number, for splitting a node's price among its pods.

    ``GIB_PER_CORE`` GiB of memory count as one core, because they cost the same. So 2 cores and 18 GiB give 4.
    """
    return cpu + memory / (GIB_PER_CORE * 1024**3)


def _requested_and_allocatable_weight(resources: dict[str, doc.ResourceUsage]) -> tuple[float, float]:
    cpu = resources.get("cpu", doc.ResourceUsage())
    memory = resources.get("memory", doc.ResourceUsage())
    return cost_weight(cpu.requested, memory.requested), cost_weight(cpu.allocatable, memory.allocatable)


def _idle_dollars_per_hour(price_nano_usd: int, resources: dict[str, doc.ResourceUsage]) -> float:
    """Return the part of a node's price that pays for capacity which no pod requests."""
    requested, allocatable = _requested_and_allocatable_weight(resources)
    requested_share = min(1.0, requested / allocatable) if allocatable else 0.0
    return _rounded(nano_usd_to_dollars(price_nano_usd) * (1 - requested_share))


def _fleet_costs(cluster: ClusterState, rows: Sequence[doc.FleetNode], prices: _OnDemandPrices) -> doc.FleetCost:
    """Return the cluster's costs: in total, by pool and by namespace. Nodes that are still launching cost nothing."""
    billed_rows = [row for row in rows if row.phase != "Launching"]
    per_hour = _total_cost(billed_rows)
    launched_by_joinery = (
        row for row in billed_rows if row.node_claim or row.phase in {"Orphaned", image_baking.BUILDER_PHASE}
    )
    max_price = cluster.snapshot.settings.max_price_nano_usd
    spot_savings = sum(
        nano_usd_to_dollars(_on_demand_price(prices, row.instance_type, row.zone)) - row.price_per_hour
        for row in billed_rows
        if row.capacity_type == "spot" and row.price_per_hour is not None
    )
    drained_workers = {node.name for node in find_running_drained_workers(cluster.snapshot)}
    return doc.FleetCost(
        per_hour=per_hour,
        per_month=round(per_hour * doc.HOURS_PER_MONTH, 2),
        own_per_hour=_total_cost(launched_by_joinery),
        max_per_hour=nano_usd_to_dollars(max_price) if max_price is not None else None,
        spot_saves_per_hour=_rounded(max(0.0, spot_savings)),
        idle_per_hour=_total_idle_cost(billed_rows),
        unpriced_nodes=sum(row.price_per_hour is None for row in billed_rows),
        shares=_pool_costs(billed_rows),
        namespaces=_namespace_costs(cluster, billed_rows),
        emptied_nodes=len(drained_workers),
        emptied_per_hour=_total_cost(row for row in billed_rows if row.name in drained_workers),
    )


def _pool_costs(rows: Iterable[doc.FleetNode]) -> tuple[doc.PoolCost, ...]:
    """Return the hourly cost of each combination of NodePool and capacity type, highest first."""
    groups: defaultdict[tuple[str, str], list[doc.FleetNode]] = defaultdict(list)
    for row in rows:
        groups[row.node_pool, row.capacity_type].append(row)
    costs = [
        doc.PoolCost(pool_name, capacity_type, len(group), _total_cost(group), _total_idle_cost(group))
        for (pool_name, capacity_type), group in groups.items()
    ]
    return tuple(sorted(costs, key=lambda cost: (-cost.price_per_hour, cost.node_pool, cost.capacity_type)))


def _namespace_costs(cluster: ClusterState, rows: Iterable[doc.FleetNode]) -> dict[str, float]:
    """Return each namespace's hourly cost, highest first. A pod pays for the share of its node that it requests."""
    costs: defaultdict[str, float] = defaultdict(float)
    for row in rows:
        # With the larger of the two, the pods of an overcommitted node together pay no more than its price.
        node_weight = max(_requested_and_allocatable_weight(row.resources))
        if not node_weight or not row.price_per_hour:
            continue
        for pod in cluster.pods_by_node.get(names.NodeName(row.name), ()):
            if not pod.is_finished:
                share = cost_weight(pod.requests.cpu_milli / 1000, pod.requests.memory_bytes) / node_weight
                costs[pod.meta.namespace] += row.price_per_hour * share
    highest_first = sorted(costs, key=lambda namespace: (-costs[namespace], namespace))
    return {namespace: _rounded(costs[namespace]) for namespace in highest_first}


def _total_cost(rows: Iterable[doc.FleetNode]) -> float:
    return _rounded(sum(row.price_per_hour or 0 for row in rows))


def _total_idle_cost(rows: Iterable[doc.FleetNode]) -> float:
    return _rounded(sum(row.idle_per_hour for row in rows))


def _rounded(amount: float) -> float:
    """Round away the error that sums of floats accumulate."""
    return round(amount, 9)


# NodePools


def _pool_rows(cluster: ClusterState, rows: Iterable[doc.FleetNode]) -> Iterator[doc.FleetPool]:
    """Yield the status of each NodePool, with totals over its nodes, highest weight first."""
    rows_by_pool: defaultdict[str, list[doc.FleetNode]] = defaultdict(list)
    for row in rows:
        rows_by_pool[row.node_pool].append(row)

    capacity_by_pool: defaultdict[PoolName, Resources] = defaultdict(lambda: ZERO)
    # Test nodes are not listed under their pool, but they count against its limits.
    test_node_counts: Counter[PoolName] = Counter()
    for claim in cluster.snapshot.claims:
        if claim.pool is not None and claim.meta.deleted_at is None:
            capacity_by_pool[claim.pool] += claim.capacity
            if claim.is_test_node:
                test_node_counts[claim.pool] += 1

    budgets = BudgetTracker(cluster)
    for pool in sorted(cluster.snapshot.pools, key=lambda pool: (-pool.weight, pool.name)):
        pool_rows = rows_by_pool[pool.name]
        removing_count = sum(row.phase in doc.REMOVAL_PHASES for row in pool_rows)
        launching_count = sum(row.phase in doc.LAUNCH_PHASES for row in pool_rows)
        orphan_count = sum(row.phase == "Orphaned" for row in pool_rows)
        nodes_against_limit = len(pool_rows) - removing_count + test_node_counts[pool.name]
        yield doc.FleetPool(
            name=pool.name,
            weight=pool.weight,
            replicas=pool.replicas,
            ready=len(pool_rows) - removing_count - launching_count - orphan_count,  # also NotReady and Cordoned
            coming=launching_count,
            going=removing_count,
            price_per_hour=_total_cost(pool_rows),
            idle_per_hour=_total_idle_cost(pool_rows),
            resources=_total_resources(row.resources for row in pool_rows if _is_in_use(cluster, row)),
            limits=tuple(_pool_limits(pool, capacity_by_pool[pool.name], nodes_against_limit)),
            disruptions=tuple(_allowed_disruptions(pool, budgets)),
            budgets_change_at=next_budget_change(pool, cluster.snapshot.now),
            trouble=why_pool_cannot_launch(cluster, pool),
            startup=_median_startup(pool_rows),
            unpriced_nodes=sum(row.price_per_hour is None and row.phase != "Launching" for row in pool_rows),
            not_ready=sum(row.phase == "NotReady" for row in pool_rows),
        )


def _median_startup(rows: Iterable[doc.FleetNode]) -> doc.PoolStartup | None:
    """Return the median duration of each startup step over the ready nodes, or None if no node has become ready.

    The newest node determines the list of steps. An older node that lacks a step is left out of that step's median.
    """
    oldest_first = sorted(rows, key=lambda row: row.created_at.timestamp() if row.created_at is not None else 0)
    starts = [row.startup for row in oldest_first if row.startup is not None and row.startup.ready_seconds is not None]
    if not starts:
        return None

    median_by_step = {}
    for step in (*starts[-1].steps, FIRST_POD):  # the newest node may not have had a pod yet
        seconds = [start.steps[step] for start in starts if step in start.steps]
        if seconds:
            median_by_step[step] = median_high(seconds)
    return doc.PoolStartup(
        nodes=len(starts),
        baked_nodes=sum(start.baked is True for start in starts),
        ready_seconds=median_high(start.ready_seconds or 0 for start in starts),
        steps=median_by_step,
    )


def _pool_limits(pool: NodePool, capacity: Resources, node_count: int) -> Iterator[doc.PoolLimit]:
    """Yield each of the pool's limits with the amount used. CPU is converted from millicores to cores."""
    for resource, limit in sorted(pool.limits.items()):
        scale = 1000 if resource == "cpu" else 1
        used = node_count if resource == "nodes" else capacity.amount(resource)
        yield doc.PoolLimit(resource, used / scale, limit / scale)


def _allowed_disruptions(pool: NodePool, budgets: BudgetTracker) -> Iterator[doc.AllowedDisruptions]:
    for reason in _BUDGET_REASONS:
        allowed, message = budgets.allowed(pool, reason)
        yield doc.AllowedDisruptions(reason, None if allowed >= UNLIMITED else allowed, message)


# The plan


def _plan_items(plan: Plan, test_node_names: Container[str]) -> Iterator[doc.PlanItem]:
    """Yield the plan's launches, disruptions and blocked disruptions, in that order."""
    for launch in plan.launches:
        # The pods of a replacement still run on their old node, and placeholders only reserve spare capacity.
        is_for_pending_pods = launch.reason.code == "Provisioned" and plan.placeholders.keys().isdisjoint(launch.pods)
        if is_for_pending_pods and launch.pods:
            message = f"for {pluralize(len(launch.pods), 'pending pod')}"
        else:
            message = launch.reason.message
        is_test_node = names.TEST_NODE in launch.draft.annotations
        yield doc.PlanItem(
            action="launch",
            object=f"{launch.capacity_type} {launch.instance_type} {launch.zone}",
            node_pool=doc.TEST_NODES if is_test_node else launch.draft.pool,
            price_per_hour=nano_usd_to_dollars(launch.price_nano_usd),
            message=message,
        )

    for builder in image_baking.builder_launches(plan):
        price = nano_usd_to_dollars(builder.price_nano_usd)
        yield doc.PlanItem(
            "launch", image_baking.describe_builder(builder), doc.BUILDERS, price, builder.reason.message
        )

    for action in disruptions(plan):
        name = action.node.name if action.node is not None else action.claim.name
        yield doc.PlanItem(
            "disrupt", name, action.pool, -nano_usd_to_dollars(action.savings_nano_usd), action.reason.message
        )

    # It is routine for consolidation to find nothing cheaper for a node, so only `joinery explain` shows that.
    unconsolidatable = {(blocked.node, blocked.reason) for blocked in plan.in_process_state.unconsolidatable}
    for blocked in plan.blocked:
        if (blocked.node, blocked.reason) not in unconsolidatable and blocked.node not in test_node_names:
            message = describe_blocked_disruption(blocked.reason, blocked.message)
            yield doc.PlanItem("keep", blocked.node, node_pool="", price_per_hour=0, message=message)
