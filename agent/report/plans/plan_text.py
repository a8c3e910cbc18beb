"""Formats a plan as the table that `joinery plan` prints.

A plan is the result of one decision on a snapshot of the cluster. Each row shows one part of it, with its reason, and
begins with a sign:

    +  a launch
    -  a disruption, or the deletion of a NodeClaim
    =  the use of existing capacity
    !  something that is blocked or waits
    x  a pod or a ProvisioningRequest that gets no node

A summary follows. If the pods' scheduling preferences make the plan noticeably more expensive, a last line gives the
extra cost.

A *placeholder* is a pod that exists only in the plan. It reserves capacity for a NodePool, a CapacityBuffer or a
ProvisioningRequest.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from agent.core.decide import decide
from agent.core.disruption.separation.reporting import separated_pods
from agent.core.provisioning.provisioning_request_status import request_progress
from agent.core.scheduling.pod_classification import find_pending_pods
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import DeleteClaim, DisruptNode, Launch
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Placeholder, Pod
from agent.model.names import ClaimName, PodKey
from agent.model.plan import Plan
from agent.model.provisioning_requests import request_key_of_placeholder
from agent.model.reasons import BlockedNode, SchedulingFailure, describe_blocked_disruption, pluralize
from agent.report.formatting.json_output import nano_usd_to_dollars
from agent.report.formatting.money_and_units import format_first_and_count
from agent.report.plans.image_baking import builder_launches, describe_builder
from agent.report.plans.plan_json import disruptions

_ANSI_COLOR_BY_SIGN: Final = {"+": "\033[32m", "-": "\033[31m", "!": "\033[33m", "x": "\033[31m", "=": ""}
_ANSI_RESET: Final = "\033[0m"
_MAX_DECIMALS: Final = 9
"""The decimals needed for one nano-dollar, the smallest price."""
_REQUEST_VERBS: Final = {
    "Waiting": ("!", "wait"),
    "Refused": ("x", "reject"),
    "Provisioning": ("=", "book"),
    "Provisioned": ("=", "book"),
    "BookingExpired": ("=", "release"),
    "Failed": ("x", "fail"),
    "Ignored": ("!", "ignore"),
}
"""The sign and verb of a ProvisioningRequest's row, by its state."""
MAX_UNCONSOLIDATABLE_ROWS: Final = 10
"""Nodes that are already as cheap as possible get a row each up to this number, and share one row above it."""
MIN_PREFERENCE_COST_PERMILLE = 50
"""The extra cost of preferences is reported only above this many thousandths of the cost without them."""


class Row(NamedTuple):
    """The cells of one row of the table."""

    sign: str
    verb: str
    subject: str
    price: str = ""
    pool: str = ""
    reason: str = ""


def render(snapshot: Snapshot, plan: Plan, *, colour: bool = False) -> str:
    """Return the plan as a table and a summary line. ``snapshot`` is the state that the plan was made from.

    If pending pods have preferences, this plans a second time to report what the preferences cost.
    """
    rows = [
        *(launch_row(launch, plan.placeholders) for launch in plan.launches),
        *_removal_rows(snapshot, plan),
        *_builder_rows(plan),
        *_separation_rows(snapshot, plan),
        *_placement_rows(plan),
        *_blocked_rows(snapshot, plan),
        # The placeholders of a ProvisioningRequest are covered by that request's row.
        *unschedulable_rows(
            failure for failure in plan.scheduling_failures if not request_key_of_placeholder(failure.pod)
        ),
        *_request_rows(snapshot, plan),
    ]
    lines = [*table(rows, colour=colour), _summary(plan)]
    extra_cost = cost_of_preferences(snapshot, plan)
    if extra_cost is not None:
        lines.append(
            f"respecting scheduling preferences costs {format_hourly_price(extra_cost)} more than ignoring them"
        )
    return "\n".join(lines) + "\n"


def format_hourly_price(nano_usd: int, *, sign: bool = False) -> str:
    """Format an hourly price in dollars, such as ``$0.104/h``.

    Uses three decimals, or more if they are needed to show two significant digits, as in ``$0.0042/h``. With ``sign``,
    zero and positive amounts get a plus sign.
    """
    amount = nano_usd_to_dollars(abs(nano_usd))
    decimals = 3
    while amount and amount < 10.0 ** (1 - decimals) and decimals < _MAX_DECIMALS:
        decimals += 1

    prefix = ""
    if nano_usd < 0:
        prefix = "-"
    elif sign:
        prefix = "+"
    return f"{prefix}${amount:.{decimals}f}/h"


