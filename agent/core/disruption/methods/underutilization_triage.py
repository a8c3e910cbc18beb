"""Sorts the nodes that consolidation applies to by what blocks them.

A node is *deferred* if its run-once pods (such as CI jobs) must finish first, or if an operator releases it only after
a cordon. It cannot be removed now, but a taint or a cordon would make that possible.
"""

from collections.abc import Iterable, Sequence
from enum import Enum, auto
from typing import NamedTuple

from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.node_blockers import find_first_blocker
from agent.core.disruption_blockers.switchovers import should_try_switchover
from agent.core.draining.workloads import longhorn_volumes
from agent.core.scheduling.node_fit import node_allows_pod
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import UNDERUTILIZED
from agent.model import names


class _BlockerEffect(Enum):
    """What a node's first blocker means for its consolidation."""

    DEFERRED_FOR_WORK = auto()
    """Its run-once pods must finish first."""
    DEFERRED_FOR_CORDON = auto()
    """An operator releases it after a cordon."""
    BLOCKED = auto()
    """Neither a taint nor a cordon would help."""


class Triage(NamedTuple):
    """The nodes that the search may consider."""

    unblocked: list[Candidate]
    deferred: list[Candidate]


def triage_and_record_blockers(
    plan: DisruptionPlanBuilder, candidates: Iterable[Candidate], empty_nodes: Sequence[Candidate]
) -> Triage:
    """Sort the nodes into unblocked and deferred ones. Those with any other blocker are in neither list.

    ``empty_nodes`` are about to be removed, which must happen before pods are evicted.
    """
    cluster = plan.cluster
    sample_empty_nodes = _one_of_each_kind(empty_nodes)
    nodes = Triage(unblocked=[], deferred=[])
    for candidate in candidates:
        blocker = (
            find_first_blocker(cluster, candidate, UNDERUTILIZED)
            or plan.budgets.find_blocker(candidate.pool, UNDERUTILIZED)
            or _empty_node_blocker(cluster, candidate, sample_empty_nodes)
        )
        if blocker is None:
            nodes.unblocked.append(candidate)
            continue
        match _effect_of_blocker(plan, candidate, blocker):
            case _BlockerEffect.DEFERRED_FOR_WORK:
                nodes.deferred.append(candidate)  # ``underutilization._record_deferred_nodes`` records its blocker
            case _BlockerEffect.DEFERRED_FOR_CORDON:
                nodes.deferred.append(candidate)
                plan.findings.record_blocker(candidate.node.name, blocker, UNDERUTILIZED)
            case _BlockerEffect.BLOCKED:
                plan.findings.record_blocker(candidate.node.name, blocker, UNDERUTILIZED)
    return nodes


def _effect_of_blocker(plan: DisruptionPlanBuilder, candidate: Candidate, blocker: DisruptionBlocker) -> _BlockerEffect:
    # ``size`` ignores how much of the budget is in use, so a node is deferred even while others use it up.
    pool_allows_consolidation = plan.budgets.size(candidate.pool, UNDERUTILIZED) > 0
    if not pool_allows_consolidation:
        return _BlockerEffect.BLOCKED
    if blocker.kind is BlockerKind.WORK:
        return _BlockerEffect.DEFERRED_FOR_WORK
    if _needs_only_cordon(plan.cluster, candidate, blocker):
        return _BlockerEffect.DEFERRED_FOR_CORDON
    return _BlockerEffect.BLOCKED


def _one_of_each_kind(nodes: Iterable[Candidate]) -> list[Candidate]:
    """Return the first node of each combination of pool, zone and instance type. It stands in for the others."""
    first_by_kind: dict[tuple[str | None, ...], Candidate] = {}
    for candidate in nodes:
        labels = candidate.node.meta.labels
        kind = (candidate.pool.name, labels.get(names.ZONE), labels.get(names.INSTANCE_TYPE))
        first_by_kind.setdefault(kind, candidate)
    return list(first_by_kind.values())


def _needs_only_cordon(cluster: ClusterState, candidate: Candidate, blocker: DisruptionBlocker) -> bool:
    """Return whether the blocker is a PodDisruptionBudget that an operator such as Longhorn lifts after a cordon."""
    if blocker.kind is not BlockerKind.NODE_POD_PDB:
        return False
    if not should_try_switchover(cluster, candidate, blocker, UNDERUTILIZED):
        return False
    # Longhorn does not release a node on which a pod has attached one of its volumes.
    return not longhorn_volumes.has_attached_volume(cluster, candidate.pods)


def _empty_node_blocker(
    cluster: ClusterState, candidate: Candidate, empty_nodes: Iterable[Candidate]
) -> DisruptionBlocker | None:
    """Return a blocker if one of the empty nodes is in the same pool, or could attract the evicted pods; else None."""
    for empty in empty_nodes:
        if empty.pool is candidate.pool or any(node_allows_pod(cluster, pod, empty.node) for pod in candidate.pods):
            message = (
                f"node {empty.node.name} is empty, so Joinery removes that node first, before it evicts pods from "
                "other nodes"
            )
            return DisruptionBlocker(f"NodePool {empty.pool.name}", message, kind=BlockerKind.EMPTY_FIRST)
    return None
