"""Builds the status document from a snapshot and its plan, as a pure function. All status output is made from it."""

from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Iterator, Sequence
from datetime import datetime
from statistics import median_high
from typing import Any, Final

import msgspec

from agent.aws.bundled_instance_types import PriceTable, load_bundled_catalog
from agent.core.disruption_blockers.blocking_rules import BlockerKind
from agent.core.disruption_blockers.candidates import finishing_reason
from agent.core.disruption_blockers.nodepool_budgets import UNLIMITED, BudgetTracker, next_budget_change
from agent.core.draining.single_replica_hand_over import is_released
from agent.core.explanations.instances_without_pods import describe_test_node
from agent.core.lifecycle.startup_durations import FIRST_POD, measure_startup
from agent.core.provisioning.provisioning_request_status import request_progress
from agent.core.scheduling.offerings import price_of
from agent.core.scheduling.pod_classification import is_reschedulable, pods_launched_for
from agent.core.state.cluster import ClusterState, replacement_names_of
from agent.core.state.node_disruptions import DELETED
from agent.model import names
from agent.model.actions import DeleteClaim, DisruptNode
from agent.model.commands import SWEEP_COMMAND
from agent.model.ec2 import Instance
from agent.model.kubernetes import Node, NodeClaim, NodePool, Pod
from agent.model.names import PoolName
from agent.model.plan import Plan, Snapshot
from agent.model.reasons import describe_blocked_disruption, pluralize
from agent.model.resources import ALLOCATION_RESOURCE_PREFIX, ZERO, Resources
from agent.report import status_document as f
from agent.report.formatting.json_output import nano_usd_to_dollars
from agent.report.plans import image_baking
from agent.report.plans.plan_json import disruptions
from agent.report.problems.detection import troubles, why_pool_cannot_launch
from agent.report.problems.drained_workers_still_running import running_emptied_nodes
from agent.report.status.pending_pods import pending_pods

GIB_PER_CORE: Final = 9
"""This much memory costs the same as one core at AWS Fargate's prices. Used to split a node's price among its pods."""
_REASONS: Final = ("Empty", "Underutilized", "Drifted", "Unhealthy")
_ON_DEMAND: Final = "on-demand"


def summary(snapshot: Snapshot, plan: Plan, listed: PriceTable, unled: str = "") -> f.StatusDocument:
    """Return the status document for a snapshot and its plan: nodes, pools, costs, pending pods and troubles.

    Args:
        snapshot: The state of the cluster.
        plan: The plan made from that snapshot.
        listed: Fallback prices for instance types that no EC2NodeClass offers. Nodes that Joinery did not launch may
            have such types.
        unled: A clause saying that no daemon is leading; normally empty.
    """
    cluster = ClusterState.of(snapshot)
    offered = _on_demand_prices(snapshot)
    prices = {(kind, ""): price for kind, price in listed.on_demand.items()} | offered
    tainted = {node.name for node in snapshot.nodes if node.has_memory_full_taint}
    nodes = tuple(_with_taint(row) if row.name in tainted else row for row in _fleet_nodes(cluster, plan, prices))
    priced = {name for name, instance in snapshot.fixed_instances.items() if instance.price_nano_usd}
    unsure = (node for node in nodes if node.name not in priced)
    own_prices = {} if snapshot.fallback_price_region else offered
    staying = [node for node in nodes if _is_in_use(cluster, node)]
    return f.StatusDocument(
        at=snapshot.now,
        cluster=snapshot.cluster.name,
        region=snapshot.cluster.region,
        paused=snapshot.configmap.paused,
        money=msgspec.structs.replace(
            _fleet_costs(cluster, nodes, prices), **_estimated_price_fields(unsure, own_prices, listed)
        ),
        resources=_total_resources(node.resources for node in staying),
        used_memory=_total_used_memory(staying),
        nodes=nodes,
        pools=tuple(_fleet_pools(cluster, nodes)),
        pending_pods=tuple(pending_pods(cluster, plan, nodes, unled)),
        provisioning_requests=tuple(
            f.OpenProvisioningRequest(
                one.request.key, one.state, one.request.count, one.reason.message, one.request.meta.created_at
            )
            for one in request_progress(cluster, plan.placements, plan.scheduling_failures)
            if not one.has_ended
        ),
        trouble=troubles(cluster, plan, nodes),
        plan=tuple(_steps(plan, {node.name for node in nodes if node.node_pool == f.TEST_NODES})),
        images=tuple(image_baking.class_images(snapshot)),
    )