def describe_launch(launch: Launch) -> str:
    """Describe a launch in one phrase: its offering, pool and price, and the number of fallback types."""
    fallbacks = _fallback_types_text(launch)
    or_fallbacks = f", or {fallbacks}" if fallbacks else ""
    return (
        f"{_offering_text(launch)} of NodePool {launch.draft.pool} "
        f"({format_hourly_price(launch.price_nano_usd)}){or_fallbacks}"
    )


def _offering_text(launch: Launch) -> str:
    return f"{launch.capacity_type} {launch.instance_type} {launch.zone}"


def _fallback_types_text(launch: Launch) -> str:
    """Return a phrase for the types that EC2 may launch instead of the expected one; empty if there are none."""
    other_count = len(launch.instance_types) - 1
    if not other_count:
        return ""
    return "one other type" if other_count == 1 else f"one of {other_count} other types"


def describe_pods(
    pods: Collection[PodKey], placeholders: Mapping[PodKey, Placeholder], noun: str = "pending pod"
) -> str:
    """Return a phrase for what capacity is used for: the number of real pods, and the owners of any placeholders."""
    real_pods = [key for key in pods if key not in placeholders]
    parts = sorted({str(placeholders[key]) for key in pods if key in placeholders})
    if real_pods:
        parts.insert(0, f"{pluralize(len(real_pods), noun)}: {format_first_and_count(real_pods)}")
    return " and ".join(parts)


def launch_row(launch: Launch, placeholders: Mapping[PodKey, Placeholder]) -> Row:
    """Return the table row for a launch: its offering, price and pool, and why it is launched."""
    reason = _launch_reason(launch, placeholders)
    if fallbacks := _fallback_types_text(launch):
        reason = f"{reason}; or {fallbacks}"
    return Row(
        "+",
        "launch",
        _offering_text(launch),
        format_hourly_price(launch.price_nano_usd),
        f"pool {launch.draft.pool}",
        reason,
    )


def _launch_reason(launch: Launch, placeholders: Mapping[PodKey, Placeholder]) -> str:
    # A static pool launches nodes without pods.
    if not launch.pods:
        return launch.reason.message
    # With any other code, the launch replaces a node, so its pods are not pending.
    if launch.reason.code not in {"Provisioned", "Static"}:
        return f"{launch.reason.message}, for {describe_pods(launch.pods, placeholders, 'pod')}"
    is_for_provisioning_request = names.BOOKED_FOR in launch.draft.annotations
    if is_for_provisioning_request:
        return launch.reason.message
    return describe_pods(launch.pods, placeholders)


def _removal_rows(snapshot: Snapshot, plan: Plan) -> list[Row]:
    """Return a row for each node that is disrupted, and then for each NodeClaim that is deleted."""
    type_by_claim = {claim.name: claim.meta.labels.get(names.INSTANCE_TYPE, "") for claim in snapshot.claims}
    rows = [disruption_row(action, type_by_claim.get(ClaimName(action.claim.name), "")) for action in disruptions(plan)]
    for action in plan.actions:
        if isinstance(action, DeleteClaim):
            rows.append(Row("-", "delete", f"NodeClaim {action.claim.name}", reason=action.reason.message))
    return rows


def disruption_row(action: DisruptNode, instance_type: str) -> Row:
    """Return the table row for a disruption. ``instance_type`` is empty if it is not known."""
    name = action.node.name if action.node is not None else action.claim.name
    subject = f"{name} ({instance_type})" if instance_type else name
    return Row(
        "-",
        "disrupt",
        subject,
        format_hourly_price(-action.savings_nano_usd),
        f"pool {action.pool}",
        action.reason.message,
    )


def _builder_rows(plan: Plan) -> list[Row]:
    """Return a row for each builder, which is a temporary instance from which Joinery makes an AMI."""
    rows = []
    for builder in builder_launches(plan):
        reason = f"maximum price; {builder.reason.message}"
        rows.append(
            Row("+", "builder", describe_builder(builder), format_hourly_price(builder.price_nano_usd), reason=reason)
        )
    return rows


