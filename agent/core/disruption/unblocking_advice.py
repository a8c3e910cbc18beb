"""Works out what to tell the user about each pod that blocks the consolidation of one node.

A node can be removed only when none of its pods blocks it, so the advice for a pod depends on its neighbors: an edit
is not suggested if another pod would keep the node anyway.

A *fix* is a tuple of edits that help only together, and a pod has a list of alternative fixes, such as
``[(RELAX_PDB, ADD_PROBE), (RELAX_PDB, ALLOW_DOWNTIME)]``. The NodePool annotation allow-downtime lets consolidation
interrupt every single-replica workload of the pool. So it is the *last resort*, which is printed below these messages.
"""

from enum import Enum, IntEnum, auto
from typing import NamedTuple

from agent.core.disruption.effects_on_pods import CONSOLIDATION, NO_EDIT, pods_blocking_consolidation
from agent.core.disruption.unblocking_fixes import fixes_that_unblock
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.draining.workloads.downtime_causes import DowntimeCause
from agent.core.draining.workloads.suggested_edits import (
    DISPOSABLE_EDITS,
    SuggestedEdit,
    SuggestedFix,
    format_fixes,
    select_fixes,
)
from agent.core.draining.workloads.workload_names import workload_name
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Pod


class Rank(IntEnum):
    """What it takes to unblock a workload's node, the most useful advice first."""

    OWN_EDITS = 0
    """Edits unblock this pod and all of its neighbors, without allow-downtime."""
    OWN_EDITS_AND_DOWNTIME = 1
    """The node needs allow-downtime, and this pod an edit too, as in ``[(RELAX_PDB, ALLOW_DOWNTIME)]``."""
    ONLY_DOWNTIME = 2
    """The node needs allow-downtime, and that is this pod's only fix: ``[(ALLOW_DOWNTIME,)]``."""
    NO_FIX = 3
    BLOCKED_BY_NEIGHBOR = 4
    """The workload has a fix, but another pod on its node has none, or needs allow-downtime."""


class _NodeFix(Enum):
    """What it takes to unblock all pods of a node."""

    EDITS = auto()  # each pod has a fix without allow-downtime
    DOWNTIME = auto()  # each pod has a fix, but some need allow-downtime
    NONE = auto()  # some pod has no fix


class WorkloadAdvice(NamedTuple):
    """What the user is told about a workload. Workloads with equal advice share a line; the most useful sorts first."""

    rank: Rank
    cause_code: str
    """The short name of the workload's ``DowntimeCause``, such as "no-probe"."""
    message: str
    """The edits that unblock its node, or the reason why none does."""

    @property
    def suggests_own_edits(self) -> bool:
        """Whether the user is asked to edit this workload."""
        return self.rank in {Rank.OWN_EDITS, Rank.OWN_EDITS_AND_DOWNTIME}


class PodAdvice(NamedTuple):
    """A blocking pod, and the advice for its workload."""

    pod: Pod
    workload: str
    """As ``namespace/name``."""
    cause: DowntimeCause
    workload_advice: WorkloadAdvice
    suggests_disposable: bool
    """Whether to print the command that marks the workload as disposable, which allows the loss of its data."""


class NodeAdvice(NamedTuple):
    """What would unblock one node."""

    node: Candidate
    pod_advice: list[PodAdvice]
    is_editable: bool
    """Whether edits of its workloads unblock it without any downtime."""
    downtime_helps: bool
    """Whether allow-downtime unblocks it, alone or with a suggested edit."""

    @property
    def needs_joint_edits(self) -> bool:
        """Whether several workloads must be edited."""
        return len({each.workload for each in self.pod_advice if each.workload_advice.suggests_own_edits}) > 1


class _BlockingPod(NamedTuple):
    pod: Pod
    cause: DowntimeCause
    fixes: list[SuggestedFix]
    """The alternatives that unblock it, the preferred one first. Only the last may include allow-downtime."""

    @property
    def preferred_fix(self) -> SuggestedFix:
        return self.fixes[0]

    @property
    def edits_with_downtime(self) -> SuggestedFix:
        """The edits that it still needs once the pool has allow-downtime."""
        last_resort = self.fixes[-1]
        return tuple(edit for edit in last_resort if edit is not SuggestedEdit.ALLOW_DOWNTIME)

    @property
    def only_downtime_helps(self) -> bool:
        return len(self.fixes) == 1 and not self.edits_with_downtime


def advise_on_node(cluster: ClusterState, node: Candidate) -> NodeAdvice | None:
    """Return the advice for the node, or None if no pod blocks it."""
    blocking_pods = [
        _BlockingPod(pod, cause, fixes_that_unblock(cluster, pod, node.pool, CONSOLIDATION))
        for pod, cause in pods_blocking_consolidation(cluster, node.pods, node.pool)
    ]
    if not blocking_pods:
        return None
    node_fix = _node_fix(blocking_pods)
    downtime_alone_suffices = all((SuggestedEdit.ALLOW_DOWNTIME,) in blocking.fixes for blocking in blocking_pods)
    return NodeAdvice(
        node,
        pod_advice=[_advise_on_pod(cluster, blocking, node_fix) for blocking in blocking_pods],
        is_editable=node_fix is _NodeFix.EDITS,
        downtime_helps=node_fix is _NodeFix.DOWNTIME or downtime_alone_suffices,
    )


def _node_fix(blocking_pods: list[_BlockingPod]) -> _NodeFix:
    if any(not blocking.fixes for blocking in blocking_pods):
        return _NodeFix.NONE
    if any(SuggestedEdit.ALLOW_DOWNTIME in blocking.preferred_fix for blocking in blocking_pods):
        return _NodeFix.DOWNTIME
    return _NodeFix.EDITS


def _advise_on_pod(cluster: ClusterState, blocking: _BlockingPod, node_fix: _NodeFix) -> PodAdvice:
    workload = workload_name(cluster, blocking.pod).key
    rank, message = _rank_and_message(blocking, node_fix)
    advice = WorkloadAdvice(rank, blocking.cause.code, message)
    suggests_disposable = advice.suggests_own_edits and not DISPOSABLE_EDITS.isdisjoint(blocking.preferred_fix)
    return PodAdvice(blocking.pod, workload, blocking.cause, advice, suggests_disposable)


def _rank_and_message(blocking: _BlockingPod, node_fix: _NodeFix) -> tuple[Rank, str]:
    explanation = blocking.cause.explanation
    if not blocking.fixes:
        return Rank.NO_FIX, f"{explanation}, and {NO_EDIT}"
    if node_fix is _NodeFix.EDITS:
        return Rank.OWN_EDITS, format_fixes(select_fixes(blocking.fixes))
    if node_fix is _NodeFix.DOWNTIME and blocking.edits_with_downtime:
        edits = format_fixes([blocking.edits_with_downtime])
        return Rank.OWN_EDITS_AND_DOWNTIME, f"only together with the last resort below, {edits}"
    if node_fix is _NodeFix.DOWNTIME and blocking.only_downtime_helps:
        return Rank.ONLY_DOWNTIME, f"{explanation}, so its node can be removed only if you accept downtime"
    # Either a neighbor has no fix, or it needs allow-downtime, which makes an edit of this workload unnecessary.
    message = "editing this workload is not enough, because another workload also blocks the node's removal"
    return Rank.BLOCKED_BY_NEIGHBOR, message
