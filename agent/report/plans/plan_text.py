"""Formats a plan as text: a row with a reason for each launch, disruption, kept node and refusal, then a summary.

If the pods' preferences make the plan noticeably more expensive, a last line gives the extra cost. That cost is found
by planning a second time with preferences ignored.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

import msgspec

from agent.core.decide import decide
from agent.core.disruption.replica_separation import separated_pods
from agent.core.provisioning.provisioning_request_status import request_progress
from agent.core.scheduling.pod_classification import pending
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import DeleteClaim, DisruptNode, Launch
from agent.model.kubernetes import Placeholder, Pod
from agent.model.names import ClaimName, PodKey
from agent.model.plan import Plan, Snapshot
from agent.model.provisioning_requests import request_of
from agent.model.reasons import Blocked, Refusal, count, why_kept
from agent.report.formatting.json_output import dollars
from agent.report.formatting.money_and_units import first_and_count
from agent.report.plans.image_baking import builder_launches, describe_builder
from agent.report.plans.plan_json import disruptions

_COLOURS: Final = {"+": "\033[32m", "-": "\033[31m", "!": "\033[33m", "x": "\033[31m", "=": ""}
_PLAIN: Final = "\033[0m"
_DECIMALS: Final = 9
"""The decimals needed for one nano-dollar, the smallest price."""

Row = tuple[str, str, str, str, str, str]
"""The cells of a row: sign, verb, object, price, pool, reason."""
_REASON: Final = 5
_REQUEST_VERBS: Final = {
    "Waiting": ("!", "wait"),
    "Refused": ("x", "refuse"),
    "Provisioning": ("=", "book"),
    "Provisioned": ("=", "book"),
    "BookingExpired": ("=", "release"),
    "Failed": ("x", "fail"),
    "Ignored": ("!", "ignore"),
}
"""The sign and verb of a ProvisioningRequest's row, by its state."""
NAMED: Final = 10
"""Well-packed nodes get a row each up to this number, and share one row above it."""

LEAST_PERMILLE = 50
"""The extra cost of preferences is reported only above this many thousandths of the cost without them."""


def render(snapshot: Snapshot, plan: Plan, *, colour: bool = False) -> str:
    """Return the plan as a table and a summary line. ``snapshot`` is the state that the plan was made from.

    If pending pods have preferences, this plans a second time to report what the preferences cost.
    """
    kinds = {claim.name: claim.meta.labels.get(names.INSTANCE_TYPE, "") for claim in snapshot.claims}
    rows = [launch_row(launch, plan.placeholders) for launch in plan.launches]
    rows += [disruption_row(action, kinds.get(ClaimName(action.claim.name), "")) for action in disruptions(plan)]
    given_up = (action for action in plan.actions if isinstance(action, DeleteClaim))
    rows += [("-", "delete", f"NodeClaim {a.claim.name}", "", "", a.reason.message) for a in given_up]
    rows += [
        ("+", "builder", describe_builder(b), money(b.price_nano_usd), "", f"at most that price; {b.reason.message}")
        for b in builder_launches(plan)
    ]
    rows += _placement_rows(snapshot, plan)
    rows += _kept_rows(snapshot, plan)
    rows += refusal_rows(refusal for refusal in plan.refusals if not request_of(refusal.pod))
    rows += _request_rows(snapshot, plan)
    more = cost_of_preferences(snapshot, plan)
    preferences = [f"keeping preferences costs {money(more)} more than ignoring them"] if more is not None else []
    return "\n".join([*table(rows, colour=colour), _summary(plan), *preferences]) + "\n"


def money(nano_usd: int, *, sign: bool = False) -> str:
    """Format an hourly price in dollars, such as ``$0.104/h``.

    Uses three decimals, or more if they are needed to show two significant digits. With ``sign``, zero and positive
    amounts get a plus sign.
    """
    amount = dollars(abs(nano_usd))
    decimals = 3
    while amount and amount < 10.0 ** (1 - decimals) and decimals < _DECIMALS:
        decimals += 1
    before = "-" if nano_usd < 0 else "+" if sign else ""
    return f"{before}${amount:.{decimals}f}/h"


def describe_launch(launch: Launch) -> str:
    """Describe a launch in one phrase: its offering, pool and price, and the number of fallback types."""
    also = f", or {others}" if (others := _fallback_types_text(launch)) else ""
    offering = f"{launch.capacity_type} {launch.instance_type} {launch.zone}"
    return f"{offering} of NodePool {launch.draft.pool} ({money(launch.price_nano_usd)}){also}"


