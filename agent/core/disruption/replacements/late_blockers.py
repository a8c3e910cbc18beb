"""Finds what has come to block a node while its replacements started, such as a new do-not-disrupt pod.

Such a *late blocker* normally cancels the disruption. But the replacements are already running, so the node waits for a
while if the blocker is likely to end by itself.

A gang is a group of pods that can only start together (a PodGroup). Its nodes are disrupted together or not at all.
"""

from collections.abc import Sequence
from datetime import timedelta
from typing import Final, NamedTuple

from agent.core.disruption_blockers.blocker import START_DELAYING_KINDS, BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.node_blockers import find_blockers
from agent.core.disruption_blockers.running_gangs import extend_blockers_to_gangs, group_by_shared_gangs
from agent.core.disruption_blockers.switchovers import has_pdb_with_unready_pods
from agent.core.state import node_health
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import DEFAULT_REPLACEMENT_TIMEOUT, DRIFT_REPLACEMENT_TIMEOUT
from agent.model.names import ClaimName
from agent.model.reasons import ReasonCode

_MAX_WAIT_FOR_PDB: Final = DEFAULT_REPLACEMENT_TIMEOUT
"""How long after the start of a disruption it may still wait for a PodDisruptionBudget (PDB) to recover."""
_MAX_WAIT_FOR_NODE_CLASS: Final = DRIFT_REPLACEMENT_TIMEOUT
"""How long after the start of a disruption it may still wait until its pool can launch nodes again."""


class LateBlocker(NamedTuple):
    """Why a node is not drained although its replacements are ready."""

    message: str
    may_end_soon: bool
    """Whether the disruption should wait, instead of being canceled."""


def find_late_blockers(
    cluster: ClusterState, nodes: Sequence[tuple[Candidate, ReasonCode]]
) -> dict[ClaimName, LateBlocker]:
    """Return the blocker of each blocked node, by NodeClaim name. Each node comes with its reason for disruption."""
    own_blockers: dict[ClaimName, DisruptionBlocker] = {}
    for candidate, reason in nodes:
        if blocker := _first_blocker_of_drain(cluster, candidate, reason):
            own_blockers[candidate.claim.name] = blocker
    if not own_blockers:
        return {}

    candidates = [candidate for candidate, _ in nodes]
    # A blocker extends to the other nodes of a gang, except to unhealthy ones.
    healthy = (c for c in candidates if not node_health.is_under_repair(c.claim))
    blockers = extend_blockers_to_gangs(cluster, healthy, own_blockers)
    recovering = _claims_whose_pdb_may_recover(cluster, candidates)

    now = cluster.snapshot.now
    late_blockers: dict[ClaimName, LateBlocker] = {}
    for candidate in candidates:
        if blocker := blockers.get(candidate.claim.name):
            waited = now - (candidate.claim.changed_at("DisruptionReason") or now)
            may_end_soon = _may_end_soon(blocker, waited, pdb_may_recover=candidate.claim.name in recovering)
            late_blockers[candidate.claim.name] = LateBlocker(blocker.message, may_end_soon)
    return late_blockers


def _claims_whose_pdb_may_recover(cluster: ClusterState, candidates: Sequence[Candidate]) -> set[ClaimName]:
    """Return the NodeClaims that are blocked by a PDB with unready pods, and the others of their gangs."""
    claim_names = {c.claim.name for c in candidates if has_pdb_with_unready_pods(cluster, c)}
    for group in group_by_shared_gangs(candidates):
        names_in_group = {c.claim.name for c in group}
        if names_in_group & claim_names:
            claim_names |= names_in_group
    return claim_names


def _first_blocker_of_drain(
    cluster: ClusterState, candidate: Candidate, reason: ReasonCode
) -> DisruptionBlocker | None:
    """Return the node's first blocker, apart from those that only delay the start of a disruption."""
    for blocker in find_blockers(cluster, candidate, reason):
        if blocker.kind not in START_DELAYING_KINDS:
            return blocker
    return None


def _may_end_soon(blocker: DisruptionBlocker, waited: timedelta, *, pdb_may_recover: bool) -> bool:
    """Return whether a disruption that began ``waited`` ago should wait for the blocker to end."""
    match blocker.kind:
        case BlockerKind.PDB:
            return pdb_may_recover and waited < _MAX_WAIT_FOR_PDB
        case BlockerKind.NO_REPLACEMENT:
            # Every EC2NodeClass is unresolved for a moment after a restart of the daemon.
            return waited < _MAX_WAIT_FOR_NODE_CLASS
        case _:
            return False
