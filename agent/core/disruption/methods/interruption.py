"""Disrupts nodes after a notice from EC2: at once if it takes them soon or finds them dead, else like drifted ones."""

from datetime import datetime

from agent.core.disruption.methods.method import Forced, Method
from agent.core.disruption_blockers.blocking_rules import TIMING, holds, time_to_drain
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.state.cluster import ClusterState
from agent.core.state.leaving_nodes import INTERRUPTED, maintenance_at
from agent.model import names


class Maintenance(Method):
    """Replaces nodes before their maintenance begins."""

    reason = "Maintenance"

    def why(self, cluster: ClusterState, candidate: Candidate) -> str | None:
        """Return a sentence with the start of the node's maintenance, or None if none lies ahead."""
        start = maintenance_at(candidate.claim)
        if start is None or start <= cluster.snapshot.now:
            return None
        return f"EC2 has scheduled maintenance of node {candidate.node.name}, from {start:%Y-%m-%d %H:%M} UTC on"


class Rebalance(Forced):
    """Replaces spot nodes that EC2 says it may soon take back."""

    reason = "Rebalance"

    def why(self, cluster: ClusterState, candidate: Candidate) -> str | None:
        """Return a sentence about EC2's recommendation, or None if it has made none."""
        del cluster
        if names.REBALANCE not in candidate.claim.meta.annotations:
            return None
        return f"EC2 recommends replacing node {candidate.node.name}, which it may soon take back"


class Interrupted(Forced):
    """Drains nodes while their replacements boot. This acts even while Joinery is paused, because EC2 does not wait."""

    reason = INTERRUPTED

    def why(self, cluster: ClusterState, candidate: Candidate) -> str | None:
        """Return a sentence about EC2's notice or failed status check, or None if the node is not interrupted."""
        notice = candidate.claim.interruption
        if notice is None:
            return self._why_maintenance_is_near(cluster, candidate)
        instance = f"the instance of node {candidate.node.name}"
        if check := candidate.claim.meta.annotations.get(names.FAILED_CHECK):
            return f"{instance} has failed EC2's {check} status check for two minutes"
        machine = cluster.machine_of(candidate.claim)
        if machine is not None and machine.state not in {"pending", "running"}:
            cause = f" ({machine.state_reason})" if machine.state_reason else ""
            return f"{instance} is {machine.state}{cause}"
        if candidate.claim.meta.labels.get(names.CAPACITY_TYPE) == "on-demand":
            return f"EC2 reported at {notice:%Y-%m-%d %H:%M:%S} UTC that {instance} stops or is due for maintenance"
        return f"EC2 announced at {notice:%Y-%m-%d %H:%M:%S} UTC that it will reclaim node {candidate.node.name}"

    def due_at(self, candidate: Candidate) -> datetime | None:
        """Return from when on the node's maintenance waits for no budget and no replacement, or None."""
        start = maintenance_at(candidate.claim)
        return start - time_to_drain(candidate) if start is not None else None

    def _why_maintenance_is_near(self, cluster: ClusterState, candidate: Candidate) -> str | None:
        """Return a sentence if the node's maintenance is too near to wait for a budget or a replacement, else None."""
        due = self.due_at(candidate)
        if due is None or cluster.snapshot.now < due:
            return None
        is_kept = any(hold.kind not in TIMING for hold in holds(cluster, candidate, Maintenance.reason))
        return None if is_kept else Maintenance().why(cluster, candidate)
