"""The daemon's Prometheus gauges, which are computed at each scrape from the last snapshot, plan and status document.

Start with ``all_gauges``. Nothing here keeps state; ``metrics`` has the counters and histograms. Names follow
Karpenter's, so that its dashboards work with ``metricsPrefix: karpenter``. No series has a pod label. Node labels exist
only under that prefix, because those dashboards need them.

The help texts are also the source of docs/reference/metrics.md, so run `make generate` after changing one.
"""

import collections
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import of_kind
from agent.model import names
from agent.model.actions import DisruptNode
from agent.model.inputs.snapshot import Snapshot
from agent.model.names import PoolName
from agent.model.plan import Plan
from agent.report import status_document as doc
from agent.report import status_problems

PER_NODE_PREFIX: Final = "karpenter"
"""The metrics prefix that turns on the per-node series."""
NOT_APPLICABLE: Final = "N/A"
"""Karpenter's label value for, among other things, the NodePool of a node that it did not launch."""
_INSTANCE_LABELS: Final = ("nodepool", "capacity_type", "zone", "instance_type", "arch")
GetPublished = Callable[[], tuple[Snapshot, Plan, doc.StatusDocument] | None]
_Sample = tuple[tuple[str, ...], float]
"""The label values of one series, and its value."""


class _Gauge(NamedTuple):
    name: str
    """Without the prefix."""
    help_text: str
    labels: tuple[str, ...]
    samples: Sequence[_Sample]


def snake_case(code: str) -> str:
    """Convert a reason code to Karpenter's label style: RegistrationTimeout becomes registration_timeout."""
    return "".join(f"_{letter.lower()}" if letter.isupper() else letter for letter in code).removeprefix("_")


class GaugeCollector(Collector):
    """A Prometheus collector for the metrics that are computed at each scrape."""

    def __init__(self, prefix: str, published: GetPublished) -> None:
        self._prefix = prefix
        self._published = published

    def describe(self) -> Iterable[Metric]:
        """Return nothing. Without this method the registry would call ``collect`` at registration."""
        return ()

    def collect(self) -> Iterator[Metric]:
        """Yield the gauges.

        There are no gauges before the first cycle. A standby daemon yields only the gauges about itself.
        """
        published = self._published()
        if published is None:
            return
        snapshot, plan, status = published
        for gauge in all_gauges(snapshot, plan, status, by_node=self._prefix == PER_NODE_PREFIX):
            family = GaugeMetricFamily(f"{self._prefix}_{gauge.name}", gauge.help_text, labels=gauge.labels)
            for label_values, value in gauge.samples:
                family.add_metric(label_values, value)
            yield family


def all_gauges(snapshot: Snapshot, plan: Plan, status: doc.StatusDocument, *, by_node: bool) -> Iterator[_Gauge]:
    """Yield all gauges, even those without samples. With ``by_node``, add those for Karpenter's dashboards.

    ``describe_metrics`` calls this with an empty status, and the manual lists only the gauges that this yields.
    """
    yield from _daemon_gauges(status)
    # Only the leader exports the others, or a sum over all daemons would count each node several times.
    if status.daemon is not None and not status.daemon.leading:
        return
    yield from _cost_gauges(status)
    yield from _node_gauges(status)
    yield from _pool_gauges(plan, status)
    yield from _pod_gauges(snapshot, status, by_node=by_node)
    yield from _disruption_gauges(plan, status)
    if by_node:
        yield from _per_node_gauges(snapshot, status)


def _unlabeled_gauge(name: str, help_text: str, value: float | None) -> _Gauge:
    """Return a gauge with a single series, or without any if the value is None."""
    samples = [((), value)] if value is not None else []
    return _Gauge(name, help_text, labels=(), samples=samples)


def _daemon_gauges(status: doc.StatusDocument) -> Iterator[_Gauge]:
    """Yield the gauges about the daemon itself: version, leadership, pause, health and token expiry."""
    daemon = status.daemon or doc.DaemonStatus(version="")
    yield _Gauge("build_info", "The version of Joinery.", ("version",), [((daemon.version,), 1)])
    yield _unlabeled_gauge("leader", "1 on the leader, 0 on standby daemons.", daemon.leading)
    yield _unlabeled_gauge("paused", "1 while Joinery is paused.", status.paused)
    yield _unlabeled_gauge(
        "cycle_age_seconds",
        "Time since the daemon last evaluated the cluster; normally under ten seconds.",
        daemon.cycle_age_seconds,
    )
    yield _unlabeled_gauge(
        "cluster_state_synced", "1 if the daemon has the data to launch and remove nodes.", not daemon.waiting
    )
    yield _unlabeled_gauge(
        "unreadable_sources", "Number of APIs, such as EC2, that the daemon cannot read.", len(daemon.faults)
    )

    problems = status_problems.problems_needing_attention(status)
    own_problems = [problem for problem in problems if problem.kind in status_problems.DAEMON_PROBLEM_KINDS]
    # A standby leaves the cluster's problems to the leader, so that none counts twice, unless no daemon is deciding.
    reports_cluster = daemon.leading or any(problem.topic == status_problems.DAEMON_DOWN for problem in own_problems)
    reported_problems = problems if reports_cluster else own_problems
    yield _Gauge(
        "trouble",
        "Number of problems that need your action; absent if there are none.",
        ("code",),
        _count_samples((problem.code,) for problem in reported_problems),
    )

    expires_at = daemon.token_expires_at
    yield _unlabeled_gauge(
        "bootstrap_token_expiry_timestamp_seconds",
        "When the bootstrap token expires, in Unix time.",
        expires_at.timestamp() if expires_at is not None else None,
    )