def _separation_rows(snapshot: Snapshot, plan: Plan) -> list[Row]:
    """Return a row for each pod that is rescheduled to separate it from the other replicas of its Deployment."""
    if not plan.placements:
        return []
    return [
        Row("=", "move", f"pod {pod.key}", reason=f"all replicas of its Deployment run on node {pod.node_name}")
        for pod in separated_pods(ClusterState.of(snapshot), plan.placements)
    ]


def _placement_rows(plan: Plan) -> list[Row]:
    """Return a row for each existing node or NodeClaim on which the plan places pods."""
    pods_by_target: dict[str, list[PodKey]] = defaultdict(list)
    for placement in plan.placements:
        if placement.node is not None:
            pods_by_target[f"node {placement.node}"].append(placement.pod)
        elif placement.claim is not None:
            pods_by_target[f"NodeClaim {placement.claim}"].append(placement.pod)
    return [
        Row("=", "use", target, reason=f"has free capacity for {describe_pods(pods, plan.placeholders, 'pod')}")
        for target, pods in sorted(pods_by_target.items())
    ]


def _request_rows(snapshot: Snapshot, plan: Plan) -> list[Row]:
    """Return a row for each ProvisioningRequest, except those that had finished before this plan."""
    if not snapshot.provisioning_requests:
        return []
    rows = []
    for progress in request_progress(ClusterState.of(snapshot), plan.placements, plan.scheduling_failures):
        if progress.is_decided or not progress.has_ended:  # ``is_decided``: this very plan has set its state
            sign, verb = _REQUEST_VERBS[progress.state]
            rows.append(Row(sign, verb, f"ProvisioningRequest {progress.request.key}", reason=progress.reason.message))
    return rows


def _blocked_rows(snapshot: Snapshot, plan: Plan) -> list[Row]:
    """Return a row for each node whose disruption is blocked.

    Nodes that simply cannot be consolidated any cheaper share one row if there are more than
    ``MAX_UNCONSOLIDATABLE_ROWS`` of them.
    """
    unconsolidatable = {blocked.node for blocked in plan.in_process_state.unconsolidatable}
    summarized_nodes = unconsolidatable if len(unconsolidatable) > MAX_UNCONSOLIDATABLE_ROWS else set()

    pool_by_name: dict[str | None, str] = {}  # by the name of a node, or of its NodeClaim
    for claim in snapshot.claims:
        for name in (claim.node_name, claim.name):
            pool_by_name[name] = str(claim.pool or "")

    rows = [
        blocked_row(blocked, pool_by_name.get(blocked.node, ""))
        for blocked in plan.blocked
        if blocked.node not in summarized_nodes
    ]
    if summarized_nodes:
        reason = "rescheduling their pods would not save enough; for details on one node: `joinery explain node/NAME`"
        rows.append(Row("!", "keep", f"{len(summarized_nodes)} nodes", reason=reason))
    return rows


def blocked_row(blocked: BlockedNode, pool: str) -> Row:
    """Return the table row for a node whose disruption is blocked."""
    return Row(
        "!",
        "keep",
        blocked.node,
        pool=_pool_cell(pool),
        reason=describe_blocked_disruption(blocked.reason, blocked.message),
    )


def unschedulable_rows(failures: Iterable[SchedulingFailure]) -> list[Row]:
    """Return the rows for unschedulable pods. Pods with the same reasons form a group, which gets one row per pool."""
    pods_by_reasons: dict[tuple[tuple[str, str], ...], list[PodKey]] = defaultdict(list)
    for failure in failures:
        reasons = tuple((pool, reason.message) for pool, reason in failure.reasons)
        pods_by_reasons[reasons].append(failure.pod)

    rows = []
    for pools_and_messages, pods in pods_by_reasons.items():
        for pool, message in pools_and_messages:
            rows.append(Row("x", "unschedulable", _pods_text(pods), pool=_pool_cell(pool), reason=message))
    return rows


def _pool_cell(pool: str) -> str:
    return f"pool {pool}" if pool else ""


def _pods_text(pods: Iterable[PodKey]) -> str:
    """Return the first pod and the number of others. Placeholders are named by their ProvisioningRequest."""
    pod_names = set()
    for pod in pods:
        request = request_key_of_placeholder(pod)
        pod_names.add(f"ProvisioningRequest {request}" if request else pod)
    return format_first_and_count(pod_names)


