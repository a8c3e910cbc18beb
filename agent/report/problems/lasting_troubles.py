"""Lets a trouble last until a decision has ended it.

Many cycles decide only a part: no node is planned while pods are being batched, none is disrupted during a pause, and
a part that fails says nothing. So each refusal, warning and hold is remembered with the gaps of the last cycle that
stated it. A cycle that leaves it out ends it only if it has no other gaps, and so has run the part that stated it.
Whatever is still decided during a long pause therefore ends as promptly as ever.
"""

from collections.abc import Iterable, Iterator
from functools import cached_property
from typing import NamedTuple

from msgspec.structs import replace

from agent.core.scheduling.pod_classification import is_active
from agent.core.state_in_configmap import must_store_orphans_first
from agent.model.actions import DisruptNode
from agent.model.kubernetes import Meta, Pod
from agent.model.plan import Notice, Plan, Snapshot
from agent.model.reasons import BlockedNode, SchedulingFailure

type _Item = SchedulingFailure | Notice | BlockedNode
type _Key = tuple[str, ...]


class _Stated(NamedTuple):
    """A refusal, a warning or a hold, and how things stood in the last cycle that stated it."""

    item: _Item
    subject: object
    """What tells its object from a later one of the same name; None if the cycle had no such object."""
    gaps: frozenset[str]


class OngoingProblems:
    """Completes each plan for the reports. What it adds is never acted on."""

    def __init__(self) -> None:
        self._stated: dict[_Key, _Stated] = {}
        self.has_decided = False
        """Whether this process has had a cycle that lacked nothing which is read at the start."""

    def completed(self, snapshot: Snapshot, plan: Plan) -> Plan:
        """Return the plan with what earlier plans have stated, and this one has not decided."""
        self.has_decided |= snapshot.provision and snapshot.instances is not None
        cycle = _Cycle(snapshot, plan)
        stated = {_key(item): _Stated(item, cycle.subject(item), cycle.gaps_for(item)) for item in cycle.items()}
        kept = {key: one for key, one in self._stated.items() if key not in stated and not cycle.ends(one)}
        self._stated = stated | kept
        if not kept:
            return plan
        items = [one.item for one in kept.values()]
        return replace(
            plan,
            scheduling_failures=(
                *plan.scheduling_failures,
                *(item for item in items if isinstance(item, SchedulingFailure)),
            ),
            notices=(*plan.notices, *(item for item in items if isinstance(item, Notice))),
            blocked=(*plan.blocked, *(item for item in items if isinstance(item, BlockedNode))),
        )


def _key(item: _Item) -> _Key:
    match item:
        case SchedulingFailure():
            return (item.pod,)
        case Notice():
            return item.kind, item.namespace, item.name, item.reason.code
        case BlockedNode():
            return item.node, item.reason, item.kind


class _Cycle:
    """One snapshot and its plan. Nothing is indexed while there is no trouble."""

    def __init__(self, snapshot: Snapshot, plan: Plan) -> None:
        self._snapshot, self._plan = snapshot, plan

    def items(self) -> Iterator[_Item]:
        """Yield what the plan states that may be a trouble. The memory already keeps what a search has found."""
        yield from self._plan.scheduling_failures
        yield from (notice for notice in self._plan.notices if notice.warning)
        searched = set(self._plan.in_process_state.unconsolidatable)
        yield from (hold for hold in self._plan.blocked if hold not in searched)

    def ends(self, earlier: _Stated) -> bool:
        """Return whether something that this plan does not state is over: decided, out of time, or without object."""
        item = earlier.item
        if isinstance(item, SchedulingFailure) and item.pod in self._placed:
            return True
        if isinstance(item, BlockedNode) and item.until is not None and item.until <= self._plan.now:
            return True
        return self.gaps_for(item) <= earlier.gaps or self.subject(item) != earlier.subject

    def subject(self, item: _Item) -> object:
        """Return the identity of the item's object, or None. A pod that has got a node is no longer the same."""
        match item:
            case SchedulingFailure():
                pod = self._pods.get(item.pod)
                return (pod.meta.uid, pod.node_name) if pod is not None else item.pod in self._plan.placeholders
            case Notice(kind="Pod"):
                pod = self._pods.get(f"{item.namespace}/{item.name}")
                return pod and pod.meta.uid
            case Notice():
                return self._uids.get((item.kind, item.name))
            case BlockedNode():
                return self._uids.get(("Node", item.node))

    def gaps_for(self, item: _Item) -> frozenset[str]:
        """Return why this cycle may not have decided the item."""
        name: str | None
        if isinstance(item, SchedulingFailure):
            name = pod.node_name if (pod := self._pods.get(item.pod)) is not None else None
        else:
            name = item.name if isinstance(item, Notice) else item.node
        return self._gaps | {"an action is under way"} if name in self._busy else self._gaps

    @cached_property
    def _gaps(self) -> frozenset[str]:
        snapshot, plan = self._snapshot, self._plan
        applies = {
            "no node is planned yet": not snapshot.provision or must_store_orphans_first(snapshot, plan.stored),
            "paused": snapshot.configmap.paused,
            "EC2's instances are not known": snapshot.instances is None,
            "later reasons wait for a disruption": any(isinstance(action, DisruptNode) for action in plan.actions),
        }
        return frozenset((*(gap for gap in applies if applies[gap]), *(bug.part for bug in plan.internal_errors)))

    @cached_property
    def _busy(self) -> set[str]:
        """The objects that a decision skips while an action is under way, with the nodes and pools of such claims."""
        busy = set(self._snapshot.busy)
        claims = [claim for claim in self._snapshot.claims if claim.name in busy]
        return busy | {name for claim in claims for name in (claim.node_name, claim.pool) if name}

    @cached_property
    def _placed(self) -> set[str]:
        return {placement.pod for placement in self._plan.placements}

    @cached_property
    def _pods(self) -> dict[str, Pod]:
        return {pod.key: pod for pod in self._snapshot.pods if is_active(pod)}

    @cached_property
    def _uids(self) -> dict[tuple[str, str], str]:
        snapshot = self._snapshot
        kinds: dict[str, Iterable[Meta]] = {
            "Node": (one.meta for one in snapshot.nodes),
            "NodeClaim": (one.meta for one in snapshot.claims),
            "NodePool": (one.meta for one in snapshot.pools),
            "EC2NodeClass": (one.meta for one in snapshot.classes),
        }
        return {(kind, meta.name): meta.uid for kind, metas in kinds.items() for meta in metas}
