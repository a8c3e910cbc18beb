"""Reports NodePools that cannot launch nodes, or whose new nodes are slow, fail to join or have no pod network.

A failed node is terminated and another is tried, so a problem must outlast the node. It is then read from the back-offs
in ``plan.stored``, which survive a restart of the daemon:

* ``FAILED_JOIN``: an instance did not become a ready node, so its pool avoids that zone or instance type.
* ``FAILING_POOL``: delays nothing, and records that a pool's last new node failed. ``joined`` says whether it had
  become a Node.
"""

from collections.abc import Iterable, Iterator
from datetime import timedelta
from typing import Final

from agent.core.lifecycle import failing_pools
from agent.core.lifecycle.failed_launches import initialized_since
from agent.core.lifecycle.nodeclaim_initialization import initialization_blocker
from agent.core.lifecycle.nodepool_status import PAUSED_REASON
from agent.core.lifecycle.pod_network import network_test
from agent.core.lifecycle.protected_mode import protected_mode_of
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import of_kind
from agent.core.state.cluster import ClusterState
from agent.model.inputs.stored_state import Backoff
from agent.model.kubernetes import Condition, NodeClaim, NodePool
from agent.model.messages.quoting import quote_output, shell_quote
from agent.model.names import ClaimName
from agent.model.plan import Plan
from agent.model.reasons import format_duration
from agent.report.formatting.money_and_units import format_clock_time
from agent.report.problems.node_problem_parts import describe_failing_daemonset, pool_name_of_node
from agent.report.problems.titles_and_topics import launch_rejected_problem, new_nodes_topic, titled_problem
from agent.report.status_document import FleetNode, Problem
from agent.report.status_problems import NO_POOL

FIRST_POOL_ADVICE: Final = "to generate NodePools and EC2NodeClasses from your existing workers: `joinery import node`"
"""The advice for a cluster that has no NodePool."""
PHASE_TIMEOUTS: Final = {
    "Launching": timedelta(minutes=1),
    "Joining": timedelta(minutes=5),
    "Starting": timedelta(minutes=5),
}
"""How long a new node may stay in each phase before that is reported. Most take one to three minutes."""
_HARMLESS_NOT_READY_REASONS: Final = frozenset({PAUSED_REASON, "NodeClassReadinessUnknown"})
"""The headline already shows a pause, and the readiness of a class is only unknown just after the daemon's start."""


def find_pod_network_problems(cluster: ClusterState, plan: Plan) -> Iterator[Problem]:
    """Yield one problem for each NodePool whose new nodes fail Joinery's test of the pod network."""
    problem_by_pool: dict[str, Problem] = {}

    def add(pool_name: str, kind: str, name: str, message: str) -> None:
        of_pool = f" of NodePool {pool_name}" if pool_name else ""
        title = f"the pod network does not work on new nodes{of_pool}"
        problem = Problem(kind, name, network_test.FAILURE_CODE, message, title=title, topic=new_nodes_topic(pool_name))
        problem_by_pool.setdefault(pool_name, problem)

    for notice in plan.notices:
        if notice.reason.code == network_test.FAILURE_CODE:
            add(pool_name_of_node(cluster, notice.name), notice.kind, notice.name, notice.reason.message)

    # After the failed node has been terminated, the problem lasts until another node of the pool has become ready.
    # Otherwise it would seem to be over between two attempts.
    for backoff in of_kind(plan.stored.backoffs, BackoffKind.FAILED_JOIN).values():
        test_failure = backoff.reason.quoted  # set only if the node failed the network test
        pool = cluster.pools_by_name.get(backoff.pool)
        if test_failure is None or pool is None:
            continue
        ready_times = (initialized_since(claim) for claim in cluster.snapshot.claims if claim.pool == pool.name)
        if any(ready_at is not None and ready_at > backoff.failed_at for ready_at in ready_times):
            continue
        message = (
            f"Joinery gave up on a new node at {format_clock_time(backoff.failed_at, plan.now)} UTC, because it failed "
            f"the pod network test with {quote_output(test_failure.message)}; "
            f"{network_test.likely_causes(pool.node_class)}; to try again at once: `joinery resume`"
        )
        add(pool.name, "NodePool", pool.name, message)

    for pool_name in sorted(problem_by_pool):
        yield problem_by_pool[pool_name]


def find_pool_problems(cluster: ClusterState, plan: Plan) -> Iterator[Problem]:
    """Yield a problem for each NodePool that has an unready EC2NodeClass, is in protected mode, or has failed joins.

    In protected mode, which repeated join failures trigger, a pool launches only one trial node at a time.
    """
    if not cluster.snapshot.pools:
        title = "there is no NodePool, so no nodes are launched"
        yield Problem(
            "Cluster", cluster.snapshot.cluster.name, NO_POOL, f"{title}; {FIRST_POOL_ADVICE}", title, handled=True
        )

    join_failures = join_failures_by_pool(plan)
    for pool in cluster.snapshot.pools:
        name = pool.name
        if (cause := _why_class_not_ready(cluster, pool)) is not None:
            yield titled_problem("NodePool", name, "NodeClassNotReady", f"NodePool {name} cannot launch nodes: {cause}")
        elif protected_mode_of(cluster, pool) is not None:
            message = f"NodePool {name} is {why_pool_cannot_launch(cluster, pool)}"
            yield titled_problem("NodePool", name, "ProtectedMode", message, new_nodes_topic(name))
        elif name in join_failures:
            message = failing_pools.describe(name, join_failures[name])
            yield titled_problem("NodePool", name, "JoinFailed", message, new_nodes_topic(name))


