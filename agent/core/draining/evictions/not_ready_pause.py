"""Pauses a drain while its node is briefly NotReady."""

from datetime import timedelta

from agent.core.draining import delay_warnings
from agent.core.draining.drain_state import Drain, DrainBlocker
from agent.core.draining.evictions.lasting_protection import PODS_REPORT_WITHIN
from agent.core.lifecycle.reconcile_results import ReconcileResult
from agent.core.state.cluster import ClusterState
from agent.model import names

NOT_READY_TOLERATED = timedelta(minutes=5)
"""How long a drain pauses while its node is not ready. Kubernetes leaves pods on such a node for as long."""


def not_ready_pause_step(cluster: ClusterState, drain: Drain) -> ReconcileResult | None:
    """Return a step that only waits, if the node became NotReady during its drain and may recover; else None.

    Its pods count as unready meanwhile, and for a moment after. Without the pause, all would be evicted at once.
    """
    disruption = drain.disruption
    readiness_changed_at = drain.node.ready_since
    if readiness_changed_at is None or readiness_changed_at <= drain.began_at or not drain.pods_to_wait_for:
        return None
    if disruption.claim is not None and names.FAILED_STATUS_CHECK in disruption.claim.meta.annotations:
        return None  # EC2's status checks confirm that the instance is dead

    has_recovered = drain.node.ready == "True"
    resume_at = readiness_changed_at + (PODS_REPORT_WITHIN if has_recovered else NOT_READY_TOLERATED)
    if cluster.snapshot.now >= resume_at:
        return None
    if disruption.deadline is not None and disruption.deadline - resume_at < NOT_READY_TOLERATED:
        return None  # too little time would be left for the drain
    blocker = DrainBlocker("the node was recently not ready, so the drain gives its pods time to recover")
    return ReconcileResult(notices=delay_warnings.drain_notices(cluster, drain, [blocker]), next_at=resume_at)
