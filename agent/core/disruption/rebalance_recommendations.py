"""Keeps new nodes off the spot offerings for which EC2 has sent a rebalance recommendation.

Such a recommendation says that an interruption has become more likely, so a new node of the same offering would share
the risk. It is therefore treated like an insufficient-capacity error, which launches already avoid. Those errors live
only in the process (``snapshot.in_process_state``). The risk lasts longer than most processes, so recommendations are
also saved in Joinery's ConfigMap: ``recommendations_to_save`` says what to save, and ``with_saved_recommendations``
loads it again.
"""

from typing import Final

import msgspec

from agent.model.ec2 import CapacityError
from agent.model.inputs.snapshot import Snapshot

REBALANCE: Final = "RebalanceRecommendation"
"""The ``CapacityError.code`` of a recommendation. Other capacity errors have an EC2 error code there."""


def with_saved_recommendations(snapshot: Snapshot) -> Snapshot:
    """Return a copy of the snapshot whose capacity errors include the recommendations saved in the ConfigMap."""
    all_errors = (*snapshot.in_process_state.capacity_errors, *snapshot.configmap.stored.at_risk)
    unique_errors = tuple(dict.fromkeys(all_errors))
    process_state = msgspec.structs.replace(snapshot.in_process_state, capacity_errors=unique_errors)
    return msgspec.structs.replace(snapshot, in_process_state=process_state)


def recommendations_to_save(snapshot: Snapshot) -> tuple[CapacityError, ...]:
    """Return the rebalance recommendations that have not expired, to be saved in the ConfigMap."""
    errors = snapshot.in_process_state.capacity_errors
    return tuple(error for error in errors if error.code == REBALANCE and error.until > snapshot.now)