def table(rows: Sequence[Row], *, colour: bool) -> list[str]:
    """Return one line per row, with aligned columns. The reason, which may be long, comes last and is never cut."""
    padded_columns = range(len(Row._fields) - 1)  # all but the reason
    widths = [max((len(row[column]) for row in rows), default=0) for column in padded_columns]
    lines = []
    for row in rows:
        # A column that is empty in every row is left out.
        sign, *cells = (cell.ljust(width) for cell, width in zip(row[:-1], widths, strict=True) if width)
        line = f"  {sign} {'  '.join(cells)}  {row.reason}".rstrip()
        color_code = _ANSI_COLOR_BY_SIGN[row.sign] if colour else ""
        lines.append(f"{color_code}{line}{_ANSI_RESET}" if color_code else line)
    return lines


def _summary(plan: Plan) -> str:
    """Return the plan's closing line: the counts of its decisions, and the hourly cost before and after."""
    on_existing_nodes = sum(
        placement.launch is None and placement.pod not in plan.placeholders for placement in plan.placements
    )
    verb = "fits" if on_existing_nodes == 1 else "fit"
    counts = [
        f"{len(plan.launches)} to launch",
        f"{len(disruptions(plan))} to disrupt",
        f"{len({blocked.node for blocked in plan.blocked})} blocked",
        f"{pluralize(on_existing_nodes, 'pod')} {verb} on existing nodes",
        f"{pluralize(len(plan.scheduling_failures), 'pod')} unschedulable",
    ]
    before = plan.price.before
    after = plan.price.after
    change = format_hourly_price(after - before, sign=True)
    cost = (
        f"Joinery's nodes cost {format_hourly_price(before)} now, "
        f"{format_hourly_price(after)} afterwards ({change}){_lower_bound_text(plan)}"
    )
    return f"Plan: {', '.join(counts)}. {cost}."


def _lower_bound_text(plan: Plan) -> str:
    """Return the part of the summary that says how far the planned price is above its proven lower bound, or ""."""
    lower_bound = plan.price.lower_bound
    if not plan.launches or not lower_bound:
        return ""
    # A bound below half the price is misleading. It treats capacity reservations as unlimited, so even a small
    # reservation brings it near zero.
    if plan.price.after > 2 * lower_bound:
        return ""
    excess_percent = 100 * (plan.price.after / lower_bound - 1)
    if_optimal = ": no cheaper nodes would fit the pods" if plan.price.after == lower_bound else ""
    return f", {excess_percent:.1f}% above the lower bound of {format_hourly_price(lower_bound)}{if_optimal}"


def cost_of_preferences(snapshot: Snapshot, plan: Plan) -> int | None:
    """Return the extra cost of respecting the pods' scheduling preferences, in nano-dollars per hour.

    Plans a second time with preferences ignored, and compares the prices of the launches. Returns None if no
    preferences apply or the extra cost is small.
    """
    if snapshot.settings.preference_policy != "Respect":
        return None
    if not any(_has_preferences(pod) for pod in find_pending_pods(snapshot)):
        return None

    settings = msgspec.structs.replace(snapshot.settings, preference_policy="Ignore")
    plan_without_preferences = decide(msgspec.structs.replace(snapshot, settings=settings))
    if _unschedulable_pods(plan_without_preferences) != _unschedulable_pods(plan):
        return None  # the plans serve different pods, so their prices cannot be compared

    price_without_preferences = _price_of_launches(plan_without_preferences)
    extra_cost = _price_of_launches(plan) - price_without_preferences
    is_notable = extra_cost > 0 and extra_cost * 1000 > price_without_preferences * MIN_PREFERENCE_COST_PERMILLE
    return extra_cost if is_notable else None


def _has_preferences(pod: Pod) -> bool:
    preferred = pod.preferred_terms or pod.preferred_affinity or pod.preferred_anti_affinity
    return bool(preferred) or not all(spread.hard for spread in pod.spread)


def _unschedulable_pods(plan: Plan) -> set[PodKey]:
    return {failure.pod for failure in plan.scheduling_failures}


def _price_of_launches(plan: Plan) -> int:
    return sum(launch.price_nano_usd for launch in plan.launches)
