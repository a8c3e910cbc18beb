"""Picks the pods of a draining node that are next to be evicted.

``eviction_order`` sorts pods into Karpenter's four tiers. This module refines that order, so that a pod runs for as
long as others need it: DaemonSet pods while they carry traffic, a database until its clients have stopped, and an
admission webhook until the other pods are recreated.

``drain_steps`` gets the ``due_pods``, drops those that have a blocker, and passes the rest to
``most_constrained_first``, which may delay some more.

All pods that must go are in ``Drain.pods_to_wait_for``. Each is tied to the node (as a DaemonSet's pod is), or is left
to finish its work (``finishing_pods``), or else is one of the ``pods_to_move``. Some pods are also:

* spared (``spared_pods``): never due, not even at the deadline, because their data might be harmed.
* left pending (``will_leave_pending``): pods to move that are evicted although they have no target node.
"""

from collections.abc import Sequence
from datetime import timedelta
from enum import IntEnum, auto

from agent.core.draining import eviction_order
from agent.core.draining.databases_at_closing import is_database
from agent.core.draining.deadlines import is_out_of_time
from agent.core.draining.drain_state import Drain
from agent.core.draining.evictions.lasting_protection import is_pod_protected
from agent.core.draining.evictions.removal import is_evictable
from agent.core.draining.evictions.returning_pods import arrived_during_drain
from agent.core.draining.load_balancers import late_requests
from agent.core.draining.workloads import replica_roles, tied_pods
from agent.core.lifecycle.volume_drivers import is_ebs_controller
from agent.core.scheduling.eviction_rules import pdbs_blocking_eviction
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Pod

MOST_CONSTRAINED_FIRST_FOR = timedelta(minutes=1)
"""How long into a drain ``most_constrained_first`` delays pods. A webhook may reject a pod's eviction forever."""


class _Rank(IntEnum):
    """The order within a tier. A single-replica database outlasts its clients, so that their last writes reach it."""

    CLIENT = auto()
    POSSIBLE_DATABASE = auto()  # a single replica with storage, which may also be another database's client
    DATABASE = auto()


def due_pods(cluster: ClusterState, drain: Drain) -> list[Pod]:
    """Return the pods that are next in the eviction order. They may still have blockers.

    Each stage overrides the ones before it:

    1. Some pods are held back. The others are the candidates.
    2. The first candidates of the lowest tier are due.
    3. Some candidates are due early, whatever their tier.
    4. A pod that the deadline leaves no more time is due, even if it was held back, unless it is spared.
    """
    candidates = _pods_not_held_back(cluster, drain)
    tier = eviction_order.next_eviction_tier(candidates, drain.finishing_pods)
    due = _first_within_tier(cluster, drain, tier)
    due += [pod for pod in _due_early(cluster, drain, candidates) if pod not in due]
    due += [pod for pod in _due_by_deadline(cluster, drain) if pod not in due]
    return due


def _pods_not_held_back(cluster: ClusterState, drain: Drain) -> list[Pod]:
    """Return the pods to wait for, less the spared ones and those that must keep running in this phase of the drain."""
    gets_load_balancer_traffic = late_requests.termination_blocker(cluster, drain) is not None
    left_pending = _pods_left_pending(drain)
    has_pods_to_reschedule = any(not drain.will_leave_pending(pod) for pod in drain.pods_to_move)

    # DaemonSets and other per-node pods carry the traffic, and support the pods that run until the end.
    needs_tied_pods = gets_load_balancer_traffic or bool(left_pending or drain.spared_pods)
    # A pod that is left pending is down from its eviction on, so it serves until nothing else delays the drain.
    is_drain_delayed = gets_load_balancer_traffic or has_pods_to_reschedule

    candidates = [pod for pod in drain.pods_to_wait_for if pod not in drain.spared_pods]
    if needs_tied_pods:
        candidates = [pod for pod in candidates if not pod.is_tied_to_node]
    if is_drain_delayed:
        candidates = [pod for pod in candidates if pod not in left_pending]
    return candidates


