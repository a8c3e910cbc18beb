"""Says what each disruption reason (drift, emptiness and so on) means for a node, for `joinery explain`.

Either the reason does not apply, or something blocks it. This is known only for a *candidate*: a node that disruption
considers at all. The blockers are read from the plan instead of being computed again, so that the plan, the Events and
the explanation never differ.
"""

from collections.abc import Iterable, Iterator

import msgspec

from agent.core.disruption.methods.run_in_order import METHODS
from agent.core.disruption_blockers.candidates import Candidate, find_candidates
from agent.core.state.cluster import ClusterState
from agent.model.actions import DisruptNode, RecordPodEvent
from agent.model.kubernetes import NodeClaim
from agent.model.names import PodKey
from agent.model.plan import Plan
from agent.model.reasons import ReasonCode, describe_blocked_disruption


class DisruptionCause(msgspec.Struct, frozen=True):
    """One reason for disruption, and what it means for this node."""

    reason: ReasonCode
    applies: bool
    """Whether the node would be disrupted for this reason if nothing blocked that."""
    message: str
    """What blocks the disruption, or why the reason does not apply."""
    blocker: str = ""
    """The object that blocks the disruption, such as "Pod shop/db-0", or "" if there is none."""

    def is_blocked_by(self, pod: PodKey) -> bool:
        """Return whether this pod is the ``blocker``."""
        return self.blocker == f"Pod {pod}"


def find_candidate(cluster: ClusterState, plan: Plan, claim: NodeClaim) -> Candidate | None:
    """Return the NodeClaim's node as a candidate for disruption, or None if disruption does not consider it."""
    # These arguments must match those that the planner gave ``find_candidates``, so they are rebuilt from its plan.
    pod_event_times = {action.claim.name: action.at for action in plan.actions if isinstance(action, RecordPodEvent)}
    # Headroom is spare capacity, which the plan reserves with placeholder pods.
    headroom_keys = {key for key, placeholder in plan.placeholders.items() if placeholder.is_headroom}
    headroom_placements = [placement for placement in plan.placements if placement.pod in headroom_keys]
    for candidate in find_candidates(cluster, headroom_placements, pod_event_times, headroom_keys):
        if candidate.claim.name == claim.name:
            return candidate
    return None


def find_causes(cluster: ClusterState, plan: Plan, candidate: Candidate) -> Iterator[DisruptionCause]:
    """Yield what each disruption reason means for the node, beginning with those that the plan reports as blocked."""
    own_names = {candidate.node.name, candidate.claim.name}
    blocked_reasons = set()
    for blocked in plan.blocked:
        if blocked.node in own_names:
            blocked_reasons.add(blocked.reason)
            yield DisruptionCause(blocked.reason, applies=True, message=blocked.message, blocker=blocked.blocker)

    deferred_message = _why_deferred(plan)
    for method in METHODS:
        if method.reason in blocked_reasons:
            continue
        applies, why_not = method.applicability(cluster, candidate)
        if applies:
            yield DisruptionCause(method.reason, applies=True, message=deferred_message)
        elif why_not:
            yield DisruptionCause(method.reason, applies=False, message=why_not)


def _why_deferred(plan: Plan) -> str:
    """Return the message for a node that could be disrupted but that the plan does not mention.

    Usually other nodes are being removed first, because only one disruption reason acts in a cycle.
    """
    disruptions = [action for action in plan.actions if isinstance(action, DisruptNode)]
    if not disruptions:
        return "this was not checked for the current plan"
    if len(disruptions) == 1:
        nodes_text = "another node is being removed"
    else:
        nodes_text = f"{len(disruptions)} other nodes are being removed"
    return f"{nodes_text} first ({disruptions[0].reason.code}); it is checked again after that"


def summarize_causes(causes: Iterable[DisruptionCause]) -> str:
    """Return why the node is not disrupted: what blocks the first reason that applies, or that none applies."""
    for cause in causes:
        if cause.applies:
            return describe_blocked_disruption(cause.reason, cause.message)
    return "there is no reason to disrupt it"