def _is_in_use(cluster: ClusterState, node: f.FleetNode) -> bool:
    """Return whether the node counts in the totals. A leaving one does while it has pods, which data can make weeks."""
    return node.phase not in f.REMOVAL_PHASES or any(
        map(is_reschedulable, cluster.pods_by_node.get(names.NodeName(node.name), ()))
    )


Prices = dict[tuple[str, str], int]
"""On-demand prices in nano-dollars per hour, by instance type and zone. The zone "" holds the lowest price."""


def _on_demand_prices(snapshot: Snapshot) -> Prices:
    """Return the on-demand prices of the snapshot's types and fixed nodes, per zone and for the cheapest zone."""
    fixed = (one for one in snapshot.fixed_instances.values() if one.capacity_type == _ON_DEMAND)
    prices: Prices = {(one.instance_type, ""): one.price_nano_usd for one in fixed if one.price_nano_usd}
    for kind in {t.name: t for types in snapshot.instance_types.values() for t in types}.values():
        offerings = [o for o in kind.offerings if o.capacity_type == _ON_DEMAND]
        prices.update({(kind.name, o.zone): o.price_nano_usd for o in offerings})
        if offerings:
            prices[kind.name, ""] = min(o.price_nano_usd for o in offerings)
    return prices


def _estimated_price_fields(nodes: Iterable[f.FleetNode], offered: Prices, listed: PriceTable) -> dict[str, Any]:
    """Return the ``Money`` fields ``estimated_nodes`` and ``prices_of``, as keyword arguments.

    They say how many nodes are priced from another region's table, and which region that is. The result is empty if
    there are no such nodes.
    """
    estimated = sum((n.instance_type, "") not in offered and n.price_per_hour is not None for n in nodes)
    return (
        {"estimated_nodes": estimated, "prices_of": load_bundled_catalog().region}
        if estimated and not listed.exact
        else {}
    )


def _price(prices: Prices, kind: str, zone: str) -> int:
    return prices.get((kind, zone)) or prices.get((kind, ""), 0)


def _fleet_nodes(cluster: ClusterState, plan: Plan, prices: Prices) -> Iterator[f.FleetNode]:
    """Yield the status of every node.

    Nodes with a NodeClaim come first. Orphaned instances follow, and then the nodes that Joinery did not launch.
    """
    reasons = {a.claim.name: a.reason.message for a in plan.actions if isinstance(a, DisruptNode | DeleteClaim)}
    # A plan made without the daemon knows no instances, and so says nothing about drains.
    held = _awaited_pods(cluster, plan)
    held |= {str(p.node_name): f"pod {p.key} has been handed over" for p in cluster.snapshot.pods if is_released(p)}
    noticed = {n.name: n.reason.message for n in plan.notices if n.kind == "Node"}
    held |= noticed
    finishing = {node.name for node in cluster.snapshot.nodes if finishing_reason(node)}
    for one in reversed(plan.blocked):
        # That a node in use is not cheaper elsewhere, or has just been used, is the usual state.
        is_usual = one.reason == "Underutilized" or one.kind == BlockerKind.CONSOLIDATE_AFTER
        if one.node in finishing or not (is_usual or one.node in noticed):
            held[one.node] = describe_blocked_disruption(one.reason, one.message)
    shown: set[str] = set()
    for claim in cluster.snapshot.claims:
        node = cluster.node_of(claim)
        if node is not None:
            shown.add(node.name)
        yield _claimed_node(cluster, claim, node, reasons.get(claim.name, ""), held, prices)
    for machine_id in plan.in_process_state.orphans:
        machine = cluster.instances_by_id.get(machine_id)
        if machine is not None and machine.alive and machine_id not in shown:
            shown.add(machine_id)
            yield _orphaned_instance(machine, prices, held=machine_id in plan.stored.instances)
    yield from image_baking.builder_nodes(cluster, lambda kind, zone: _price(prices, kind, zone))
    machines = {m.provider_id: m for m in cluster.snapshot.instances or ()}
    for node in cluster.snapshot.nodes:
        if node.name not in shown:
            machine = machines.get(node.provider_id) if node.provider_id is not None else None
            row = _fixed_node(cluster, node, machine, prices)
            yield (
                msgspec.structs.replace(row, reason=held.get(node.name, ""))
                if names.REPLACE_LABEL in node.meta.labels
                else row
            )