def _cost_gauges(status: doc.StatusDocument) -> Iterator[_Gauge]:
    """Yield the gauges of hourly cost: total, idle, spot savings, cost jumps and cost per namespace."""
    costs = status.money
    total_samples: list[_Sample] = []
    idle_samples: list[_Sample] = []
    for share in costs.shares:
        # Nodes without a known price get no series, because a zero would be drawn and added up as a cost.
        if share.price_per_hour:
            label_values = (share.node_pool or NOT_APPLICABLE, share.capacity_type or NOT_APPLICABLE)
            total_samples.append((label_values, share.price_per_hour))
            idle_samples.append((label_values, share.idle_per_hour))

    labels = ("nodepool", "capacity_type")
    yield _Gauge(
        "cost_dollars_per_hour",
        "Cost of the nodes at list prices.",
        labels,
        total_samples,
    )
    yield _Gauge("idle_cost_dollars_per_hour", "Cost of the capacity that no pod requests.", labels, idle_samples)
    yield _unlabeled_gauge(
        "unpriced_nodes", "Nodes that the cost metrics omit, because their price is unknown.", costs.unpriced_nodes
    )
    yield _unlabeled_gauge(
        "spot_savings_dollars_per_hour",
        "Savings from Spot, compared with On-Demand prices.",
        costs.spot_saves_per_hour if costs.is_known else None,
    )
    jumps = [problem for problem in status.trouble if problem.code == "CostJump"]
    yield _Gauge(
        "cost_jump_dollars_per_hour",
        "Cost of all nodes, present only during a cost spike. `workload` is the spike's main cause.",
        ("workload",),
        [((jump.name or NOT_APPLICABLE,), costs.per_hour) for jump in jumps],
    )
    yield _Gauge(
        "namespace_cost_dollars_per_hour",
        "Cost of the resources that a namespace's pods request.",
        ("namespace",),
        [((namespace,), cost) for namespace, cost in costs.namespaces.items()],
    )


def _node_gauges(status: doc.StatusDocument) -> Iterator[_Gauge]:
    """Yield two gauges per pool: the number of nodes in each phase, and the age of the oldest unfinished drain."""
    yield _Gauge(
        "nodes",
        "Nodes by phase, such as `Launching`, `Ready` or `Draining`.",
        ("nodepool", "phase"),
        _count_samples((node.node_pool or NOT_APPLICABLE, node.phase) for node in status.nodes),
    )

    longest_drain_by_pool: defaultdict[str, float] = defaultdict(float)
    for node in status.nodes:
        if not node.node_pool:
            continue
        seconds = 0.0  # so that a pool without a drain has a series too
        if node.phase == "Draining" and node.since is not None:
            seconds = (status.at - node.since).total_seconds()
        longest_drain_by_pool[node.node_pool] = max(longest_drain_by_pool[node.node_pool], seconds)
    yield _Gauge(
        "nodes_longest_draining_seconds",
        "Age of the oldest unfinished drain.",
        ("nodepool",),
        [((pool,), seconds) for pool, seconds in longest_drain_by_pool.items()],
    )


