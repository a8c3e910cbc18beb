"""Disrupts nodes because of a notice from EC2. Other modules record these notices on the NodeClaim.

There are three methods, by how much time the notice leaves:

* ``MaintenanceMethod``: EC2 has scheduled maintenance. The node is replaced like a drifted one, within the budgets.
* ``RebalanceMethod``: a spot interruption has become more likely. The replacement comes first, but budgets do not
  apply.
* ``InterruptionMethod``: EC2 is reclaiming the instance, the instance is dead, or its maintenance is about to begin.
  The drain starts at once, while the replacement boots.
"""

from datetime import datetime

from agent.core.disruption.methods.forceful import ForcefulMethod
from agent.core.disruption.methods.rolling import RollingMethod
from agent.core.disruption_blockers.blocker import START_DELAYING_KINDS
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.node_blockers import find_blockers
from agent.core.disruption_blockers.override_deadlines import time_to_drain
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import INTERRUPTED
from agent.core.state.disruption_times import maintenance_at
from agent.model import names


class MaintenanceMethod(RollingMethod):
    """Replaces nodes before their scheduled maintenance begins."""

    reason = "Maintenance"

    def why_disrupt(self, cluster: ClusterState, candidate: Candidate) -> str | None:
        """Return a message with the start of the node's maintenance, or None if none lies ahead."""
        starts_at = maintenance_at(candidate.claim)
        if starts_at is None or starts_at <= cluster.snapshot.now:
            return None
        return (
            f"EC2 has scheduled maintenance of node {candidate.node.name}, starting at {starts_at:%Y-%m-%d %H:%M} UTC"
        )


class RebalanceMethod(ForcefulMethod):
    """Replaces spot nodes for which EC2 has sent a rebalance recommendation."""

    reason = "Rebalance"

    def why_disrupt(self, cluster: ClusterState, candidate: Candidate) -> str | None:
        """Return a message about EC2's recommendation, or None if it has made none."""
        del cluster
        if names.REBALANCE not in candidate.claim.meta.annotations:
            return None
        return f"EC2 recommends replacing node {candidate.node.name}, which it may soon reclaim"


class InterruptionMethod(ForcefulMethod):
    """Drains nodes while their replacements boot. This acts even while Joinery is paused, because EC2 does not wait."""

    reason = INTERRUPTED
    waits_for_jobs = False

    def why_disrupt(self, cluster: ClusterState, candidate: Candidate) -> str | None:
        """Return a message about EC2's notice or failed status check, or None if the node is not interrupted."""
        claim = candidate.claim
        notified_at = claim.interruption
        if notified_at is None:
            return self._why_maintenance_is_imminent(cluster, candidate)

        # `claim.interruption` is only a time, so the kind of interruption has to be inferred.
        subject = f"the instance of node {candidate.node.name}"
        if failed_check := claim.meta.annotations.get(names.FAILED_STATUS_CHECK):
            return f"{subject} has failed EC2's {failed_check} status check for two minutes"
        instance = cluster.instance_of_claim(claim)
        if instance is not None and instance.state not in {"pending", "running"}:
            cause = f" ({instance.state_reason})" if instance.state_reason else ""
            return f"{subject} is {instance.state}{cause}"
        if claim.meta.labels.get(names.CAPACITY_TYPE) == "on-demand":
            return (
                f"EC2 reported at {notified_at:%Y-%m-%d %H:%M:%S} UTC that {subject} is being stopped or is due for "
                "maintenance"
            )
        return f"EC2 announced at {notified_at:%Y-%m-%d %H:%M:%S} UTC that it will reclaim node {candidate.node.name}"

    def due_at(self, candidate: Candidate) -> datetime | None:
        """Return the last time to begin a drain that ends before the node's maintenance. None without maintenance."""
        starts_at = maintenance_at(candidate.claim)
        return starts_at - time_to_drain(candidate) if starts_at is not None else None

    def _why_maintenance_is_imminent(self, cluster: ClusterState, candidate: Candidate) -> str | None:
        """Return a message if the node's maintenance is still ahead, but too near to wait for a budget. Else None."""
        drain_from = self.due_at(candidate)
        if drain_from is None or cluster.snapshot.now < drain_from:
            return None
        # An interrupted node is drained whatever blocks it. So a node with a real obstacle, such as data, must not
        # count as interrupted.
        blockers = find_blockers(cluster, candidate, MaintenanceMethod.reason)
        if any(blocker.kind not in START_DELAYING_KINDS for blocker in blockers):
            return None
        return MaintenanceMethod().why_disrupt(cluster, candidate)
