"""What the daemon learns while it acts, and what the next decision could not see in the cluster or in EC2's listings.

``core.in_process_state.with_action_result`` merges each result into the ``InProcessState`` of the next snapshot.
"""

from datetime import datetime

import msgspec

from agent.model.ec2 import CapacityError
from agent.model.inputs.observations import LastLaunchError
from agent.model.names import ClaimUid


class ActionResult(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """What carrying out one action revealed. Only the fields that apply are set."""

    launch_error: tuple[ClaimUid, LastLaunchError] | None = msgspec.field(default=None, name="answer")
    """EC2 rejected this NodeClaim's launch request."""
    launch_sent: tuple[ClaimUid, datetime] | None = msgspec.field(default=None, name="sent")
    """This NodeClaim's launch request was sent at this time."""
    capacity_errors: tuple[CapacityError, ...] = ()
    orphan_terminated_at: datetime | None = msgspec.field(default=None, name="terminated")
    """An instance without a NodeClaim was terminated at this time."""
    claim_created_at: datetime | None = msgspec.field(default=None, name="launched")
    """A NodeClaim was created at this time."""
    failed_check: tuple[ClaimUid, datetime] | None = None
    """This NodeClaim's instance was reported at this time to fail a status check."""