def _with_taint(node: f.FleetNode) -> f.FleetNode:
    """Return the status of a node that has the taint of full nodes, with a clause about that."""
    clause = f"tainted {names.MEMORY_FULL_TAINT}, so new pods prefer other nodes"
    return msgspec.structs.replace(node, reason=f"{node.reason}; {clause}" if node.reason else clause)


def _awaited_pods(cluster: ClusterState, plan: Plan) -> dict[str, str]:
    """Return a clause, by node name, for each node that stays for a pod which has yet to leave another node."""
    leaving = {node.name for _, node in cluster.disruptions()}
    moving = {pod.key: name for name in leaving for pod in cluster.pods_by_node.get(name, ())}
    if not moving:
        return {}
    coming = [(claim.node_name, key) for claim in cluster.snapshot.claims for key in pods_launched_for(claim)]
    planned = [(placement.node, placement.pod) for placement in plan.placements]
    return {
        node: f"it keeps room for pod {key} of node {moving[key]}"
        for node, key in (*coming, *planned)
        if node is not None and node not in leaving and key in moving
    }


def _claimed_node(
    cluster: ClusterState, claim: NodeClaim, node: Node | None, reason: str, held: dict[str, str], prices: Prices
) -> f.FleetNode:
    """Return the status of a NodeClaim, combined with the status of its node if the node exists.

    ``reason`` says why the plan removes the claim, or is "" if the claim stays. ``held`` maps node names to extra
    messages, such as why a disruption is blocked.
    """
    labels = node.meta.labels | claim.meta.labels if node is not None else claim.meta.labels
    phase, since = _phase(cluster, claim, node)
    if (departure := cluster.disruption_of(claim)) is not None:
        is_test_over = claim.is_test_node and departure.reason.code == DELETED
        reason = reason or ("its test has ended" if is_test_over else departure.reason.message)
    if phase == "Launching" and (refusal := cluster.launch_error(claim.name)):
        reason = f"EC2 has refused to launch it: {refusal}"
    if phase == "Replacing":
        reason = f"goes once {' and '.join(replacement_names_of(claim))} can take its pods: {reason}"
    if claim.is_test_node:
        # What blocks its removal is Joinery's own annotation, which no user has to remove.
        reason = "; ".join(filter(None, (describe_test_node(cluster, claim), reason)))
    elif node is not None and node.name in held:
        reason = f"{reason}; {held[node.name]}" if reason else held[node.name]
    price = price_of(cluster, claim)
    if not price and labels.get(names.CAPACITY_TYPE) == _ON_DEMAND:
        # The node still costs money when its class is gone or unreadable.
        price = _price(prices, labels.get(names.INSTANCE_TYPE, ""), labels.get(names.ZONE, ""))
    allocatable = node.allocatable if node is not None else claim.allocatable
    resources = _resources(cluster.pods_by_node.get(node.name, ()) if node is not None else (), allocatable)
    started = measure_startup(claim, node, cluster.instance_of_claim(claim))
    return f.FleetNode(
        name=node.name if node is not None else claim.name,
        phase=phase,
        since=since,
        reason=reason,
        node_claim=claim.name,
        node_pool=f.TEST_NODES if claim.is_test_node else claim.pool or "",
        instance_type=labels.get(names.INSTANCE_TYPE, ""),
        capacity_type=labels.get(names.CAPACITY_TYPE, ""),
        zone=labels.get(names.ZONE, ""),
        price_per_hour=nano_usd_to_dollars(price) if price else None,
        idle_per_hour=_rounded(nano_usd_to_dollars(price) * (1 - _used_share(resources))),
        created_at=claim.meta.created_at,
        resources=resources,
        labels=labels,
        startup=f.NodeStartup(started.steps, started.ready_seconds, started.baked) if started is not None else None,
        used_memory=_used_memory(cluster, node) if node is not None else None,
    )


