"""Keeps a problem reported during the cycles that do not check it, so that alerts do not flap.

Many cycles of the control loop decide only a part: no node is planned while pods are being batched, none is disrupted
during a pause, and a part that raises an exception reports nothing. Such a plan omits problems that still exist.

So each *finding* of a plan (an unschedulable pod, a warning or a blocked disruption) is remembered with that cycle's
*gaps*, which are the reasons why the cycle was incomplete. When a later plan omits the finding:

* If that cycle has no new gap, it has run the part that produced the finding. The problem is over.
* If it has a new gap, the finding is carried over into the plan that is reported.

For example, a pod is unschedulable in a cycle without gaps, and then Joinery is paused. The pod stays reported. But a
warning that is raised during the pause ends as soon as another cycle of the same pause omits it.
"""

from collections.abc import Iterable, Iterator
from functools import cached_property
from typing import NamedTuple

from msgspec.structs import replace

from agent.core.scheduling.pod_classification import is_active
from agent.core.state_in_configmap import must_store_orphans_first
from agent.model.actions import DisruptNode
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Meta, Pod
from agent.model.plan import Notice, Plan
from agent.model.reasons import BlockedNode, SchedulingFailure

type _Finding = SchedulingFailure | Notice | BlockedNode
type _FindingKey = tuple[str, ...]


class _Sighting(NamedTuple):
    """A finding, with the circumstances of the last cycle that produced it."""

    finding: _Finding
    object_identity: object
    """See ``_Cycle.object_identity``."""
    gaps: frozenset[str]


class OngoingProblems:
    """Adds the unresolved findings of earlier plans to each plan. The result is only reported, never acted on."""

    def __init__(self) -> None:
        self._sightings: dict[_FindingKey, _Sighting] = {}
        self.has_decided = False
        """Whether this process has had a cycle in which it knew EC2's instances and could plan launches."""

    def carry_over(self, snapshot: Snapshot, plan: Plan) -> Plan:
        """Remember the plan's findings, and return the plan with the earlier ones that it has not resolved.

        Call it for every cycle, in order. A finding that is carried over keeps the gaps of the cycle that produced it.
        """
        if snapshot.provision and snapshot.instances is not None:
            self.has_decided = True

        cycle = _Cycle(snapshot, plan)
        current = {
            _key(finding): _Sighting(finding, cycle.object_identity(finding), cycle.gaps_for(finding))
            for finding in cycle.findings()
        }
        carried_over = {
            key: sighting
            for key, sighting in self._sightings.items()
            if key not in current and not cycle.resolves(sighting)
        }
        self._sightings = current | carried_over
        if not carried_over:
            return plan

        findings = [sighting.finding for sighting in carried_over.values()]
        scheduling_failures = [finding for finding in findings if isinstance(finding, SchedulingFailure)]
        notices = [finding for finding in findings if isinstance(finding, Notice)]
        blocked_nodes = [finding for finding in findings if isinstance(finding, BlockedNode)]
        return replace(
            plan,
            scheduling_failures=(*plan.scheduling_failures, *scheduling_failures),
            notices=(*plan.notices, *notices),
            blocked=(*plan.blocked, *blocked_nodes),
        )


def _key(finding: _Finding) -> _FindingKey:
    """Return what identifies the finding from one cycle to the next, even if its message changes.

    The keys of the three types differ in length, so they never collide.
    """
    match finding:
        case SchedulingFailure():
            return (finding.pod,)
        case Notice():
            return finding.kind, finding.namespace, finding.name, finding.reason.code
        case BlockedNode():
            return finding.node, finding.reason, finding.kind