def join_failures_by_pool(plan: Plan) -> dict[str, Backoff]:
    """Return the back-off of each NodePool whose last new instance did not become a node."""
    backoffs = of_kind(plan.stored.backoffs, BackoffKind.FAILING_POOL)
    return {pool_name: backoff for pool_name, backoff in backoffs.items() if not backoff.joined}


def find_never_ready_problems(plan: Plan, reported: Iterable[Problem]) -> Iterator[Problem]:
    """Yield a problem for each NodePool whose last new node joined but did not become ready.

    A pool is left out while one of the ``reported`` problems is about its new nodes, because that one names the cause.
    """
    reported_topics = {problem.topic for problem in reported}
    for pool_name, backoff in of_kind(plan.stored.backoffs, BackoffKind.FAILING_POOL).items():
        topic = new_nodes_topic(pool_name)
        if backoff.joined and topic not in reported_topics:
            title = f"new nodes of NodePool {pool_name} do not become ready"
            message = failing_pools.describe(pool_name, backoff)
            yield Problem("NodePool", pool_name, "JoinFailed", message, title=title, topic=topic)


def _why_class_not_ready(cluster: ClusterState, pool: NodePool) -> str | None:
    """Return why the pool's EC2NodeClass is not ready, or None if there is nothing to report."""
    condition = _not_ready_condition(pool)
    if condition is None or condition.reason in _HARMLESS_NOT_READY_REASONS:
        return None
    node_class = cluster.node_classes_by_name.get(pool.node_class)
    if pool.faults or (node_class is not None and node_class.faults):
        return None  # validation errors have notices of their own
    return condition.message


def why_pool_cannot_launch(cluster: ClusterState, pool: NodePool) -> str:
    """Return why a NodePool cannot launch nodes now (invalid, in protected mode or not ready), or "" if it can."""
    if pool.faults:
        return "; ".join(pool.faults)

    protected_mode = protected_mode_of(cluster, pool)
    if protected_mode is not None:
        if protected_mode.until <= cluster.snapshot.now:
            next_trial = "Joinery launches one trial node at a time"
        else:
            next_trial = f"the next trial launch is at {protected_mode.until:%H:%M} UTC"
        return (
            f"in protected mode, because new nodes keep failing to join; {next_trial}; to see why they fail: `joinery "
            f"logs INSTANCE`; to retry now: `joinery resume {shell_quote(pool.name)}`"
        )

    condition = _not_ready_condition(pool)
    return condition.message if condition is not None else ""


def _not_ready_condition(pool: NodePool) -> Condition | None:
    """Return the pool's Ready condition if it says that the pool launches nothing, or else None."""
    for condition in pool.conditions:
        # During a pause the status stays True, and only the reason shows it.
        if condition.type == "Ready" and (condition.status == "False" or condition.reason == PAUSED_REASON):
            return condition
    return None


def find_slow_node_problems(cluster: ClusterState, plan: Plan, nodes: Iterable[FleetNode]) -> Iterator[Problem]:
    """Yield a problem for each new node that is slow to join or start, or whose launch EC2 keeps rejecting."""
    now = cluster.snapshot.now
    for node in nodes:
        timeout = PHASE_TIMEOUTS.get(node.phase)
        if timeout is None or node.since is None or now - node.since < timeout:
            continue
        claim = cluster.claims_by_name[ClaimName(node.node_claim)]
        if claim.is_adopted_without_node and cluster.node_of(claim) is None:
            continue  # reported as NodeMissing
        if network_test.failure_of(cluster, claim) is not None:
            continue  # reported by find_pod_network_problems

        elapsed = format_duration((now - node.since).total_seconds())
        if node.phase != "Launching":
            yield _slow_join_problem(cluster, node, claim, elapsed)
            continue
        error = plan.in_process_state.launch_errors.get(claim.uid)
        if error is not None and not error.capacity:  # after a lack of capacity, other offerings are tried at once
            message = f"EC2 has rejected {claim.name}'s launch for {elapsed}: {error.message}; see: `joinery check`"
            yield launch_rejected_problem("NodeClaim", claim.name, message)


def _slow_join_problem(cluster: ClusterState, row: FleetNode, claim: NodeClaim, elapsed: str) -> Problem:
    """Return the problem of a node that is Joining (not registered yet) or Starting (not initialized yet)."""
    causes = ""
    node = cluster.node_of(claim) if row.phase == "Starting" else None
    if node is not None:
        blocker = initialization_blocker(cluster, claim, node)
        if blocker is not None:
            causes += f", and {blocker}"
        causes += describe_failing_daemonset(cluster, node)

    if row.phase == "Joining":
        command = f"`joinery logs {shell_quote(claim.name)}`"
    else:
        command = f"`kubectl describe node {shell_quote(row.name)}`"
    message = f"{row.name} has been {row.phase.lower()} for {elapsed}{causes}; to see its progress: {command}"
    title = f"{row.name} is slow to join"
    return Problem("NodeClaim", claim.name, "SlowJoin", message, title=title, topic=new_nodes_topic(row.node_pool))