def _phase(cluster: ClusterState, claim: NodeClaim, node: Node | None) -> tuple[str, datetime | None]:
    """Return the phase of a claim's node, such as Joining or Draining, and when it began (None if unknown)."""
    if claim.meta.deleted_at is not None:
        machine = cluster.instance_of_claim(claim)
        drains = node is not None and (machine is None or machine.alive)
        return ("Draining" if drains else "Terminating"), claim.meta.deleted_at
    if claim.is_being_removed:
        return ("Replacing" if replacement_names_of(claim) else "Draining"), _condition_time(claim, "DisruptionReason")
    if claim.provider_id is None:
        return "Launching", claim.meta.created_at
    if not claim.is_true("Registered"):
        return "Joining", _condition_time(claim, "Launched")
    if not claim.is_true("Initialized"):
        return "Starting", _condition_time(claim, "Registered")
    if node is None or node.ready != "True":
        return "NotReady", node.ready_since if node is not None else None
    if names.BOOKED_FOR in claim.meta.annotations:
        return "Booked", _condition_time(claim, "Initialized")
    is_closed = node.unschedulable or finishing_reason(node)
    return ("Cordoned", None) if is_closed else ("Ready", _condition_time(claim, "Initialized"))


def _condition_time(claim: NodeClaim, condition: str) -> datetime | None:
    return claim.changed_at(condition) or claim.meta.created_at


def _orphaned_instance(machine: Instance, prices: Prices, *, held: bool) -> f.FleetNode:
    """Return the status of an instance without a NodeClaim. ``held`` means that its termination awaits approval."""
    price = _price(prices, machine.instance_type, machine.zone)
    ends = f"to terminate it: {SWEEP_COMMAND}" if held else "otherwise it is terminated soon"
    return f.FleetNode(
        name=machine.id,
        phase="Orphaned",
        since=machine.launched_at,
        reason=f"an instance without a NodeClaim; to keep it: `joinery adopt`; {ends}",
        node_pool=machine.pool or "",
        instance_type=machine.instance_type,
        capacity_type=machine.capacity_type,
        zone=machine.zone,
        price_per_hour=nano_usd_to_dollars(price) if price else None,
        idle_per_hour=nano_usd_to_dollars(price),
        created_at=machine.launched_at,
    )


def _fixed_node(cluster: ClusterState, node: Node, machine: Instance | None, prices: Prices) -> f.FleetNode:
    """Return the status of a node that Joinery did not launch. Unless its spot price is known, on-demand's counts."""
    labels, instance = node.meta.labels, cluster.snapshot.fixed_instances.get(node.name)
    known = instance or machine
    kind = known.instance_type if known is not None else labels.get(names.INSTANCE_TYPE, "")
    zone = known.zone if known is not None else labels.get(names.ZONE, "")
    spot = instance.price_nano_usd if instance is not None and instance.capacity_type != _ON_DEMAND else 0
    price = spot or _price(prices, kind, zone)
    resources = _resources(cluster.pods_by_node.get(node.name, ()), node.allocatable)
    phase = "NotReady" if node.ready != "True" else "Cordoned" if node.unschedulable else "Ready"
    return f.FleetNode(
        name=node.name,
        phase=phase,
        since={"Ready": node.meta.created_at, "NotReady": node.ready_since}.get(phase),
        instance_type=kind,
        capacity_type=known.capacity_type if known is not None else _ON_DEMAND,
        zone=zone,
        price_per_hour=nano_usd_to_dollars(price) if price else None,
        idle_per_hour=_rounded(nano_usd_to_dollars(price) * (1 - _used_share(resources))),
        created_at=node.meta.created_at,
        resources=resources,
        labels=labels,
        used_memory=_used_memory(cluster, node),
    )


