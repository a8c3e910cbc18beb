"""The steps that separate replicas which share one node, and the placements and actions that carry them out.

``replica_separation`` chooses one step in each cycle. The classes below are in the order in which the steps occur. The
*shared node* has all replicas, and the *second node* is to get one of them. The *move taint* is a PreferNoSchedule
taint that keeps the replacement pod off the shared node.
"""

from collections.abc import Iterator
from datetime import datetime
from typing import Final

import msgspec
from msgspec.structs import replace

from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import Backoffs
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import HandOverPod, Launch, SetMoveTaint, object_ref
from agent.model.kubernetes import Node
from agent.model.plan import Placement
from agent.model.reasons import Reason

SEPARATION_REASON: Final = BackoffKind.SEPARATION.code
"""The reason code of all actions that separate replicas."""


class LaunchSecondNode(msgspec.Struct, frozen=True):
    """No existing node can take the replica, so one is launched."""

    placement: Placement
    launch: Launch


class AwaitSecondNode(msgspec.Struct, frozen=True):
    """The second node is not ready yet, or still has the idle taint."""

    placement: Placement


class TaintSharedNode(msgspec.Struct, frozen=True):
    """The second node is ready. The taint must be in place a cycle before the replacement pod is created."""

    placement: Placement
    tainted_node: Node


class ReleasePod(msgspec.Struct, frozen=True):
    """The shared node has the taint, so the pod is released from its ReplicaSet."""

    placement: Placement
    tainted_node: Node
    release: HandOverPod


class AwaitReplacementPod(msgspec.Struct, frozen=True):
    """An earlier cycle has released the pod."""

    tainted_node: Node | None
    """None once the taint is no longer needed."""


type Step = LaunchSecondNode | AwaitSecondNode | TaintSharedNode | ReleasePod | AwaitReplacementPod


class Separation(msgspec.Struct, frozen=True):
    """This cycle's progress in separating the replicas of one Deployment. It is never stored.

    ``with_separation`` applies the step's placement and launch, and ``separation_actions`` its taint and release.
    The placement moves no pod. It makes the rest of the plan treat the second node as needed, and not as empty.
    """

    step: Step | None = None
    """None if there is nothing to do, or nothing can be done now."""
    backoffs: Backoffs = {}
    """The back-offs that start in this cycle."""
    next_at: datetime | None = None
    """When the daemon should decide again, even if nothing changes in the cluster."""

    @property
    def is_under_way(self) -> bool:
        """Whether an earlier cycle has released the pod, so that the separation has to be finished."""
        return isinstance(self.step, AwaitReplacementPod)


def with_separation(scheduled: SchedulingResult, separation: Separation) -> SchedulingResult:
    """Return the scheduling result with the replica's placement and launch added. A launch must be the only one."""
    match separation.step:
        case None | AwaitReplacementPod():
            return scheduled
        case AwaitSecondNode(placement) | TaintSharedNode(placement) | ReleasePod(placement):
            return replace(scheduled, placements=(*scheduled.placements, placement))
        case LaunchSecondNode(placement, launch):
            # It was planned by itself. With another launch, IDs could clash and a limit could be exceeded.
            assert not scheduled.launches, "a second node must be the plan's only launch"
            return replace(
                scheduled,
                placements=(*scheduled.placements, placement),
                launches=(launch,),
                price_nano_usd=launch.price_nano_usd,
                lower_bound_nano_usd=launch.price_nano_usd,
            )


def separation_actions(cluster: ClusterState, separation: Separation) -> list[SetMoveTaint | HandOverPod]:
    """Return the actions that release the step's pod, and that leave the move taint on only its ``tainted_node``."""
    match separation.step:
        case None | LaunchSecondNode() | AwaitSecondNode():
            return [*_move_taint_changes(cluster, tainted_node=None)]
        case TaintSharedNode() | AwaitReplacementPod() as step:
            return [*_move_taint_changes(cluster, step.tainted_node)]
        case ReleasePod() as step:
            return [step.release, *_move_taint_changes(cluster, step.tainted_node)]


def _move_taint_changes(cluster: ClusterState, tainted_node: Node | None) -> Iterator[SetMoveTaint]:
    """Yield the actions that give this node the move taint, and remove it from all others."""
    for node in cluster.snapshot.nodes:
        needs_taint = tainted_node is not None and node.name == tainted_node.name
        if needs_taint == node.has_move_taint:
            continue
        if needs_taint:
            message = (
                f"node {node.name} runs all replicas of a Service, so Joinery moves one to avoid an outage if the "
                f"node fails; the temporary taint {names.MOVE_TAINT} steers that replica to another node"
            )
        else:
            message = (
                f"Joinery removes its temporary taint {names.MOVE_TAINT} from node {node.name}, "
                "because it is no longer moving a replica off that node"
            )
        yield SetMoveTaint(Reason(SEPARATION_REASON, message), object_ref(node.meta), needs_taint)
