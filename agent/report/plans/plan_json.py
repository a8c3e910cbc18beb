"""Formats a plan as JSON: ``apiVersion: joinery.sh/v1alpha1``, ``kind: Plan``.

The fields are a contract (docs/reference/json.md): they may be added, but never renamed or dropped. Prices are numbers
in dollars per hour, and resource amounts are strings. The names of new claims are not included.
"""

from agent.model import names
from agent.model.actions import DisruptNode, Launch
from agent.model.kubernetes import Taint
from agent.model.plan import Placement, Plan
from agent.model.quantity import format_resources
from agent.model.reasons import Refusal
from agent.model.scheduling_constraints import Requirement
from agent.model.times import rfc3339
from agent.report.formatting.json_output import API_VERSION, Json, dollars, pretty
from agent.report.plans.image_baking import builder_json, builder_launches


def encode(plan: Plan) -> bytes:
    """Return the plan as indented JSON."""
    return pretty(document(plan))


def document(plan: Plan) -> Json:
    """Return the plan as a dictionary ready for JSON: actions, placements, refusals, blocked nodes and prices."""
    launches = plan.launches
    first = max((launch.id for launch in launches), default=-1) + 1
    return {
        "apiVersion": API_VERSION,
        "kind": "Plan",
        "now": rfc3339(plan.now),
        "actions": [
            *(_launch_json(launch) for launch in launches),
            *(_disruption_json(first + n, action) for n, action in enumerate(disruptions(plan))),
        ],
        **({"builders": builders} if (builders := [builder_json(b) for b in builder_launches(plan)]) else {}),
        "placements": {p.pod: _destination_json(p) for p in plan.placements},
        "unschedulable": [_refusal_json(refusal) for refusal in sorted(plan.refusals, key=lambda r: r.pod)],
        "blocked": [
            {"node": b.node, "reason": b.reason, "blocker": b.blocker, "message": b.message} for b in plan.blocked
        ],
        "pricePerHour": {
            "before": dollars(plan.price.before),
            "after": dollars(plan.price.after),
            "lowerBound": None if plan.price.lower_bound is None else dollars(plan.price.lower_bound),
        },
    }


def disruptions(plan: Plan) -> tuple[DisruptNode, ...]:
    """Return the plan's actions that disrupt a node."""
    return tuple(action for action in plan.actions if isinstance(action, DisruptNode))


def _launch_json(launch: Launch) -> Json:
    draft = launch.draft
    labels = draft.labels | {names.NODEPOOL: str(draft.pool), names.NODECLASS: str(draft.node_class)}
    return {
        "action": "launch",
        "id": launch.id,
        "nodePool": draft.pool,
        "nodeClass": draft.node_class,
        "instanceType": launch.instance_type,
        "zone": launch.zone,
        "capacityType": launch.capacity_type,
        "price": dollars(launch.price_nano_usd),
        "instanceTypes": launch.instance_types,
        "requirements": [_requirement_json(r) for r in draft.requirements],
        "labels": dict(sorted(labels.items())),
        "annotations": dict(sorted(draft.annotations.items())),
        "taints": _taints_json(draft.taints),
        "startupTaints": _taints_json(draft.startup_taints),
        "requests": format_resources(draft.requests),
        "pods": launch.pods,
        "reason": launch.reason.code,
        "message": launch.reason.message,
    }


def _disruption_json(number: int, action: DisruptNode) -> Json:
    return {
        "action": "disrupt",
        "id": number,
        "nodes": [action.node.name] if action.node is not None else [],
        "nodeClaims": [action.claim.name],
        "reason": action.reason.code,
        "replacements": action.replacements,
        "savings": dollars(action.savings_nano_usd),
        "graceful": action.graceful,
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
    return [{"key": t.key, "value": t.value, "effect": t.effect} for t in taints]


def _destination_json(placement: Placement) -> Json:
    if placement.launch is not None:
        return {"launch": placement.launch}
    return {"node": placement.node} if placement.node is not None else {"nodeClaim": placement.claim}


def _refusal_json(refusal: Refusal) -> Json:
    return {
        "pod": refusal.pod,
        "reasons": [{"nodePool": pool, "message": r.message, "code": r.code} for pool, r in refusal.reasons],
    }