def _used_memory(cluster: ClusterState, node: Node) -> int | None:
    """Return the bytes that the node's pods use at present, or None if that is not known."""
    measured = cluster.snapshot.used_memory
    if not measured:
        return None
    running = [pod for pod in cluster.pods_by_node.get(node.name, ()) if pod.phase == "Running"]
    return (sum(measured.get(pod.key, 0) for pod in running) or None) if running else 0


def _total_used_memory(nodes: Sequence[f.FleetNode]) -> f.UsedMemory | None:
    """Add up the used and the allocatable memory of the measured nodes. Returns None if there are none."""
    measured = [node for node in nodes if node.used_share is not None]
    used = sum(node.used_memory or 0 for node in measured)
    allocatable = sum(node.resources["memory"].allocatable for node in measured)
    unmeasured = sum(n.used_memory is None and n.resources.get("pods", f.ResourceUsage()).requested > 0 for n in nodes)
    return f.UsedMemory(used, allocatable, unmeasured) if used else None


def _resources(pods: Iterable[Pod], allocatable: Resources) -> dict[str, f.ResourceUsage]:
    """Return a node's requested and allocatable amounts, by resource.

    Disk space is left out, because hardly any pod requests it.
    """
    requested = Resources.total(pod.requests for pod in pods if not pod.is_finished)
    amounts = {
        "cpu": f.ResourceUsage(requested.cpu_milli / 1000, allocatable.cpu_milli / 1000),
        "memory": f.ResourceUsage(requested.memory_bytes, allocatable.memory_bytes),
        "pods": f.ResourceUsage(requested.pods, allocatable.pods),
    }
    for name, amount in allocatable.without(ALLOCATION_RESOURCE_PREFIX).extended:
        amounts[name] = f.ResourceUsage(requested.amount(name), amount)
    return amounts


def _total_resources(several: Iterable[dict[str, f.ResourceUsage]]) -> dict[str, f.ResourceUsage]:
    """Add up the requested and allocatable amounts of several nodes, by resource."""
    requested, allocatable = Counter[str](), Counter[str]()
    for resources in several:
        for name, amount in resources.items():
            requested[name] += amount.requested  # type: ignore[assignment]  # a Counter of floats adds up as well
            allocatable[name] += amount.allocatable  # type: ignore[assignment]
    return {name: f.ResourceUsage(_rounded(requested[name]), _rounded(allocatable[name])) for name in allocatable}


def weight(cpu: float, memory: float) -> float:
    """Convert CPU (in cores) and memory (in bytes) to one number, for splitting a node's price among its pods.

    ``GIB_PER_CORE`` GiB of memory count as one core, because they cost the same.
    """
    return cpu + memory / (GIB_PER_CORE << 30)


def _used_share(resources: dict[str, f.ResourceUsage]) -> float:
    """Return how much of a node its pods request, from 0 to 1. CPU and memory are weighted by what they cost."""
    cpu, memory = resources.get("cpu", f.ResourceUsage()), resources.get("memory", f.ResourceUsage())
    whole = weight(cpu.allocatable, memory.allocatable)
    return min(1.0, weight(cpu.requested, memory.requested) / whole) if whole else 0.0