def _pods_left_pending(drain: Drain) -> list[Pod]:
    return [pod for pod in drain.pods_to_move if drain.will_leave_pending(pod)]


def _due_early(cluster: ClusterState, drain: Drain, candidates: Sequence[Pod]) -> list[Pod]:
    """Return the candidates that skip their tier: EBS controllers and, if there is a deadline, serving replicas."""
    # The EBS driver's controller is a critical pod, and would come last. But volumes wait until it has moved.
    ebs_controllers = [pod for pod in candidates if is_ebs_controller(pod) and pod not in _pods_left_pending(drain)]
    if drain.disruption.deadline is None:
        return ebs_controllers
    # Replicas need time to be evicted one by one, which a slow pod of a lower tier could use up.
    # A database is not due early, because it must outlast its clients.
    replicas = [pod for pod in candidates if replica_roles.is_serving_replica(cluster, pod)]
    clients = [pod for pod in replicas if _rank_of(cluster, pod) is _Rank.CLIENT]
    return ebs_controllers + [pod for pod in clients if pod not in ebs_controllers]


def _due_by_deadline(cluster: ClusterState, drain: Drain) -> list[Pod]:
    if drain.disruption.deadline is None:
        return []
    return [pod for pod in drain.pods_to_move if pod not in drain.spared_pods and is_out_of_time(cluster, drain, pod)]


def _first_within_tier(cluster: ClusterState, drain: Drain, tier: Sequence[Pod]) -> list[Pod]:
    """Return the pods of a tier that go first: those of the lowest ``_Rank``, but webhooks only after all others."""
    # The replacements of the other pods may need an admission webhook.
    pods = [pod for pod in tier if not replica_roles.may_be_sole_webhook(cluster, pod)] or list(tier)
    ranks = {pod.key: _rank_of(cluster, pod) for pod in pods}
    if len(set(ranks.values())) <= 1:
        return pods
    lowest_rank = min(ranks.values())
    first_pods = [pod for pod in pods if ranks[pod.key] is lowest_rank]
    is_deadlock = all(_would_block_database_forever(cluster, drain, pod) for pod in first_pods)
    return pods if is_deadlock else first_pods


def _rank_of(cluster: ClusterState, pod: Pod) -> _Rank:
    if not replica_roles.may_be_single_database(cluster, pod):
        return _Rank.CLIENT
    return _Rank.DATABASE if is_database(pod) else _Rank.POSSIBLE_DATABASE


def _would_block_database_forever(cluster: ClusterState, drain: Drain, client: Pod) -> bool:
    """Return whether the client might never move while the database waits for it."""
    if client.affinity or tied_pods.why_tied_together(cluster, client):
        return True  # its replacement may only be able to start where the database has moved
    return arrived_during_drain(drain.disruption, client) or is_pod_protected(cluster, client)


def most_constrained_first(cluster: ClusterState, drain: Drain, unblocked_pods: Sequence[Pod]) -> list[Pod]:
    """Return the pods to evict now. A pod that fits on many nodes waits, so as not to take another's only node."""
    now = cluster.snapshot.now
    pods = [pod for pod in unblocked_pods if is_evictable(drain, pod, now)]
    if drain.disruption.skips_graceful_drain or now - drain.began_at >= MOST_CONSTRAINED_FIRST_FOR:
        return pods
    # A pod whose PodDisruptionBudget refuses its eviction takes no node now, so no other pod waits for it.
    competing = [
        pod for pod in pods if pod.key in drain.placements.ready_targets and not pdbs_blocking_eviction(cluster, pod)
    ]
    most_constrained = drain.placements.most_constrained_pods(cluster, competing)
    delayed = [pod for pod in competing if pod not in most_constrained and not is_out_of_time(cluster, drain, pod)]
    return [pod for pod in pods if pod not in delayed]
