"""Keeps headroom for future pods, as NodePools and CapacityBuffers request.

The room is reserved by placeholder pods, which exist only in plans.
"""

from collections.abc import Iterator
from datetime import datetime

from msgspec.structs import replace

from agent.core.provisioning.capacity_buffers import buffer_pods
from agent.core.provisioning.scheduler import schedule
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.state.cluster import ClusterState
from agent.core.state.cron_windows import EARLY, changes, next_buying_time, window_open
from agent.model import names
from agent.model.kubernetes import Meta, Placeholder, Pod, Toleration
from agent.model.plan import Placement
from agent.model.resources import ZERO, Resources


def headroom(cluster: ClusterState) -> Iterator[Pod]:
    """Yield the placeholder pods that reserve headroom now, for CapacityBuffers and for NodePools."""
    now = cluster.snapshot.now
    # The lowest priority that still buys nodes, so that real pods come first when limits are tight.
    priority = cluster.snapshot.settings.expendable_pods_priority_cutoff
    for buffer in cluster.snapshot.buffers:
        yield from buffer_pods(buffer, priority)
    for pool in cluster.snapshot.pools:
        if pool.replicas is not None or pool.faults or pool.meta.deleted_at is not None or next_buying_time(pool, now):
            continue
        zone = pool.meta.annotations.get(names.TIME_ZONE, "")
        for number, room in enumerate(pool.headroom):
            if not window_open(room, now, zone):
                continue
            for replica in range(room.replicas):
                yield Pod(
                    meta=Meta(f"headroom-{pool.name}-{number}-{replica}", names.NAMESPACE),
                    requests=room.requests,
                    unschedulable=True,
                    node_selector={names.NODEPOOL: pool.name},
                    tolerations=tuple(Toleration(t.key, "Equal", t.value, t.effect) for t in pool.taints),
                    priority=priority,
                    placeholder_for=Placeholder("NodePool", pool.name),
                )


def in_preemptible_room(inputs: SchedulingInput) -> dict[Placement, Resources]:
    """Return the places of headroom and moving pods beside expendable pods, each with the free room that it needs.

    The room of expendable pods is spare too, because other pods preempt them. Otherwise a node would be bought
    whenever they have filled the headroom or a replacement, and the full one would go as empty.
    """
    cutoff = inputs.settings.expendable_pods_priority_cutoff
    spare = {pod.key: pod for pod in inputs.pods if _preempts_later(pod)}
    room = dict[str | None, Resources]()
    for pod in inputs.bound if spare else ():
        if pod.priority < cutoff:
            room[pod.node_name] = room.get(pod.node_name, ZERO) + pod.requests
    if not room:
        return {}
    decided = {placement.pod for placement in inputs.decided.placements}
    asked = tuple(pod for pod in inputs.pods if pod.key in spare or pod.key in decided)
    staying = tuple(pod for pod in inputs.bound if pod.priority >= cutoff)
    needs = dict[Placement, Resources]()
    for place in schedule(replace(inputs, pods=asked, bound=staying, launch=False)).placements:
        if place.pod in spare and place.node in room:
            requests, there = spare[place.pod].requests, room[place.node]
            needs[place], room[place.node] = (requests - there).largest(ZERO), (there - requests).largest(ZERO)
    return needs


def _preempts_later(pod: Pod) -> bool:
    """Return whether the pod stands for one that kube-scheduler has not seen yet, and that may preempt others."""
    if pod.placeholder_for is not None:
        return pod.placeholder_for.is_headroom
    return pod.node_name is not None and not pod.gang


def next_change(cluster: ClusterState) -> datetime | None:
    """Return the next time at which the wanted headroom may change, or None if there is no such time.

    It may change when a headroom window opens or closes, and when a pool opens or closes.
    """
    now = cluster.snapshot.now
    zoned = [(pool, pool.meta.annotations.get(names.TIME_ZONE, "")) for pool in cluster.snapshot.pools]
    times = [time for pool, zone in zoned for room in pool.headroom for time in changes(room, now, zone)]
    closing = [time for pool, zone in zoned for window in pool.closed for time in changes(window, now, zone)]
    times += [time for end in closing for time in (end, end - EARLY) if time > now]
    return min(times, default=None)