def _fleet_costs(cluster: ClusterState, nodes: Sequence[f.FleetNode], prices: Prices) -> f.FleetCost:
    """Return the fleet's costs: in total, by pool and by namespace. Nodes that are still launching are not counted."""
    bought = [n for n in nodes if n.phase != "Launching"]
    groups: defaultdict[tuple[str, str], list[f.FleetNode]] = defaultdict(list)
    for node in bought:
        groups[node.node_pool, node.capacity_type].append(node)
    saved = sum(
        nano_usd_to_dollars(_price(prices, n.instance_type, n.zone)) - (n.price_per_hour or 0)
        for n in bought
        if n.capacity_type == "spot" and n.price_per_hour is not None
    )
    whole = _cost(bought)
    cap = cluster.snapshot.settings.max_price_nano_usd
    emptied = {node.name for node in running_emptied_nodes(cluster.snapshot)}
    return f.FleetCost(
        per_hour=whole,
        per_month=round(whole * f.HOURS_PER_MONTH, 2),
        own_per_hour=_cost(n for n in bought if n.node_claim or n.phase in {"Orphaned", image_baking.BUILDER_PHASE}),
        max_per_hour=nano_usd_to_dollars(cap) if cap is not None else None,
        spot_saves_per_hour=_rounded(max(0.0, saved)),
        idle_per_hour=_idle_cost(bought),
        unpriced_nodes=sum(n.price_per_hour is None for n in bought),
        shares=tuple(
            f.PoolCost(pool, capacity, len(group), _cost(group), _idle_cost(group))
            for (pool, capacity), group in sorted(groups.items(), key=lambda g: (-_cost(g[1]), g[0]))
        ),
        namespaces=_namespace_costs(cluster, bought),
        emptied_nodes=len(emptied),
        emptied_per_hour=_cost(n for n in bought if n.name in emptied),
    )


def _cost(nodes: Iterable[f.FleetNode]) -> float:
    return _rounded(sum(n.price_per_hour or 0 for n in nodes))


def _idle_cost(nodes: Iterable[f.FleetNode]) -> float:
    return _rounded(sum(n.idle_per_hour for n in nodes))


def _rounded(amount: float) -> float:
    """Round away the error that sums of floats accumulate."""
    return round(amount, 9)


def _namespace_costs(cluster: ClusterState, nodes: Iterable[f.FleetNode]) -> dict[str, float]:
    """Return each namespace's hourly cost, highest first. A pod pays for the share of its node that it requests."""
    costs: defaultdict[str, float] = defaultdict(float)
    for node in nodes:
        cpu, memory = node.resources.get("cpu", f.ResourceUsage()), node.resources.get("memory", f.ResourceUsage())
        requested = weight(cpu.requested, memory.requested)
        whole = max(requested, weight(cpu.allocatable, memory.allocatable))
        if not whole or not node.price_per_hour:
            continue
        for pod in cluster.pods_by_node.get(names.NodeName(node.name), ()):
            if not pod.is_finished:
                share = weight(pod.requests.cpu_milli / 1000, pod.requests.memory_bytes) / whole
                costs[pod.meta.namespace] += node.price_per_hour * share
    return {name: _rounded(price) for name, price in sorted(costs.items(), key=lambda item: (-item[1], item[0]))}


def _fleet_pools(cluster: ClusterState, nodes: Iterable[f.FleetNode]) -> Iterator[f.FleetPool]:
    """Yield the status of each NodePool, with totals over its nodes, highest weight first."""
    of_pool: defaultdict[str, list[f.FleetNode]] = defaultdict(list)
    for node in nodes:
        of_pool[node.node_pool].append(node)
    budgets = BudgetTracker(cluster)
    used: defaultdict[PoolName, Resources] = defaultdict(lambda: ZERO)
    # Test nodes are not listed under their pool, but they count against its limits.
    test_nodes: Counter[PoolName] = Counter()
    for claim in cluster.snapshot.claims:
        if claim.pool is not None and claim.meta.deleted_at is None:
            used[claim.pool] += claim.capacity
            if claim.is_test_node:
                test_nodes[claim.pool] += 1
    for pool in sorted(cluster.snapshot.pools, key=lambda p: (-p.weight, p.name)):
        pool_nodes = of_pool[pool.name]
        going = sum(n.phase in f.REMOVAL_PHASES for n in pool_nodes)
        coming = sum(n.phase in f.LAUNCH_PHASES for n in pool_nodes)
        yield f.FleetPool(
            name=pool.name,
            weight=pool.weight,
            replicas=pool.replicas,
            ready=len(pool_nodes) - going - coming,
            coming=coming,
            going=going,
            price_per_hour=_cost(pool_nodes),
            idle_per_hour=_idle_cost(pool_nodes),
            resources=_total_resources(n.resources for n in pool_nodes if _is_in_use(cluster, n)),
            limits=tuple(_limits(pool, used[pool.name], len(pool_nodes) - going + test_nodes[pool.name])),
            disruptions=tuple(_allowed_disruptions(pool, budgets)),
            budgets_change_at=next_budget_change(pool, cluster.snapshot.now),
            trouble=why_pool_cannot_launch(cluster, pool),
            startup=_median_startup(pool_nodes),
            unpriced_nodes=sum(n.price_per_hour is None and n.phase != "Launching" for n in pool_nodes),
            not_ready=sum(n.phase == "NotReady" for n in pool_nodes),
        )