def _pool_gauges(plan: Plan, status: doc.StatusDocument) -> Iterator[_Gauge]:
    """Yield the gauges per NodePool: resources, allowed disruptions and join failures."""
    yield from _pool_resource_gauges(status.pools)

    allowed_samples: list[_Sample] = []
    for pool in status.pools:
        for budget in pool.disruptions:
            if budget.allowed is not None:
                allowed_samples.append(((pool.name, snake_case(budget.reason)), budget.allowed))
    yield _Gauge(
        "nodepools_allowed_disruptions",
        "How many more nodes the NodePool's disruption budgets let Joinery disrupt now; absent if unlimited.",
        ("nodepool", "reason"),
        allowed_samples,
    )

    protected_pools = {problem.name for problem in status.trouble if problem.code == "ProtectedMode"}
    yield _Gauge(
        "nodepools_protected",
        "1 while a NodePool launches one instance at a time, after ten failed joins.",
        ("nodepool",),
        [((pool.name,), pool.name in protected_pools) for pool in status.pools],
    )

    failed_joins: dict[str, int] = {}
    for pool_name, backoff in of_kind(plan.stored.backoffs, BackoffKind.FAILING_POOL).items():
        # Unlike the in-process count, the back-off survives a restart. But it counts nodes that were launched together
        # as one failure.
        failed_joins[pool_name] = max(backoff.tries, plan.in_process_state.join_failures.get(PoolName(pool_name), 0))
    yield _Gauge(
        "nodepools_failed_joins",
        "Consecutive instances that failed to join.",
        ("nodepool",),
        [((pool.name,), failed_joins.get(pool.name, 0)) for pool in status.pools],
    )


def _pool_resource_gauges(pools: Sequence[doc.FleetPool]) -> Iterator[_Gauge]:
    # All of these are keyed by (NodePool, resource).
    node_counts: dict[tuple[str, ...], float] = {}
    requested: dict[tuple[str, ...], float] = {}
    allocatable: dict[tuple[str, ...], float] = {}
    limits: dict[tuple[str, ...], float] = {}
    used_of_limits: dict[tuple[str, ...], float] = {}
    for pool in pools:
        node_counts[pool.name, "nodes"] = float(pool.nodes - pool.going)  # without the nodes that are being removed
        for resource, amount in pool.resources.items():
            requested[pool.name, resource] = amount.requested
            allocatable[pool.name, resource] = amount.allocatable
        for limit in pool.limits:
            limits[pool.name, limit.resource] = limit.limit
            used_of_limits[pool.name, limit.resource] = limit.used
    # For a resource with a limit, the amount that counts against the limit replaces the allocatable one.
    usage = node_counts | allocatable | used_of_limits

    labels = ("nodepool", "resource_type")
    yield _Gauge(
        "nodepools_usage",
        "Resources that count against `spec.limits`.",
        labels,
        list(usage.items()),
    )
    yield _Gauge("nodepools_limit", "The NodePool's `spec.limits`.", labels, list(limits.items()))
    yield _Gauge(
        "nodepools_requested", "Resource requests of the pods on a NodePool's nodes.", labels, list(requested.items())
    )
    yield _Gauge(
        "nodepools_allocatable", "Allocatable resources of a NodePool's nodes.", labels, list(allocatable.items())
    )


def _pod_gauges(snapshot: Snapshot, status: doc.StatusDocument, *, by_node: bool) -> Iterator[_Gauge]:
    """Yield the gauges about pods: all pods by phase, pending pods by state, and the longest wait."""
    yield _pod_phase_gauge(snapshot, status, by_node=by_node)

    # A pod whose NodePool is in its closed hours is counted apart, whatever its state.
    pod_counts = collections.Counter(doc.CLOSED if pod.code == doc.CLOSED else pod.state for pod in status.pending_pods)
    pod_states = ("Launching", "Placed", "Refused", "Waiting", doc.CLOSED)
    yield _Gauge(
        "pods_pending",
        "Pods without a node: `launching` (a node is coming), `placed` (fits an existing node), `refused` (gets no "
        "node), `waiting` (undecided) or `closed` (its NodePool is shut down on a schedule).",
        ("state",),
        [((state.lower(),), pod_counts[state]) for state in pod_states],
    )

    request_counts = collections.Counter(request.state for request in status.provisioning_requests)
    request_states = ("Waiting", "Refused", "Provisioning", "Provisioned", "Ignored")
    yield _Gauge(
        "provisioning_requests",
        "Unfinished ProvisioningRequests (batch jobs' requests for nodes).",
        ("state",),
        [((state.lower(),), request_counts[state]) for state in request_states],
    )

    wait_seconds = [pod.waited(status.at).total_seconds() for pod in status.pending_pods if not pod.is_meant_to_wait]
    yield _unlabeled_gauge(
        "pods_longest_pending_seconds",
        "Longest current wait for a node. Ignores scheduled NodePool shutdowns, and pods whose priority is too low "
        "to launch a node.",
        max(wait_seconds, default=0),
    )


def _pod_phase_gauge(snapshot: Snapshot, status: doc.StatusDocument, *, by_node: bool) -> _Gauge:
    """Return the number of pods by kind of node, namespace and phase. With ``by_node``, also by node name."""
    node_labels = (*_INSTANCE_LABELS, "node") if by_node else _INSTANCE_LABELS
    values_by_node = {}
    for node in status.nodes:
        values = _instance_label_values(node)
        values_by_node[node.name] = (*values, node.name) if by_node else values
    values_without_node = (NOT_APPLICABLE,) * len(node_labels)

    samples = _count_samples(
        (*values_by_node.get(pod.node_name or "", values_without_node), pod.meta.namespace, pod.phase)
        for pod in snapshot.pods
    )
    return _Gauge("pods_state", "Number of pods.", (*node_labels, "namespace", "phase"), samples)


