"""Chooses the last line of a successful `joinery try`, which suggests the one command to run next.

A new user's next goal is usually to replace the fixed workers, the nodes that Joinery did not launch. `joinery cost`
advises on that, and its advice is safer once the daemon has measured the pods' memory for a whole day. So the
suggestion depends on whether there are such workers, and on how long the daemon has been measuring.
"""

from datetime import timedelta
from typing import Final

from agent.core.lifecycle.protected_mode import protected_mode_of
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import NodePool
from agent.model.messages.quoting import shell_quote
from agent.report.records.dry_run_totals import fixed_nodes

MEASURING_PERIOD: Final = timedelta(days=1)
"""How long after the first NodePool's creation the daemon has seen the daily memory peaks of the existing pods."""
_FIRST_STEP: Final = "`joinery cost --step first >first.sh`"
"""The command that writes a script for the first step of replacing fixed workers."""


def suggest_next_command(snapshot: Snapshot, pool: NodePool, *, checks_passed: bool) -> str:
    """Return the line to print after testing ``pool``.

    ``checks_passed`` means that no check of the installation failed.
    """
    # Protected mode restricts a pool's launches after its nodes have failed to join.
    if protected_mode_of(ClusterState.of(snapshot), pool) is not None:
        return (
            "The NodePool is still in protected mode, which restricts launches after nodes fail to join. Next, to "
            "resume normal launches: "
            f"`joinery resume {shell_quote(pool.name)}`"
        )
    if not checks_passed:
        return "Next, once you have fixed the failures above: `joinery check`"

    has_fixed_workers = any(names.CONTROL_PLANE not in node.meta.labels for node in fixed_nodes(snapshot))
    if not has_fixed_workers:
        return "Next, to watch its nodes: `joinery status`"

    first_pool_created_at = min(any_pool.meta.created_at or snapshot.now for any_pool in snapshot.pools)
    peaks_known_at = first_pool_created_at + MEASURING_PERIOD
    if peaks_known_at <= snapshot.now:
        return "Next, to see what your fixed workers cost: `joinery cost`"
    if not snapshot.used_memory:
        return f"Joinery does not measure your pods' memory. Next, at a busy hour: {_FIRST_STEP}"
    return f"Joinery now measures your pods' memory. Next, after {peaks_known_at.astimezone():%A %H:%M}: {_FIRST_STEP}"