def _median_startup(nodes: Iterable[f.FleetNode]) -> f.PoolStartup | None:
    """Return the median duration of each startup step over the ready nodes, or None if no node has become ready.

    The newest node determines the list of steps. An older node that lacks a step is left out of that step's median.
    """
    by_age = sorted(nodes, key=lambda n: n.created_at.timestamp() if n.created_at is not None else 0)
    ready = [n.startup for n in by_age if n.startup is not None and n.startup.ready_seconds is not None]
    if not ready:
        return None
    seconds = {step: [s.steps[step] for s in ready if step in s.steps] for step in (*ready[-1].steps, FIRST_POD)}
    return f.PoolStartup(
        nodes=len(ready),
        baked_nodes=sum(s.baked is True for s in ready),
        ready_seconds=median_high(s.ready_seconds or 0 for s in ready),
        steps={step: median_high(found) for step, found in seconds.items() if found},
    )


def _limits(pool: NodePool, used: Resources, nodes: int) -> Iterator[f.PoolLimit]:
    """Yield each of the pool's limits with the amount used. CPU is in cores."""
    for name, limit in sorted(pool.limits.items()):
        scale = 1000 if name == "cpu" else 1
        amount = nodes if name == "nodes" else used.amount(name)
        yield f.PoolLimit(name, amount / scale, limit / scale)


def _allowed_disruptions(pool: NodePool, budgets: BudgetTracker) -> Iterator[f.AllowedDisruptions]:
    for reason in _REASONS:
        allowed, sentence = budgets.allowed(pool, reason)
        yield f.AllowedDisruptions(reason, None if allowed >= UNLIMITED else allowed, sentence)


def _steps(plan: Plan, test_nodes: Container[str]) -> Iterator[f.PlanItem]:
    """Yield the plan's launches, disruptions and blocked disruptions as steps for the status document.

    A node is left out if it stays only because consolidation finds no cheaper place for its pods, or because it is
    one of the ``test_nodes``.
    """
    for launch in plan.launches:
        # Pods of a node that is replaced still run there.
        is_for_pending = launch.reason.code == "Provisioned" and plan.placeholders.keys().isdisjoint(launch.pods)
        pending = launch.pods if is_for_pending else ()
        is_test_node = names.TEST_NODE in launch.draft.annotations
        yield f.PlanItem(
            "launch",
            f"{launch.capacity_type} {launch.instance_type} {launch.zone}",
            f.TEST_NODES if is_test_node else launch.draft.pool,
            nano_usd_to_dollars(launch.price_nano_usd),
            f"for {pluralize(len(pending), 'pending pod')}" if pending else launch.reason.message,
        )
    for builder in image_baking.builder_launches(plan):
        price = nano_usd_to_dollars(builder.price_nano_usd)
        yield f.PlanItem("launch", image_baking.describe_builder(builder), f.BUILDERS, price, builder.reason.message)
    for action in disruptions(plan):
        name = action.node.name if action.node is not None else action.claim.name
        yield f.PlanItem(
            "disrupt", name, action.pool, -nano_usd_to_dollars(action.savings_nano_usd), action.reason.message
        )
    # Well-packed nodes are routine, so they are left to joinery explain.
    packed = {(b.node, b.reason) for b in plan.in_process_state.unconsolidatable}
    for blocked in plan.blocked:
        if (blocked.node, blocked.reason) not in packed and blocked.node not in test_nodes:
            yield f.PlanItem("keep", blocked.node, "", 0, describe_blocked_disruption(blocked.reason, blocked.message))
