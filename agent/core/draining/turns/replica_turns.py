"""Evicts a workload's ready replicas in turns, so that it keeps serving even without a PodDisruptionBudget.

A replica has its *turn* when its workload can spare it. Up to seven replicas are evicted one at a time, and more a
quarter at a time, as in a Deployment's default rollout. The next turn comes when the replacement pods serve. If they do
not, no further replica is evicted, because the new nodes may be at fault.

A replica passes three checks, and waits at the first that it fails:

1. A node for its replacement is ready (``target_nodes``). It then joins its workload's queue, which all drains share.
2. It is far enough to the front of that queue (``_count_evictable``).
3. If it is a single replica on a node that Joinery did not launch, that node is next (``fixed_worker_turns``).
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from agent.core.draining.drain_state import DrainBlocker
from agent.core.draining.turns.fixed_worker_turns import fixed_worker_blockers
from agent.core.draining.turns.queue_order import EvictionCandidate, turn_priority
from agent.core.draining.turns.replica_counts import ReplicaCount, count_replicas
from agent.core.draining.turns.target_nodes import target_node_blocker
from agent.core.draining.workloads.service_endpoints import target_groups_of
from agent.core.draining.workloads.tied_pods import why_tied_together
from agent.core.draining.workloads.workload_replicas import replicas_of, workload_of
from agent.core.state.cluster import ClusterState
from agent.model.messages.quoting import shell_quote
from agent.model.names import PodKey
from agent.model.target_groups import group_name

MAX_UNAVAILABLE_DIVISOR: Final = 4
"""One in this many replicas may be unavailable, and at least one."""


def turn_blockers(cluster: ClusterState, candidates: Sequence[EvictionCandidate]) -> dict[PodKey, DrainBlocker]:
    """Return a blocker for each of the candidates that has to wait. The others may be evicted now."""
    blockers: dict[PodKey, DrainBlocker] = {}
    queues: dict[str, list[EvictionCandidate]] = defaultdict(list)  # by workload UID, each in turn order
    for candidate in sorted(candidates, key=lambda candidate: turn_priority(cluster, candidate)):
        drain, pod = candidate
        blocker = target_node_blocker(cluster, drain, pod)
        if blocker is not None:
            blockers[pod.key] = blocker
        else:
            queues[workload_of(cluster, pod.owner_uid)].append(candidate)

    for queue in queues.values():
        # Replicas that share a ReadWriteOnce volume, for example, are evicted together. No replacement could start
        # on another node before that.
        must_leave_together = all(why_tied_together(cluster, pod) for _, pod in queue)
        if not must_leave_together:
            blockers |= _workload_blockers(cluster, queue)

    unblocked = [candidate for candidate in candidates if candidate.pod.key not in blockers]
    return blockers | fixed_worker_blockers(cluster, unblocked)


def _workload_blockers(cluster: ClusterState, queue: Sequence[EvictionCandidate]) -> dict[PodKey, DrainBlocker]:
    """Return a blocker for each replica in one workload's queue that the workload cannot spare now."""
    first_pod = queue[0].pod
    replicas = replicas_of(cluster, first_pod.owner_uid)
    replica_count = count_replicas(cluster, replicas, queue)

    # ``failing_replacement_pods`` warns about a missing replacement, once for all nodes. And a wait that will end by
    # itself needs no warning.
    needs_warning = not replicas.lacks_replacement and replica_count.changes_at is None
    overdue_at = replica_count.stalls_at if needs_warning else None

    details = f"(`kubectl get pods -o wide -n {shell_quote(first_pod.meta.namespace)}`)"
    if target_groups := target_groups_of(cluster, first_pod):
        details += f" and their nodes are healthy in target group {', '.join(map(group_name, target_groups))}"

    evictable_count = _count_evictable(replica_count, queue)
    blockers: dict[PodKey, DrainBlocker] = {}
    for _, pod in queue[evictable_count:]:
        message = f"pod {pod.key} is not evicted until enough other replicas are serving {details}"
        blockers[pod.key] = DrainBlocker(message, next_at=replica_count.changes_at, overdue_at=overdue_at)
    return blockers


def _count_evictable(replica_count: ReplicaCount, queue: Sequence[EvictionCandidate]) -> int:
    """Return how many replicas from the front of one workload's queue may be evicted now.

    For example, of 8 expected replicas 2 may be unavailable. If 7 serve, 1 may be evicted.
    """
    unavailable = replica_count.expected - replica_count.serving
    # A pod that is left pending is evicted although no node will come for its replacement. ``turn_priority`` puts such
    # pods at the back of the queue, so a limit of ``replaceable`` keeps them until the others are gone.
    replaceable = sum(not drain.will_leave_pending(pod) for drain, pod in queue)
    if not replaceable:
        # No replacement can start, so turns would gain nothing. The pods are evicted together, once all others serve.
        return 0 if unavailable > 0 else len(queue)
    if replica_count.is_halted:
        return 0  # the new nodes may be at fault, so keep what still serves

    max_unavailable = max(1, replica_count.expected // MAX_UNAVAILABLE_DIVISOR)
    evictable = min(max_unavailable - unavailable, replaceable)
    if not replica_count.is_single:
        # Replicas that have timed out no longer count as ``expected`` or unavailable. Keep the last one that serves.
        evictable = min(evictable, replica_count.serving - 1)
    return max(evictable, 0)