def _fallback_types_text(launch: Launch) -> str:
    """Return a phrase for the types that EC2 may launch instead of the expected one; empty if there are none."""
    others = len(launch.instance_types) - 1
    return "one other type" if others == 1 else f"one of {others} other types" if others else ""


def purpose(pods: Collection[PodKey], placeholders: Mapping[PodKey, Placeholder], noun: str = "pending pod") -> str:
    """Return a phrase that counts the real pods and names the first, and then those for whom room is kept."""
    real = [key for key in pods if key not in placeholders]
    askers = sorted({str(placeholders[key]) for key in pods if key in placeholders})
    return " and ".join([f"{count(len(real), noun)}: {first_and_count(real)}", *askers] if real else askers)


def launch_row(launch: Launch, placeholders: Mapping[PodKey, Placeholder]) -> Row:
    """Return the table row for a launch: its offering, price and pool, and why it is launched."""
    what = f"{launch.capacity_type} {launch.instance_type} {launch.zone}"
    # A static pool launches nodes without pods, and the pods of a node that is being replaced are not pending.
    pods = (
        purpose(launch.pods, placeholders)
        if launch.pods and names.BOOKED_FOR not in launch.draft.annotations
        else launch.reason.message
    )
    if launch.reason.code not in {"Provisioned", "Static"} and launch.pods:
        pods = f"{launch.reason.message}, for {purpose(launch.pods, placeholders, 'pod')}"
    why = f"{pods}; or {others}" if (others := _fallback_types_text(launch)) else pods
    return ("+", "launch", what, money(launch.price_nano_usd), f"pool {launch.draft.pool}", why)


def disruption_row(action: DisruptNode, kind: str) -> Row:
    """Return the table row for a disruption. ``kind`` is the node's instance type, or empty if that is unknown."""
    name = action.node.name if action.node is not None else action.claim.name
    what = f"{name} ({kind})" if kind else name
    return ("-", "disrupt", what, money(-action.savings_nano_usd), f"pool {action.pool}", action.reason.message)


def _placement_rows(snapshot: Snapshot, plan: Plan) -> list[Row]:
    """Return a row for each existing node or NodeClaim that the plan places pods on, and for a separated replica."""
    separated = separated_pods(ClusterState.of(snapshot), plan.placements) if plan.placements else []
    moves: list[Row] = [
        ("=", "move", f"pod {pod.key}", "", "", f"all replicas of its Deployment run on node {pod.node_name}")
        for pod in separated
    ]
    onto: defaultdict[str, list[PodKey]] = defaultdict(list)
    for placement in plan.placements:
        if placement.node is not None:
            onto[f"node {placement.node}"].append(placement.pod)
        elif placement.claim is not None:
            onto[f"NodeClaim {placement.claim}"].append(placement.pod)
    return moves + [
        ("=", "use", where, "", "", f"has room for {purpose(pods, plan.placeholders, 'pod')}")
        for where, pods in sorted(onto.items())
    ]


def _pods_text(pods: Iterable[PodKey]) -> str:
    """Return the first pod and the number of others. Placeholders are named by their ProvisioningRequest."""
    return first_and_count({f"ProvisioningRequest {key}" if (key := request_of(pod)) else pod for pod in pods})


def _request_rows(snapshot: Snapshot, plan: Plan) -> list[Row]:
    """Return a row for each ProvisioningRequest that is not over, or that this plan ends."""
    every = request_progress(ClusterState.of(snapshot), plan.placements, plan.refusals) if snapshot.requests else ()
    return [
        (*_REQUEST_VERBS[one.state], f"ProvisioningRequest {one.request.key}", "", "", one.reason.message)
        for one in every
        if one.is_decided or not one.is_over
    ]


def _kept_rows(snapshot: Snapshot, plan: Plan) -> list[Row]:
    """Return a row for each node whose disruption is blocked.

    Nodes that simply cannot be consolidated any cheaper share one row if there are more than ``NAMED`` of them.
    """
    packed = {blocked.node for blocked in plan.memory.unconsolidatable}
    if len(packed) <= NAMED:
        packed = set()
    pools = {name: str(c.pool or "") for c in snapshot.claims for name in (c.node_name, c.name)}
    rows = [
        kept_row(blocked, pools.get(ClaimName(blocked.node), ""))
        for blocked in plan.blocked
        if blocked.node not in packed
    ]
    if packed:
        why = "no cheaper place for their pods is worth a move; for one of them: `joinery explain node/NAME`"
        rows.append(("!", "keep", f"{len(packed)} nodes", "", "", why))
    return rows


