"""Names the Jobs and runners that request too little memory to get a node bought for them.

They never wait for a node, so a burst of them lands on the nodes that are there. Only a request prevents that.
"""

from collections.abc import Collection, Iterator, Sequence
from typing import Final

from agent.core.forecast.low_memory_requests import NOT_RECURRING, low_requests, recurs, template_of
from agent.core.forecast.scaled_to_zero_workloads import IdleWorkload, is_place
from agent.core.memory_usage.workload_peaks import pods_by_workload
from agent.core.state.cluster import ClusterState
from agent.core.state.pod_owners import top_owner
from agent.model.kubernetes import Pod

_MOST_NAMES: Final = 3


def unsized_jobs(cluster: ClusterState, idle: Sequence[IdleWorkload], going: Collection[str] | None) -> list[str]:
    """Return the kind and name of each such workload that may run on a node that is ``going``, or on any if None."""
    snapshot = cluster.snapshot
    nodes = [node for node in snapshot.nodes if going is not None and node.name in going]

    def is_unsized(pod: Pod) -> bool:
        is_affected = going is None or any(is_place(cluster, pod, node) for node in nodes)
        return not pod.requested_bytes and is_affected

    found = {f"{one.kind} {one.template.key}" for one in idle if one.runs_to_an_end and is_unsized(one.template)}
    for pod in snapshot.pods:
        if pod.restart_policy != "Always" and not pod.requested_bytes and (going is None or pod.node_name in going):
            owner = top_owner(snapshot, pod)
            if recurs(owner, idle) and template_of(owner, idle) is None:
                found.add(str(owner))
    running = pods_by_workload(snapshot)
    for low in low_requests(snapshot, idle):
        is_server = any(pod.restart_policy == "Always" for pod in running.get(str(low.workload), ()))
        is_named = not low.requested_bytes and template_of(low.workload, idle) is not None
        if low.workload.kind not in NOT_RECURRING and not is_server and not is_named:
            found.add(str(low.workload))
    return sorted(found)


def job_cautions(cluster: ClusterState, idle: Sequence[IdleWorkload], going: Collection[str] | None) -> Iterator[str]:
    """Yield a clause that names the ``unsized_jobs`` and says what to do, if there are any."""
    if found := unsized_jobs(cluster, idle, going):
        more = f" and {len(found) - _MOST_NAMES} more" if len(found) > _MOST_NAMES else ""
        yield (
            f"the pods of {', '.join(found[:_MOST_NAMES])}{more} request no memory or too little, so no node is "
            "bought for a run; give them requests, or their namespace a LimitRange"
        )
