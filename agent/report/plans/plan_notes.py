"""Produces the notes that `joinery plan` prints with a plan.

A plan's table says what Joinery would launch, but not what may make that misleading: pods without memory requests,
prices that are only estimates, T instances that cost more under load, or limits that would slow the daemon down. Each
such caveat becomes one note, which is a message without a capital letter or a period.
"""

import math
from collections.abc import Iterable, Iterator

from agent.core.forecast.limits_above_node_memory import describe_limit_above_node_memory, node_memory_by_pod
from agent.core.forecast.missing_requests import describe_missing_requests, pods_without_memory_request
from agent.core.lifecycle.nodepool_status import is_joinery_paused
from agent.core.memory_usage.effective_requests import describe_effective_request, with_used_memory
from agent.core.provisioning.node_templates import MIN_NODE_MEMORY_MIB, is_too_small
from agent.core.scheduling.requirements import Requirements, type_labels
from agent.model import names
from agent.model.actions import Launch
from agent.model.burstable import BASELINE_PERCENT_BY_SIZE, SURPLUS_NANO_USD, has_unknown_credits, t2_baseline_percent
from agent.model.ec2 import SYSTEM_MEMORY_MIB, InstanceType
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import NodePool
from agent.model.plan import Plan
from agent.model.reasons import pluralize
from agent.report.plans.plan_text import format_hourly_price

_SETTING_BY_REASON_CODE = {
    "LaunchRate": "launchesPerMinute",
    "MaxNodes": "maxNodes",
    "MaxPricePerHour": "maxPricePerHour",
}
"""The reason codes of pods that are unschedulable because of a limit of the daemon, and the setting for that limit."""


def notes(snapshot: Snapshot, plan: Plan, daemon_limits: DecisionSettings) -> Iterator[str]:
    """Yield the notes to print with a plan.

    ``snapshot`` is the state that the plan was made from. Its settings may be looser than ``daemon_limits``, which are
    those that the daemon would apply.
    """
    if is_joinery_paused(snapshot):
        yield "Joinery is paused: none of this happens until you run joinery resume"
    for bug in plan.internal_errors:
        yield (
            f"{bug.part}: {bug.message}, which is a bug in Joinery; the plan is incomplete, because it omits the step "
            "that failed"
        )
    yield from _object_notes(snapshot, plan)
    yield from _pod_memory_notes(snapshot, plan)
    yield from _reserved_memory_notes(snapshot, plan)
    yield from _static_pool_notes(snapshot, plan)
    yield from _blocking_setting_notes(plan)
    if _skips_cheaper_small_type(snapshot, plan.launches):
        yield (
            f"cheaper instance types with less than {MIN_NODE_MEMORY_MIB // 1024} GiB are not used, because the "
            "kubelet and DaemonSets need memory too; "
            f"to allow them, add a requirement on {names.INSTANCE_MEMORY} to the NodePool"
        )
    yield from burstable_notes(snapshot, plan.launches)
    yield from _daemon_limit_notes(snapshot, len(plan.launches), daemon_limits)


def _object_notes(snapshot: Snapshot, plan: Plan) -> Iterator[str]:
    """Yield the plan's warnings about single objects, and the errors in NodeOverlays and CapacityBuffers."""
    for notice in plan.notices:
        if notice.reason.code in {"MarkIgnored", "ExpiresSoon", "UndeclaredTaint"}:
            name = "/".join(part for part in (notice.namespace, notice.name) if part)
            yield f"{notice.kind.lower()} {name}: {notice.reason.message}"
    for overlay in snapshot.overlays:
        for error in overlay.faults:
            yield f"NodeOverlay {overlay.meta.name}: {error}"
    for buffer in snapshot.buffers:
        if buffer.fault is not None:
            name = f"{buffer.meta.namespace}/{buffer.meta.name}"
            yield f"CapacityBuffer {name} reserves no capacity: {buffer.fault.message}"


def _pod_memory_notes(snapshot: Snapshot, plan: Plan) -> Iterator[str]:
    """Yield notes on pods whose memory requests do not reflect what they use, or may use."""
    # Placeholders only reserve spare capacity, and are not real pods.
    placed_keys = {placement.pod for placement in plan.placements} - plan.placeholders.keys()
    placed_pods = [pod for pod in with_used_memory(snapshot).pods if pod.key in placed_keys]

    # Joinery plans with a pod's measured use if that exceeds its request.
    above_request = [pod for pod in placed_pods if pod.unrequested_memory_bytes]
    if above_request:
        worst_pod = min(above_request, key=lambda pod: (-pod.unrequested_memory_bytes, pod.key))
        other_count = len(above_request) - 1
        others = f"; measured usage also applies to {pluralize(other_count, 'other pod')}" if other_count else ""
        yield f"pod {worst_pod.key}: {describe_effective_request(worst_pod)}{others}"

    if without_request := pods_without_memory_request(placed_pods):
        missing = describe_missing_requests([pod.key for pod in without_request])
        yield f"{missing}; nodes are sized by requests and may be far too small, so set resources.requests.memory"

    node_memory = node_memory_by_pod(snapshot, plan.placements, plan.launches)
    if message := describe_limit_above_node_memory(snapshot.pods, node_memory):
        yield f"{message}; nodes are chosen by requests, so raise the container's memory request or lower its limit"


