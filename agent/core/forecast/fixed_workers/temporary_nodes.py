"""Keeps a saving from relying on free capacity that exists only during a burst.

The pods of a fixed worker (a node that Joinery did not launch) may fit into the gaps of nodes that Joinery has launched
for a burst. That looks free, but those pods would then keep the nodes running after the burst. So `joinery cost` plans
as if the pods could not be scheduled there.

One snapshot cannot tell when a burst ends, so a node counts as temporary unless there is evidence that it is permanent:

* Its pool never consolidates, or something such as data blocks its removal for good.
* It is at least a day old, and runs a long-running pod (one with ``restartPolicy: Always``).
* It is younger, but mostly runs steady pods: long-running pods that replace evicted ones and are not autoscaled.
"""

from collections.abc import Collection
from datetime import timedelta
from typing import Final

from msgspec.structs import replace

from agent.core.disruption_blockers.data_blockers import find_data_blocker
from agent.core.draining.workloads.workload_replicas import topmost_owner
from agent.core.scheduling.node_affinity import with_node_requirement
from agent.core.scheduling.pod_classification import is_reschedulable, name_stem, pods_launched_for
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Node, NodeClaim, Pod
from agent.model.resources import ZERO, Resources
from agent.model.scheduling_constraints import Requirement

_MAX_BURST_DURATION: Final = timedelta(days=1)
"""A node that is older has lasted through the quiet hours of a day."""

AutoscaledWorkloads = Collection[tuple[str, str, str]] | None
"""The kind, namespace and name of each workload that an HPA or KEDA scales. None if they are not known."""


def without_temporary_capacity(snapshot: Snapshot, autoscaled: AutoscaledWorkloads) -> Snapshot:
    """Return a snapshot in which the pods of fixed nodes cannot be rescheduled to Joinery's temporary nodes."""
    if not snapshot.claims:
        return snapshot
    cluster = ClusterState.of(snapshot)
    steady_pod_keys = _steady_pod_keys(cluster, autoscaled)
    claims: list[NodeClaim] = []
    temporary_hostnames: list[str] = []
    for claim in snapshot.claims:
        node = cluster.node_of(claim)
        if node is None:
            # It is still launching, so it has no hostname to exclude. Zero allocatable keeps further pods off it.
            claims.append(replace(claim, allocatable=ZERO))
            continue
        claims.append(claim)
        if not _is_permanent(cluster, claim, node, steady_pod_keys):
            temporary_hostnames.append(node.meta.labels.get(names.HOSTNAME, node.name))

    pods = snapshot.pods
    if temporary_hostnames:
        fixed_nodes = {node.name for node in snapshot.nodes if node.is_fixed}
        exclusion = Requirement(names.HOSTNAME, "NotIn", tuple(temporary_hostnames))
        pods = tuple(_with_requirement(pod, exclusion) if pod.node_name in fixed_nodes else pod for pod in pods)
    return replace(snapshot, claims=tuple(claims), pods=pods)


def _with_requirement(pod: Pod, requirement: Requirement) -> Pod:
    """Return the pod with a further requirement for its node, if it is a pod that can be rescheduled."""
    if not is_reschedulable(pod):
        return pod
    return with_node_requirement(pod, requirement)


def _is_permanent(cluster: ClusterState, claim: NodeClaim, node: Node, steady_pod_keys: Collection[str]) -> bool:
    """Return whether one of Joinery's nodes would keep running without any pod from a fixed node."""
    pool = cluster.pool_of(claim)
    is_never_consolidated = pool is not None and (pool.replicas is not None or pool.consolidate_after_seconds is None)
    if is_never_consolidated or find_data_blocker(cluster, node) is not None:
        return True

    pods = [pod for pod in cluster.pods_by_node.get(node.name, ()) if is_reschedulable(pod)]
    now = cluster.snapshot.now
    age = now - (claim.meta.created_at or now)
    if age >= _MAX_BURST_DURATION:
        return any(pod.restart_policy == "Always" for pod in pods)

    # If most of the node serves a burst, consolidation replaces it by a smaller one afterwards.
    has_steady_pod = any(pod.key in steady_pod_keys for pod in pods)
    steady_requests = Resources.total(pod.requests for pod in pods if pod.key in steady_pod_keys)
    burst_requests = Resources.total(pod.requests for pod in pods if pod.key not in steady_pod_keys)
    is_mostly_steady = (
        burst_requests.cpu_milli <= steady_requests.cpu_milli
        and burst_requests.memory_bytes <= steady_requests.memory_bytes
    )
    return has_steady_pod and is_mostly_steady


def _steady_pod_keys(cluster: ClusterState, autoscaled: AutoscaledWorkloads) -> set[str]:
    """Return the keys of the long-running pods that replace evicted ones, unless an autoscaler may remove them.

    A node that was launched for such pods, as by `joinery replace` or for drift, is new but belongs to no burst.
    """
    if autoscaled is None:
        return set()  # any workload may be autoscaled
    evicted_stems = _name_stems_of_evicted_pods(cluster.snapshot)
    keys: set[str] = set()
    for pod in cluster.bound_pods:
        if pod.restart_policy != "Always" or name_stem(pod.key) not in evicted_stems:
            continue
        workload = topmost_owner(pod, cluster.snapshot.workloads)
        if workload is not None and (workload.kind, workload.meta.namespace, workload.meta.name) not in autoscaled:
            keys.add(pod.key)
    return keys


def _name_stems_of_evicted_pods(snapshot: Snapshot) -> set[str]:
    """Return the name stems, such as "shop/web-5d8", of the evicted pods for which nodes were launched.

    A NodeClaim lists the pods that it was launched for. If none of them exists any more, they count as evicted: a
    Pending pod keeps its identity when it starts, whereas an evicted pod is replaced by a new one with the same stem.
    """
    created_at = {pod.key: pod.meta.created_at or snapshot.now for pod in snapshot.pods}
    stems: set[str] = set()
    for claim in snapshot.claims:
        launched_at = claim.meta.created_at or snapshot.now
        keys = pods_launched_for(claim)
        # A StatefulSet's replacement pod has the old name, so only its age tells it from the evicted pod.
        has_original_pod = any(key in created_at and created_at[key] <= launched_at for key in keys)
        if not has_original_pod:
            stems.update(name_stem(key) for key in keys)
    return stems
