"""Lists the reasons for which a node is removed, and how Joinery treats each.

Saving money must yield to nearly everything, whereas nothing can hold up a spot interruption. Everything that depends
on the reason, such as what may block the removal and which disruption budget applies, is in one table:
``POLICIES_BY_REASON``. ``node_disruptions`` finds the reason for a particular node.
"""

from collections.abc import Callable
from datetime import datetime, timedelta
from enum import IntEnum
from typing import Final, NamedTuple

from agent.core.state import node_health
from agent.core.state.disruption_times import drift_time_of, expires_at, maintenance_at
from agent.model.kubernetes import NodeClaim
from agent.model.reasons import ReasonCode

DEFAULT_REPLACEMENT_TIMEOUT: Final = timedelta(hours=1)
"""How long a disrupted node waits for its replacement to be initialized, by default."""
DRIFT_REPLACEMENT_TIMEOUT: Final = timedelta(minutes=10)
"""How long a drifted node waits for its replacement, as in Karpenter."""


class Urgency(IntEnum):
    """How urgent a reason for removal is. Each rule in ``blocking_rules`` blocks only up to some urgency."""

    CONSOLIDATION = 0
    """Consolidation, which only saves money. Nearly every rule blocks it."""
    DRIFT = 1
    """The node should be replaced or removed, as for drift. Rules that only restrain consolidation do not apply."""
    EXPIRATION = 2
    """The node's time is up, as for expiration. Its own do-not-disrupt annotation no longer protects it."""
    REPAIR = 3
    """The node is unhealthy. Its pods' do-not-disrupt annotations and ordinary PDBs no longer protect it."""
    DATA_ONLY = 4
    """Only the risk of losing data blocks the removal."""
    FORCED = 5
    """EC2 takes the instance away, so nothing blocks the removal."""


class DisruptionPolicy(NamedTuple):
    """How Joinery treats a node that is removed for a certain reason."""

    urgency: Urgency
    budget_reason: str = ""
    """The reason to look up in the NodePool's disruption budgets. Empty if budgets do not apply."""
    may_leave_pods_pending: bool = False
    """Whether the user has demanded the removal, so that pods are evicted even if no other node can take them."""
    grace_period_start: Callable[[NodeClaim], datetime | None] | None = None
    """Returns the time from which terminationGracePeriod counts. If None, it counts from the start of the drain."""
    ec2_deadline: Callable[[NodeClaim], datetime | None] | None = None
    """Returns the deadline that EC2 has set. None for reasons without one."""
    replacement_timeout: timedelta = DEFAULT_REPLACEMENT_TIMEOUT
    """After this long, a replacement that is not ready counts as failed."""
    ignores_stuck_drains: bool = False
    """Whether nodes whose drain is stuck are ignored when the budget for this reason is checked."""
    warns_immediately: bool = False
    """Whether a blocker that only the user can remove is reported immediately, instead of after days."""

    @property
    def is_consolidation(self) -> bool:
        """Whether the reason is consolidation, to which terminationGracePeriod never applies."""
        return self.urgency is Urgency.CONSOLIDATION

    @property
    def deadline_name(self) -> str:
        """What messages call the deadline after which the node's pods no longer block its removal."""
        return "terminationGracePeriod" if self.ec2_deadline is None else "EC2's deadline"


UNDERUTILIZED: Final = "Underutilized"
"""The node's pods would be cheaper elsewhere."""
CLOSED: Final = "Closed"
"""The NodePool is in its closed hours, a schedule during which it runs no nodes."""
DELETED: Final = "Deleted"
"""A user has deleted the NodeClaim or the Node."""
POOL_DELETED: Final = "PoolDeleted"
"""The NodePool was deleted. A GitOps tool may have pruned it by mistake, so pods wait for capacity elsewhere."""
REPLACED: Final = "Replaced"
"""`joinery replace` drains a fixed worker."""
INTERRUPTED: Final = "Interrupted"
"""EC2 has given notice that it takes the instance away."""
STOPPED: Final = "Stopped"
"""The instance is stopped, or fails EC2's status checks."""

POLICIES_BY_REASON: Final[dict[ReasonCode, DisruptionPolicy]] = {
    "Empty": DisruptionPolicy(Urgency.CONSOLIDATION, budget_reason="Empty", ignores_stuck_drains=True),
    UNDERUTILIZED: DisruptionPolicy(Urgency.CONSOLIDATION, budget_reason=UNDERUTILIZED),
    "Drifted": DisruptionPolicy(
        Urgency.DRIFT,
        budget_reason="Drifted",
        grace_period_start=drift_time_of,
        replacement_timeout=DRIFT_REPLACEMENT_TIMEOUT,
    ),
    "Maintenance": DisruptionPolicy(
        Urgency.DRIFT, budget_reason="Drifted", ec2_deadline=maintenance_at, warns_immediately=True
    ),
    # EC2 has sent a rebalance recommendation for a spot instance.
    "Rebalance": DisruptionPolicy(Urgency.DRIFT),
    CLOSED: DisruptionPolicy(
        Urgency.DRIFT, budget_reason=CLOSED, may_leave_pods_pending=True, ignores_stuck_drains=True
    ),
    "Expired": DisruptionPolicy(Urgency.EXPIRATION, grace_period_start=expires_at),
    # A static NodePool has more nodes than its replicas.
    "Static": DisruptionPolicy(
        Urgency.EXPIRATION, budget_reason="Static", may_leave_pods_pending=True, warns_immediately=True
    ),
    # The node was launched for pods that must start together, and their other nodes could not be launched.
    "GangIncomplete": DisruptionPolicy(Urgency.EXPIRATION, may_leave_pods_pending=True),
    node_health.UNHEALTHY: DisruptionPolicy(
        Urgency.REPAIR, budget_reason=node_health.UNHEALTHY, ignores_stuck_drains=True
    ),
    STOPPED: DisruptionPolicy(Urgency.DATA_ONLY),
    REPLACED: DisruptionPolicy(Urgency.DATA_ONLY),
    POOL_DELETED: DisruptionPolicy(Urgency.DATA_ONLY),
    INTERRUPTED: DisruptionPolicy(Urgency.FORCED),
    DELETED: DisruptionPolicy(Urgency.DATA_ONLY, may_leave_pods_pending=True),
}
"""The policy for each reason code. The codes are stored in NodeClaims' conditions, so do not rename them.

Every reason needs a row. One without is treated like ``DELETED``, which only data blocks and no budget limits.
"""


def policy_of(reason: ReasonCode) -> DisruptionPolicy:
    """Return the policy for a reason. An unknown one, which another release may have stored, counts as a deletion."""
    return POLICIES_BY_REASON.get(reason, POLICIES_BY_REASON[DELETED])