def _reserved_memory_notes(snapshot: Snapshot, plan: Plan) -> Iterator[str]:
    """Yield one note if any EC2NodeClass in use reserves no memory for the system."""
    in_use = {launch.draft.node_class for launch in plan.launches} | {claim.node_class for claim in snapshot.claims}
    classes = (node_class for node_class in snapshot.classes if node_class.name in in_use)
    class_names = [node_class.name for node_class in classes if node_class.kubelet.lacks_reserve]
    if class_names:
        yield (
            f"EC2NodeClass {', '.join(class_names)} reserves no memory for the system, so a full node may hang; add "
            f"spec.kubelet.systemReserved: {{memory: {SYSTEM_MEMORY_MIB}Mi}} (this change replaces the existing nodes)"
        )


def _blocking_setting_notes(plan: Plan) -> Iterator[str]:
    """Yield a note for each setting of the daemon that leaves pods unschedulable in this plan."""
    codes: set[str] = set()
    for failure in plan.scheduling_failures:
        codes.update(reason.code for _pool, reason in failure.reasons)
    for code in sorted(codes & _SETTING_BY_REASON_CODE.keys()):
        setting = _SETTING_BY_REASON_CODE[code]
        yield f"the setting {setting} blocks launches; to see the plan with another value, add --set {setting}=VALUE"


def burstable_notes(snapshot: Snapshot, launches: Iterable[Launch]) -> Iterator[str]:
    """Yield a note for each burstable (T family) instance type among the launches.

    The note gives the type's CPU baseline, and says whether using more is throttled or costs extra.
    """
    launch_by_type = {(launch.instance_type, launch.capacity_type): launch for launch in launches}  # drops repeats
    for launch in launch_by_type.values():
        name = launch.instance_type
        family, _, size = name.partition(".")
        if has_unknown_credits(name):
            yield (
                f"{name} is burstable: Joinery knows neither its CPU baseline nor the price of CPU credits, so "
                "sustained load may cost more than shown"
            )

        # The table is by size alone, so it also has a value for m5.large. The family is checked below.
        baseline_percent = t2_baseline_percent(name) or BASELINE_PERCENT_BY_SIZE.get(size)
        class_types = snapshot.instance_types.get(launch.draft.node_class, ())
        instance_type = next((candidate for candidate in class_types if candidate.name == name), None)
        if baseline_percent is None or instance_type is None:
            continue

        # By default a t2 is throttled when its credits are spent, while the later families pay for more.
        if family == "t2":
            yield f"{name} is burstable: without CPU credits, it is throttled to {baseline_percent:g}% of its CPUs"
        elif family in SURPLUS_NANO_USD:  # the price of one vCPU-hour above the baseline
            vcpus_above_baseline = instance_type.capacity.cpu_milli / 1000 * (1 - baseline_percent / 100)
            full_load_price = launch.price_nano_usd + round(vcpus_above_baseline * SURPLUS_NANO_USD[family])
            yield (
                f"{launch.capacity_type} {name} is burstable: {format_hourly_price(launch.price_nano_usd)} covers "
                f"up to {baseline_percent:g}% average CPU usage; "
                f"at full load it costs {format_hourly_price(full_load_price)}"
            )


def _skips_cheaper_small_type(snapshot: Snapshot, launches: Iterable[Launch]) -> bool:
    """Return whether the default minimum of memory keeps some launch from using a cheaper instance type."""
    small_types_by_pool = {pool.name: _types_too_small(snapshot, pool) for pool in snapshot.pools}
    for launch in launches:
        for small_type in small_types_by_pool[launch.draft.pool]:
            if not launch.draft.requests.fits_in(small_type.allocatable):
                continue
            if any(offering.price_nano_usd < launch.price_nano_usd for offering in small_type.offerings):
                return True
    return False


def _types_too_small(snapshot: Snapshot, pool: NodePool) -> list[InstanceType]:
    """Return the instance types that meet the pool's requirements, but are left out for having too little memory.

    The minimum is ``MIN_NODE_MEMORY_MIB``. It does not apply if the pool has a requirement on type, size or memory.
    """
    requirements = Requirements.of(pool.requirements)
    small_types = []
    for instance_type in snapshot.instance_types.get(pool.node_class, ()):
        if not is_too_small(pool, instance_type):
            continue
        if all(values.intersects(requirements.get(key)) for key, values in type_labels(instance_type.requirements)):
            small_types.append(instance_type)
    return small_types


def _static_pool_notes(snapshot: Snapshot, plan: Plan) -> Iterator[str]:
    """Yield notes on why static pools get fewer nodes than their ``replicas``.

    Other pools report such reasons on their pending pods, but a static pool may have no pending pods.
    """
    static_pools = {pool.name for pool in snapshot.pools if pool.replicas is not None}
    for notice in plan.notices:
        if notice.kind == "NodePool" and notice.name in static_pools:
            subject = f"NodePool {notice.name}"
            message = notice.reason.message
            yield message if subject in message else f"{subject} gets fewer nodes than its spec.replicas: {message}"


def _daemon_limit_notes(snapshot: Snapshot, launch_count: int, limits: DecisionSettings) -> Iterator[str]:
    """Yield a note if the plan exceeds the daemon's launchesPerMinute, and another if it exceeds maxNodes."""
    if launch_count > limits.launches_per_minute:
        minutes = math.ceil(launch_count / limits.launches_per_minute)
        yield (
            f"the daemon launches at most {limits.launches_per_minute} nodes a minute (launchesPerMinute), so this "
            f"plan would take {minutes} minutes"
        )
    node_count = len(snapshot.claims) + launch_count
    if node_count > limits.max_nodes:
        yield (
            f"the daemon stops launching at {limits.max_nodes} nodes (maxNodes), but this plan needs {node_count}; to "
            "allow them all, raise that setting"
        )
