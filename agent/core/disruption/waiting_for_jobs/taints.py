"""Sets and removes the taint ``joinery.sh/finishing``, which has two uses.

* A *finishing* node will be disrupted once its Jobs have finished, so it accepts no new pods. The taint's value is the
  disruption's reason. ``finishing_nodes`` chooses these nodes.
* A node that runs only Jobs accepts no long-running pods. The taint has a special value. ``job_node_taints`` chooses
  these nodes.

Every other node loses the taint. This runs after the disruption methods, because both choices depend on their blockers.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from agent.core.disruption.job_node_taints import nodes_to_reserve_for_jobs
from agent.core.disruption.methods.method import DisruptionMethod
from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption.waiting_for_jobs.awaited_pods import awaited_pod_entries
from agent.core.disruption.waiting_for_jobs.finishing_nodes import FinishingNode, find_finishing_nodes
from agent.core.disruption_blockers.candidates import finishing_reason
from agent.core.draining.delay_warnings import describe_unfinished_work
from agent.core.provisioning.dedicated_job_nodes import has_job_node_taint
from agent.core.state.disruption_policies import policy_of
from agent.model import names
from agent.model.actions import SetFinishing, object_ref
from agent.model.kubernetes import Node
from agent.model.reasons import Reason, ReasonCode

_REMOVE_TAINT: Final = ""
"""The value of a ``SetFinishing`` action that removes the taint."""


class _TaintChange(NamedTuple):
    value: str
    reason: Reason


def taint_and_report_finishing_nodes(
    plan: DisruptionPlanBuilder, methods: Sequence[DisruptionMethod]
) -> tuple[SetFinishing, ...]:
    """Return the actions that set or remove the taint, and rewrite ``plan.findings.blocked`` to name the awaited pods.

    Of the ``methods`` that wait for Jobs, the first that applies to a node supplies the taint's value. While Joinery is
    paused, all such taints are removed.
    """
    is_paused = plan.cluster.snapshot.configmap.paused
    waiting_methods = [method for method in methods if method.waits_for_jobs]
    finishing = {} if is_paused else find_finishing_nodes(plan, waiting_methods)
    entries = awaited_pod_entries(finishing.values(), plan.findings.blocked)
    plan.findings.replace_blockers(entries, {method.reason for method in waiting_methods})
    reserved_for_jobs = set() if is_paused else nodes_to_reserve_for_jobs(plan)

    actions = []
    for claim, node in plan.taintable_nodes():
        if claim.name in finishing:
            change = _taint_for_disruption(node, finishing[claim.name])
        elif claim.name in reserved_for_jobs:
            change = _taint_for_jobs_only(node)
        else:
            change = _remove_taint(node)
        if change is not None:
            actions.append(SetFinishing(change.reason, object_ref(claim.meta), object_ref(node.meta), change.value))
    return tuple(actions)


def _taint_for_disruption(node: Node, finishing: FinishingNode) -> _TaintChange | None:
    """Return the change that taints the node, or None if it is tainted already or has no pod to wait for."""
    awaited_pods = finishing.candidate.pods_to_wait_for
    if not awaited_pods or _is_tainted_for(node, finishing.reason):
        return None
    message = f"node {node.name} accepts no new pods, and {describe_unfinished_work(awaited_pods)}"
    return _TaintChange(finishing.reason, Reason(finishing.reason, message))


def _taint_for_jobs_only(node: Node) -> _TaintChange | None:
    if has_job_node_taint(node):
        return None
    reason = Reason(
        "StatusChanged", f"node {node.name} runs only Jobs, so Joinery taints the node to keep long-running pods off it"
    )
    return _TaintChange(names.FINISHING_JOBS_ONLY, reason)


def _remove_taint(node: Node) -> _TaintChange | None:
    if has_job_node_taint(node):
        return _TaintChange(_REMOVE_TAINT, Reason("StatusChanged", f"node {node.name} accepts new pods again"))
    if finishing_reason(node):
        reason = Reason(
            "DisruptionBlocked",
            f"node {node.name} accepts new pods again: Joinery no longer waits for its pods to finish in order to "
            "remove it",
        )
        return _TaintChange(_REMOVE_TAINT, reason)
    return None


def _is_tainted_for(node: Node, reason: ReasonCode) -> bool:
    """Return whether the node has the taint with this reason, so that nothing has to be written."""
    # Except for consolidation, the taint's time decides which pods are awaited (``arrived_after_finishing_taint``).
    # Earlier releases did not record that time, so their taints are written again.
    lacks_time = not policy_of(reason).is_consolidation and names.FINISHING_SINCE not in node.meta.annotations
    return finishing_reason(node) == reason and not lacks_time