class _Cycle:
    """One snapshot and its plan. The indexes are lazy, so a cycle without findings builds none."""

    def __init__(self, snapshot: Snapshot, plan: Plan) -> None:
        self._snapshot = snapshot
        self._plan = plan

    def findings(self) -> Iterator[_Finding]:
        yield from self._plan.scheduling_failures
        yield from (notice for notice in self._plan.notices if notice.warning)
        # The results of the last consolidation search already last across cycles, in the daemon's in-process state.
        search_results = set(self._plan.in_process_state.unconsolidatable)
        yield from (blocked for blocked in self._plan.blocked if blocked not in search_results)

    def resolves(self, earlier: _Sighting) -> bool:
        """Return whether an earlier finding, which this plan omits, is really over."""
        finding = earlier.finding
        if isinstance(finding, SchedulingFailure) and finding.pod in self._placed_pods:
            return True
        if isinstance(finding, BlockedNode) and finding.until is not None and finding.until <= self._plan.now:
            return True
        has_no_new_gap = self.gaps_for(finding) <= earlier.gaps
        return has_no_new_gap or self.object_identity(finding) != earlier.object_identity

    def object_identity(self, finding: _Finding) -> object:
        """Return a value that changes when the finding's object is deleted, or recreated under the same name.

        It is only compared for equality. For an unschedulable pod, it also changes when the pod is bound.
        """
        match finding:
            case SchedulingFailure():
                pod = self._active_pods.get(finding.pod)
                if pod is None:
                    # A placeholder only reserves spare capacity. It is no real pod, and so has no UID.
                    return finding.pod in self._plan.placeholders
                return pod.meta.uid, pod.node_name
            case Notice(kind="Pod"):
                pod = self._active_pods.get(f"{finding.namespace}/{finding.name}")
                return pod.meta.uid if pod is not None else None
            case Notice():
                return self._uid_by_kind_and_name.get((finding.kind, finding.name))
            case BlockedNode():
                return self._uid_by_kind_and_name.get(("Node", finding.node))

    def gaps_for(self, finding: _Finding) -> frozenset[str]:
        """Return the reasons why this cycle may have skipped the check that produces the finding."""
        object_name: str | None
        if isinstance(finding, SchedulingFailure):
            pod = self._active_pods.get(finding.pod)
            object_name = pod.node_name if pod is not None else None
        elif isinstance(finding, Notice):
            object_name = finding.name
        else:
            object_name = finding.node

        if object_name in self._busy_names:
            return self._general_gaps | {"an action is under way"}
        return self._general_gaps

    @cached_property
    def _general_gaps(self) -> frozenset[str]:
        """The gaps that apply to every finding. Their texts are only compared, never shown."""
        snapshot = self._snapshot
        plan = self._plan
        gaps = {error.part for error in plan.internal_errors}
        if not snapshot.provision or must_store_orphans_first(snapshot, plan.stored):
            gaps.add("no node is planned yet")
        if snapshot.configmap.paused:
            gaps.add("paused")
        if snapshot.instances is None:
            gaps.add("EC2's instances are not known")
        if any(isinstance(action, DisruptNode) for action in plan.actions):
            gaps.add("later reasons wait for a disruption")
        return frozenset(gaps)

    @cached_property
    def _busy_names(self) -> set[str]:
        """The objects that are skipped while an action on them runs, plus the nodes and pools of such NodeClaims."""
        busy_names = set(self._snapshot.busy)
        busy_claims = [claim for claim in self._snapshot.claims if claim.name in busy_names]
        busy_names.update(claim.node_name for claim in busy_claims if claim.node_name)
        busy_names.update(claim.pool for claim in busy_claims if claim.pool)
        return busy_names

    @cached_property
    def _placed_pods(self) -> set[str]:
        return {placement.pod for placement in self._plan.placements}

    @cached_property
    def _active_pods(self) -> dict[str, Pod]:
        return {pod.key: pod for pod in self._snapshot.pods if is_active(pod)}

    @cached_property
    def _uid_by_kind_and_name(self) -> dict[tuple[str, str], str]:
        snapshot = self._snapshot
        metas_by_kind: dict[str, Iterable[Meta]] = {
            "Node": (node.meta for node in snapshot.nodes),
            "NodeClaim": (claim.meta for claim in snapshot.claims),
            "NodePool": (pool.meta for pool in snapshot.pools),
            "EC2NodeClass": (node_class.meta for node_class in snapshot.classes),
        }
        uids: dict[tuple[str, str], str] = {}
        for kind, metas in metas_by_kind.items():
            for meta in metas:
                uids[kind, meta.name] = meta.uid
        return uids
