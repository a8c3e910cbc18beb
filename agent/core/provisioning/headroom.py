"""Keeps free capacity for future pods, so that they need not wait for a node to boot.

This capacity is called *headroom*. NodePools and CapacityBuffers ask for it, a NodePool optionally only during cron
windows. It is reserved by *placeholder pods*, which are scheduled like pending pods but exist only in the plan.

Capacity that *expendable* pods use also counts as headroom, because real pods preempt them. These are the pods whose
priority is below the setting expendablePodsPriorityCutoff.
"""

from collections.abc import Iterator
from datetime import datetime

from msgspec.structs import replace

from agent.core.provisioning.capacity_buffers import create_buffer_placeholders
from agent.core.provisioning.scheduler import schedule
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.state.cluster import ClusterState
from agent.core.state.cron_windows import LAUNCH_LEAD_TIME, is_window_open, launches_resume_at, upcoming_changes
from agent.model import names
from agent.model.kubernetes import Meta, NodePool, Placeholder, Pod, Toleration
from agent.model.plan import Placement
from agent.model.resources import ZERO, Resources


def create_headroom_placeholders(cluster: ClusterState) -> Iterator[Pod]:
    """Yield the placeholder pods that reserve headroom now, for CapacityBuffers and for NodePools."""
    now = cluster.snapshot.now
    # The lowest priority for which nodes are still launched, so that real pods come first when limits are tight.
    priority = cluster.snapshot.settings.expendable_pods_priority_cutoff
    for buffer in cluster.snapshot.buffers:
        yield from create_buffer_placeholders(buffer, priority)
    for pool in cluster.snapshot.pools:
        if _can_launch_for_headroom(pool, now):
            yield from _pool_placeholders(pool, now, priority)


def _can_launch_for_headroom(pool: NodePool, now: datetime) -> bool:
    is_static = pool.replicas is not None
    if is_static or pool.faults or pool.meta.deleted_at is not None:
        return False
    is_in_closed_hours = launches_resume_at(pool, now) is not None  # cron windows in which the pool launches nothing
    return not is_in_closed_hours


def _pool_placeholders(pool: NodePool, now: datetime, priority: int) -> Iterator[Pod]:
    """Yield the placeholder pods for each of the pool's headroom entries whose window is open."""
    time_zone = pool.meta.annotations.get(names.TIME_ZONE, "")
    for index, entry in enumerate(pool.headroom):
        if not is_window_open(entry, now, time_zone):
            continue
        tolerations = tuple(Toleration(taint.key, "Equal", taint.value, taint.effect) for taint in pool.taints)
        for replica in range(entry.replicas):
            yield Pod(
                meta=Meta(f"headroom-{pool.name}-{index}-{replica}", names.NAMESPACE),
                requests=entry.requests,
                unschedulable=True,
                node_selector={names.NODEPOOL: pool.name},
                tolerations=tolerations,
                priority=priority,
                placeholder_for=Placeholder("NodePool", pool.name),
            )


def place_on_preemptible_capacity(inputs: SchedulingInput) -> dict[Placement, Resources]:
    """Place headroom, and pods that are to be rescheduled, on the nodes where they could preempt expendable pods.

    Without this, a node would be launched whenever expendable pods have filled the headroom or a replacement node.
    The filled node would then be removed as empty, because expendable pods do not count.

    Returns each such placement with the part of the pod's requests that preemption does not cover. For example, a
    placeholder of 3 CPUs on a node whose expendable pods use 2 CPUs needs only 1 free CPU there.
    """
    cutoff = inputs.settings.expendable_pods_priority_cutoff
    preemptors = {pod.key: pod for pod in inputs.pods if _will_preempt_later(pod)}
    if not preemptors:
        return {}
    preemptible_by_node: dict[str | None, Resources] = {}
    for pod in inputs.bound:
        if pod.priority < cutoff:
            preemptible_by_node[pod.node_name] = preemptible_by_node.get(pod.node_name, ZERO) + pod.requests
    if not preemptible_by_node:
        return {}

    # Schedule onto the existing nodes as if the expendable pods were gone. Pods that this plan has placed already
    # are included, so that their capacity is not given away twice.
    already_placed = {placement.pod for placement in inputs.decided.placements}
    pods = tuple(pod for pod in inputs.pods if pod.key in preemptors or pod.key in already_placed)
    non_expendable_pods = tuple(pod for pod in inputs.bound if pod.priority >= cutoff)
    result = schedule(replace(inputs, pods=pods, bound=non_expendable_pods, may_launch=False))

    uncovered_requests: dict[Placement, Resources] = {}
    for placement in result.placements:
        if placement.pod in preemptors and placement.node in preemptible_by_node:
            requests = preemptors[placement.pod].requests
            preemptible = preemptible_by_node[placement.node]
            # ``max_with(ZERO)`` raises negative amounts to zero.
            uncovered_requests[placement] = (requests - preemptible).max_with(ZERO)
            preemptible_by_node[placement.node] = (preemptible - requests).max_with(ZERO)  # what is left for the next
    return uncovered_requests


def _will_preempt_later(pod: Pod) -> bool:
    """Return whether the pod stands for a future pod, which kube-scheduler has not seen yet and which may preempt.

    That is so for headroom, and for a running pod outside a gang, which stands for its replacement pod.
    """
    if pod.placeholder_for is not None:
        return pod.placeholder_for.is_headroom
    return pod.node_name is not None and not pod.gang


def next_headroom_change(cluster: ClusterState) -> datetime | None:
    """Return the next time at which the desired headroom may change, or None if there is no such time.

    It may change when a headroom window or a pool's closed hours begin or end.
    """
    now = cluster.snapshot.now
    times: list[datetime] = []
    for pool in cluster.snapshot.pools:
        time_zone = pool.meta.annotations.get(names.TIME_ZONE, "")
        for entry in pool.headroom:
            times += upcoming_changes(entry, now, time_zone)
        for closed_window in pool.closed:
            for boundary in upcoming_changes(closed_window, now, time_zone):
                # A pool starts to launch nodes ``LAUNCH_LEAD_TIME`` before its closed hours end.
                times += [time for time in (boundary, boundary - LAUNCH_LEAD_TIME) if time > now]
    return min(times, default=None)
