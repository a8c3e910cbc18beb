"""Recognizes pods that come straight back to a draining node, so that they are not evicted in an endless loop.

A replacement pod comes back in two ways, and its creation time shows that it did (``arrived_during_drain``):

* It tolerates the drain's taint, so it may land elsewhere next time. If the drain still waits for it, as for a
  PodDisruptionBudget (see ``awaited_pods``), it is evicted again after a delay.
* Its template names the node, so it would always come back (``arrived_despite_cordon``).

``disruption`` says why the node is removed, and is None for a node that stays.
"""

from datetime import datetime, timedelta

from agent.core.scheduling.taints import tolerates
from agent.core.state.node_disruptions import NodeDisruption
from agent.model.kubernetes import DISRUPTED, Pod, Taint

EVICTED_AGAIN_AFTER = timedelta(minutes=5)
"""The minimum age at which a pod that came back during the drain is evicted. Its replacement may come back too."""
CORDON_SEEN_WITHIN = timedelta(seconds=2)
"""How long kube-scheduler may take to see a cordon."""
TIMESTAMP_PRECISION = timedelta(seconds=1)
"""Kubernetes dates objects in whole seconds."""


def tolerates_drain_taint(pod: Pod, taint: Taint = DISRUPTED) -> bool:
    """Return whether the taint does not keep the pod off a node, because it is a mirror pod or tolerates it."""
    return pod.is_mirror or tolerates(pod.tolerations, (taint,))


def arrived_during_drain(disruption: NodeDisruption | None, pod: Pod) -> bool:
    """Return whether the pod arrived on the node during its drain, although the node is tainted and cordoned."""
    created_at = pod.meta.created_at
    if disruption is None or disruption.drain_started_at is None or created_at is None:
        return False
    if created_at <= disruption.drain_started_at:
        return False  # within the same second, the pod may have come first
    return tolerates_drain_taint(pod) or arrived_despite_cordon(disruption, pod)


def arrived_despite_cordon(disruption: NodeDisruption | None, pod: Pod) -> bool:
    """Return whether the pod arrived after the cordon without tolerating it, so its template must name the node."""
    created_at = pod.meta.created_at
    if disruption is None or disruption.cordoned_at is None or created_at is None:
        return False
    # The cordon is dated by Joinery's clock, which may be behind the API server's. It never precedes the drain.
    drain_began_at = disruption.drain_started_at or disruption.cordoned_at
    cordoned_at = max(disruption.cordoned_at, drain_began_at)
    return created_at > cordoned_at + CORDON_SEEN_WITHIN and not tolerates_drain_taint(pod)


def earliest_eviction(disruption: NodeDisruption, pod: Pod) -> datetime | None:
    """Return the earliest time to evict a pod whose replacement may come back to the node; None for other pods."""
    created_at = pod.meta.created_at
    drain_began_at = disruption.drain_started_at
    if created_at is None or drain_began_at is None:
        return None
    if arrived_during_drain(disruption, pod):
        # A pod that came back 20 minutes into the drain is evicted at 40, and its replacement at 80.
        return created_at + max(EVICTED_AGAIN_AFTER, created_at - drain_began_at)
    if tolerates_drain_taint(pod):
        # Its replacement is recognized only if it is dated after the drain's start.
        return drain_began_at + TIMESTAMP_PRECISION
    if created_at >= drain_began_at and disruption.cordoned_at is not None:
        # It came at about the time of the cordon, so it may name the node, or kube-scheduler had not seen the cordon.
        # Its replacement shows which, if it is dated clearly more than ``CORDON_SEEN_WITHIN`` after the cordon.
        return disruption.cordoned_at + 2 * CORDON_SEEN_WITHIN
    return None
