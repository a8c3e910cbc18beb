"""Computes how much cheaper the nodes that Joinery has launched could be, for `joinery cost`.

Nodes are launched as pods arrive, and consolidation may be blocked, so over time they can cost more than their pods
need. The benchmark is a *fresh packing*: the nodes that Joinery would launch if none of its nodes existed and all their
pods were pending at once. Fixed nodes, which Joinery did not launch, and their pods stay as they are.
"""

from typing import Final, NamedTuple

import msgspec

from agent.core.decide import decide
from agent.core.explanations.nodes import explain_node
from agent.core.scheduling.offerings import price_of
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.core.state.cluster import ClusterState
from agent.model.actions import DisruptNode
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.in_process_state import InProcessState
from agent.model.inputs.snapshot import Snapshot
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.plan import Plan
from agent.report.records.dry_run_totals import fixed_nodes

_UNLIMITED: Final = 1_000_000_000
"""More nodes than any cluster has."""


class PackingComparison(msgspec.Struct, frozen=True):
    """A comparison of the current nodes with a fresh packing of the same pods. Prices are in nano-dollars per hour."""

    nodes: int
    """The number of nodes in the fresh packing."""
    now: int
    """The price of Joinery's current nodes."""
    fresh: int
    """The price of the fresh packing."""
    lower_bound: int
    """A proven lower bound for the price of any nodes for these pods. It may count fractions of nodes."""
    unschedulable_count: int
    """How many more pods are unschedulable in the fresh packing. If there are any, the prices cannot be compared."""
    next_saving: int = 0
    """What the next consolidation saves."""
    blocker_message: str = ""
    """A message that says why the most expensive node is not consolidated. Empty if any node is."""


class _NextConsolidation(NamedTuple):
    saving: int = 0
    blocker_message: str = ""
    """Empty unless the saving is 0."""


def fresh_packing(snapshot: Snapshot, plan: Plan) -> PackingComparison:
    """Compare Joinery's current nodes with a fresh packing. ``plan`` must have been made from ``snapshot``.

    If the fresh packing is cheaper, the result also says what the next consolidation saves, or why there is none.
    """
    fresh_plan = decide(without_launched_nodes(snapshot))
    # ``price.before`` and ``price.after`` are the price of Joinery's nodes before and after a plan's actions.
    is_cheaper = fresh_plan.price.after < plan.price.before
    consolidation = _plan_next_consolidation(snapshot) if is_cheaper else _NextConsolidation()

    unschedulable_now = {failure.pod for failure in plan.scheduling_failures}
    unschedulable_then = {failure.pod for failure in fresh_plan.scheduling_failures}
    return PackingComparison(
        nodes=len(fresh_plan.launches),
        now=plan.price.before,
        fresh=fresh_plan.price.after,
        lower_bound=fresh_plan.price.lower_bound or 0,
        unschedulable_count=len(unschedulable_then - unschedulable_now),
        next_saving=consolidation.saving,
        blocker_message=consolidation.blocker_message,
    )


def _plan_next_consolidation(snapshot: Snapshot) -> _NextConsolidation:
    """Return what the next consolidation saves, or why there is none."""
    # Make the decision search for a consolidation now, instead of using the daemon's last result.
    snapshot = msgspec.structs.replace(snapshot, consolidate=True, search_result=None, provision=True, busy=())
    plan = decide(snapshot)
    saving = sum(
        action.savings_nano_usd
        for action in plan.actions
        if isinstance(action, DisruptNode) and action.reason.code in {"Empty", "Underutilized"}
    )
    if saving:
        return _NextConsolidation(saving)
    return _NextConsolidation(blocker_message=_explain_most_expensive_node(snapshot, plan))


def _explain_most_expensive_node(snapshot: Snapshot, plan: Plan) -> str:
    """Return why Joinery's most expensive node is not consolidated, or "" if it has no node."""
    if not snapshot.claims:
        return ""
    cluster = ClusterState.of(snapshot)
    # The most expensive node that is not being removed, if there is one.
    claim = min(snapshot.claims, key=lambda claim: (claim.is_being_removed, -price_of(cluster, claim), claim.name))
    explanation = explain_node(snapshot, plan, claim.name)
    if explanation is None:
        return ""

    message = explanation.message
    # If no reason for disruption applies, it is more useful to say why consolidation in particular does not.
    if not any(cause.applies for cause in explanation.causes):
        for cause in explanation.causes:
            if cause.reason == "Underutilized":
                message = cause.message or message
                break
    return f"node {explanation.node}: {message}"


def without_launched_nodes(snapshot: Snapshot) -> Snapshot:
    """Return a copy of the snapshot without any of the nodes that Joinery has launched.

    Their pods become pending, or are dropped if they cannot be rescheduled. The copy is set up for a what-if plan:
    provisioning is on, disruption is off, the daemon's state is empty, and its launch limits are lifted.
    """
    remaining_nodes = fixed_nodes(snapshot)
    removed_names = {node.name for node in snapshot.nodes} - {node.name for node in remaining_nodes}
    pods = []
    for pod in snapshot.pods:
        if pod.node_name not in removed_names:
            pods.append(pod)
        elif is_reschedulable(pod):
            pods.append(
                msgspec.structs.replace(pod, node_name=None, nominated_node=None, phase="Pending", unschedulable=True)
            )

    return msgspec.structs.replace(
        snapshot,
        pods=tuple(pods),
        nodes=tuple(remaining_nodes),
        claims=(),
        instances=(),
        attachments=tuple(
            attachment for attachment in snapshot.attachments if attachment.node_name not in removed_names
        ),
        settings=_without_launch_limits(snapshot.settings),
        configmap=StateConfigMap(),
        in_process_state=InProcessState(),
        busy=(),
        provision=True,
        disrupt=False,
    )


def _without_launch_limits(settings: DecisionSettings) -> DecisionSettings:
    return msgspec.structs.replace(
        settings, max_nodes=_UNLIMITED, launches_per_minute=_UNLIMITED, max_price_nano_usd=None, node_name="private-dns"
    )
