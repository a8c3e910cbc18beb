"""Formats a plan as JSON for `joinery plan -o json`: ``apiVersion: joinery.sh/v1alpha1``, ``kind: Plan``.

A plan is the result of one decision: the nodes to launch and to disrupt, and where each pending pod is placed.

The fields are a contract (docs/reference/json.md): they may be added, but never renamed or dropped. Prices are numbers
in dollars per hour, and resource amounts are strings. A new node has no name here; others refer to its launch's ``id``.
"""

from agent.model import names
from agent.model.actions import DisruptNode, Launch
from agent.model.kubernetes import Taint
from agent.model.plan import Placement, Plan
from agent.model.quantity import format_resources
from agent.model.reasons import SchedulingFailure
from agent.model.scheduling_constraints import Requirement
from agent.model.times import rfc3339
from agent.report.formatting.json_output import API_VERSION, Json, encode_indented_json, nano_usd_to_dollars
from agent.report.plans.image_baking import builder_json, builder_launches


def encode(plan: Plan) -> bytes:
    """Return the plan as indented JSON."""
    return encode_indented_json(document(plan))


def document(plan: Plan) -> Json:
    """Return the plan as a dictionary that is ready to be encoded as JSON."""
    body: Json = {
        "apiVersion": API_VERSION,
        "kind": "Plan",
        "now": rfc3339(plan.now),
        "actions": _actions_json(plan),
    }
    # A builder is a temporary instance from which Joinery makes an AMI. Most plans have none, and lack the key.
    if builders := builder_launches(plan):
        body["builders"] = [builder_json(builder) for builder in builders]

    failures = sorted(plan.scheduling_failures, key=lambda failure: failure.pod)
    return body | {
        "placements": {placement.pod: _target_json(placement) for placement in plan.placements},
        "unschedulable": [_unschedulable_json(failure) for failure in failures],
        "blocked": [
            {"node": blocked.node, "reason": blocked.reason, "blocker": blocked.blocker, "message": blocked.message}
            for blocked in plan.blocked
        ],
        "pricePerHour": {
            "before": nano_usd_to_dollars(plan.price.before),
            "after": nano_usd_to_dollars(plan.price.after),
            "lowerBound": None if plan.price.lower_bound is None else nano_usd_to_dollars(plan.price.lower_bound),
        },
    }


def disruptions(plan: Plan) -> tuple[DisruptNode, ...]:
    """Return the plan's actions that disrupt a node."""
    return tuple(action for action in plan.actions if isinstance(action, DisruptNode))


def _actions_json(plan: Plan) -> list[Json]:
    """Return the launches, and then the disruptions. A plan numbers only its launches; disruptions get the next IDs."""
    launches = plan.launches
    actions = [_launch_json(launch) for launch in launches]
    first_free_id = max((launch.id for launch in launches), default=-1) + 1
    for action_id, disruption in enumerate(disruptions(plan), start=first_free_id):
        actions.append(_disruption_json(action_id, disruption))
    return actions


def _launch_json(launch: Launch) -> Json:
    draft = launch.draft  # the NodeClaim that would be created
    labels = draft.labels | {names.NODEPOOL: str(draft.pool), names.NODECLASS: str(draft.node_class)}
    return {
        "action": "launch",
        "id": launch.id,
        "nodePool": draft.pool,
        "nodeClass": draft.node_class,
        "instanceType": launch.instance_type,
        "zone": launch.zone,
        "capacityType": launch.capacity_type,
        "price": nano_usd_to_dollars(launch.price_nano_usd),
        "instanceTypes": launch.instance_types,
        "requirements": [_requirement_json(requirement) for requirement in draft.requirements],
        "labels": dict(sorted(labels.items())),
        "annotations": dict(sorted(draft.annotations.items())),
        "taints": _taints_json(draft.taints),
        "startupTaints": _taints_json(draft.startup_taints),
        "requests": format_resources(draft.requests),
        "pods": launch.pods,
        "reason": launch.reason.code,
        "message": launch.reason.message,
    }


def _disruption_json(action_id: int, action: DisruptNode) -> Json:
    return {
        "action": "disrupt",
        "id": action_id,
        "nodes": [action.node.name] if action.node is not None else [],
        "nodeClaims": [action.claim.name],
        "reason": action.reason.code,
        "replacements": action.replacements,
        "savings": nano_usd_to_dollars(action.savings_nano_usd),
        "graceful": True,  # only the drain finds out whether a node is dead, and then skips the pods' grace periods
        "message": action.reason.message,
    }


def _requirement_json(requirement: Requirement) -> Json:
    return {
        "key": requirement.key,
        "operator": requirement.operator,
        "values": requirement.values,
        "minValues": requirement.min_values,
    }


def _taints_json(taints: tuple[Taint, ...]) -> list[Json]:
    return [{"key": taint.key, "value": taint.value, "effect": taint.effect} for taint in taints]


def _target_json(placement: Placement) -> Json:
    """Return where a pod is placed: on a launch of this plan, on a node, or on a NodeClaim that has no node yet."""
    if placement.launch is not None:
        return {"launch": placement.launch}
    if placement.node is not None:
        return {"node": placement.node}
    return {"nodeClaim": placement.claim}


def _unschedulable_json(failure: SchedulingFailure) -> Json:
    reasons = [{"nodePool": pool, "message": reason.message, "code": reason.code} for pool, reason in failure.reasons]
    return {"pod": failure.pod, "reasons": reasons}