def _disruption_gauges(plan: Plan, status: doc.StatusDocument) -> Iterator[_Gauge]:
    """Yield gauges that count nodes eligible for disruption, blocked disruptions, and unavailable offerings."""
    eligible = collections.Counter(snake_case(blocked.reason) for blocked in plan.blocked)
    eligible.update(snake_case(action.reason.code) for action in plan.actions if isinstance(action, DisruptNode))
    reasons = {"empty", "underutilized", "drifted", *eligible}  # the first three have a series even at zero
    yield _Gauge(
        "voluntary_disruption_eligible_nodes",
        "Nodes that Joinery wants to disrupt, including blocked ones.",
        ("reason",),
        [((reason,), eligible[reason]) for reason in sorted(reasons)],
    )

    reasons_and_blockers = []
    for blocked in plan.blocked:
        blocker_kind, _, _ = blocked.blocker.partition(" ")  # such as "Pod shop/web-1"
        reasons_and_blockers.append((snake_case(blocked.reason), blocker_kind.lower()))
    yield _Gauge(
        "disruption_blocked_nodes",
        "Nodes that Joinery wants to disrupt but cannot. `blocker` is the kind of the blocking object, such as `pod`.",
        ("reason", "blocker"),
        _count_samples(reasons_and_blockers),
    )

    yield _unlabeled_gauge(
        "offerings_unavailable",
        "Combinations of instance type, zone and capacity type that EC2 currently cannot supply.",
        sum(problem.code == "InsufficientCapacity" for problem in status.trouble),
    )


def _per_node_gauges(snapshot: Snapshot, status: doc.StatusDocument) -> Iterator[_Gauge]:
    """Yield the gauges that only Karpenter's dashboards need: the number of nodes, and each node's resources."""
    yield _unlabeled_gauge("cluster_state_node_count", "Nodes, including those being launched.", len(status.nodes))

    daemonset_requests = _daemonset_requests(snapshot)
    joined_nodes = {node.name for node in snapshot.nodes}
    allocatable_samples: list[_Sample] = []
    daemonset_samples: list[_Sample] = []
    other_pod_samples: list[_Sample] = []
    for node in status.nodes:
        # The dashboard counts these series and divides by them, so a NodeClaim without a Node must have none.
        if node.name not in joined_nodes:
            continue
        for resource, amount in node.resources.items():
            label_values = (node.name, *_instance_label_values(node), resource)
            requested_by_daemonsets = daemonset_requests.get((node.name, resource), 0)
            allocatable_samples.append((label_values, amount.allocatable))
            daemonset_samples.append((label_values, requested_by_daemonsets))
            other_pod_samples.append((label_values, amount.requested - requested_by_daemonsets))

    labels = ("node_name", *_INSTANCE_LABELS, "resource_type")
    yield _Gauge("nodes_allocatable", "Allocatable resources of a node.", labels, allocatable_samples)
    yield _Gauge(
        "nodes_total_daemon_requests", "Resource requests of the DaemonSet pods on a node.", labels, daemonset_samples
    )
    yield _Gauge(
        "nodes_total_pod_requests", "Resource requests of a node's non-DaemonSet pods.", labels, other_pod_samples
    )


def _daemonset_requests(snapshot: Snapshot) -> dict[tuple[str, str], float]:
    """Return what DaemonSet pods request, by (node name, resource). CPU is in cores, and memory in bytes."""
    requests: dict[tuple[str, str], float] = defaultdict(int)
    for pod in snapshot.pods:
        if pod.is_daemonset_pod and pod.node_name is not None and not pod.is_finished:
            requests[pod.node_name, "cpu"] += pod.requests.cpu_milli / 1000
            requests[pod.node_name, "memory"] += pod.requests.memory_bytes
            requests[pod.node_name, "pods"] += 1
    return requests


def _instance_label_values(node: doc.FleetNode) -> tuple[str, ...]:
    """Return the node's values for ``_INSTANCE_LABELS``."""
    values = (node.node_pool, node.capacity_type, node.zone, node.instance_type, node.labels.get(names.ARCH, ""))
    return tuple(value or NOT_APPLICABLE for value in values)


def _count_samples(label_values: Iterable[tuple[str, ...]]) -> list[_Sample]:
    """Return one sample for each distinct tuple of label values, with how often it occurs, in sorted order."""
    counts = collections.Counter(label_values)
    return [(values, float(count)) for values, count in sorted(counts.items())]