def kept_row(blocked: Blocked, pool: str) -> Row:
    """Return the table row for a node whose disruption is blocked."""
    return ("!", "keep", blocked.node, "", f"pool {pool}" if pool else "", why_kept(blocked.reason, blocked.message))


def refusal_rows(refusals: Iterable[Refusal]) -> list[Row]:
    """Return the rows for refused pods. Pods with the same reasons form a group, which gets one row per pool."""
    alike: defaultdict[tuple[tuple[str, str], ...], list[PodKey]] = defaultdict(list)
    for refusal in refusals:
        alike[tuple((pool, reason.message) for pool, reason in refusal.reasons)].append(refusal.pod)
    return [
        ("x", "refuse", _pods_text(pods), "", f"pool {pool}" if pool else "", sentence)
        for reasons, pods in alike.items()
        for pool, sentence in reasons
    ]


def table(rows: Sequence[Row], *, colour: bool) -> list[str]:
    """Return the rows as lines with aligned columns. The reason, which may be long, comes last and is never cut."""
    widths = [max((len(row[column]) for row in rows), default=0) for column in range(_REASON)]
    lines = []
    for row in rows:
        cells = [cell.ljust(width) for cell, width in zip(row[:-1], widths, strict=True) if width]
        head = f"  {cells[0]} {'  '.join(cells[1:])}"
        line = f"{head}  {row[-1]}".rstrip()
        lines.append(f"{_COLOURS[row[0]]}{line}{_PLAIN}" if colour and _COLOURS[row[0]] else line)
    return lines


def _summary(plan: Plan) -> str:
    """Return the plan's closing line: the counts of its decisions, and the hourly cost before and after."""
    placed = sum(p.launch is None and p.pod not in plan.placeholders for p in plan.placements)
    counts = [
        f"{len(plan.launches)} to launch",
        f"{len(disruptions(plan))} to disrupt",
        f"{len({blocked.node for blocked in plan.blocked})} kept",
        f"{count(placed, 'pod')} {'fits' if placed == 1 else 'fit'} on existing nodes",
        f"{count(len(plan.refusals), 'pod')} refused",
    ]
    before, after = plan.price.before, plan.price.after
    change = money(after - before, sign=True)
    cost = f"Joinery's nodes cost {money(before)} now, {money(after)} afterwards ({change}){_lower_bound_clause(plan)}"
    return f"Plan: {', '.join(counts)}. {cost}."


def _lower_bound_clause(plan: Plan) -> str:
    """Return a clause for the summary that says how far the planned price is above its proven lower bound.

    Returns an empty string if the plan has no launches or no bound. It does so too if the bound is below half the
    price. Such a bound is misleading: it treats capacity reservations as unlimited, so even a small reservation brings
    it near zero.
    """
    least = plan.price.lower_bound
    if not plan.launches or not least or plan.price.after > 2 * least:
        return ""
    proven = ": no cheaper nodes would do" if plan.price.after == least else ""
    return f", {100 * (plan.price.after / least - 1):.1f}% above the lower bound of {money(least)}{proven}"


def cost_of_preferences(snapshot: Snapshot, plan: Plan) -> int | None:
    """Return the extra cost of respecting the pods' scheduling preferences, in nano-dollars per hour.

    Plans a second time with preferences ignored, and compares the prices of the launches. Returns None if no
    preferences apply or the extra cost is small. Also returns None if the two plans refuse different pods.
    """
    if snapshot.settings.preference_policy != "Respect" or not any(map(_has_preferences, pending(snapshot))):
        return None
    settings = msgspec.structs.replace(snapshot.settings, preference_policy="Ignore")
    other = decide(msgspec.structs.replace(snapshot, settings=settings))
    if {r.pod for r in other.refusals} != {r.pod for r in plan.refusals}:
        return None
    kept, ignored = _price_of_launches(plan), _price_of_launches(other)
    more = kept - ignored
    return more if more > 0 and more * 1000 > ignored * LEAST_PERMILLE else None


def _has_preferences(pod: Pod) -> bool:
    preferred = pod.preferred_terms or pod.preferred_affinity or pod.preferred_anti_affinity
    return bool(preferred) or not all(spread.hard for spread in pod.spread)


def _price_of_launches(plan: Plan) -> int:
    return sum(launch.price_nano_usd for launch in plan.launches)
