"""Tells the scheduler and consolidation about crowded-out pods, which keep running out of their node's memory.

Such a pod is planned like one that has to move. A "failure" is an eviction by the kubelet or a kill by the kernel, for
lack of memory. Its record is a ``KubeletEviction``.
"""

from collections.abc import Sequence
from datetime import timedelta
from typing import Final

from msgspec.structs import replace

from agent.core.draining.crowded_out.detection import failures_by_workload, find_crowded_out_pods
from agent.core.memory_usage.safety_margin import MIB
from agent.core.memory_usage.usage_caps import SMALL_POD_FRACTION
from agent.core.scheduling.pod_classification import is_pending
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import Backoffs, by_stored_key
from agent.core.state.cluster import ClusterState
from agent.core.state.failing_pods import MAX_TIME_BETWEEN_CRASHES
from agent.core.state.kubelet_evictions import OOM_KILLED
from agent.model import names
from agent.model.inputs.memory_usage import KubeletEviction
from agent.model.inputs.stored_state import Backoff
from agent.model.kubernetes import Pod
from agent.model.reasons import Reason
from agent.model.scheduling_constraints import Requirement

NEXT_SIZE_FACTOR: Final = 3
"""An instance family's next size has less than this many times the memory."""
EVICTION_DUE_FOR: Final = MAX_TIME_BETWEEN_CRASHES
"""For how long after a kill Joinery may evict the pod. After that, the pod counts as recovered."""
_SHUTDOWN_ALLOWANCE: Final = MAX_TIME_BETWEEN_CRASHES
"""How long an evicted pod is given to stop."""


def crowded_out_pods_to_plan(cluster: ClusterState) -> list[Pod]:
    """Return the crowded-out pods in the form in which the scheduler should plan them."""
    return cluster.once(_pods_to_plan)


def crowded_nodes(cluster: ClusterState) -> frozenset[str]:
    """Return the nodes of the crowded-out pods. Plans put no pod there, since these pods may remain for a day."""
    return frozenset(pod.node_name or "" for _, pod in cluster.once(find_crowded_out_pods).values())


def consolidation_backoffs(cluster: ClusterState) -> Backoffs:
    """Return the back-offs that keep consolidation from moving a replacement pod before its usage is measured."""
    move_again_after = timedelta(seconds=cluster.snapshot.settings.move_again_after_seconds)
    backoffs: dict[str, Backoff] = {}
    for workload, (_, pod) in cluster.once(find_crowded_out_pods).items():
        failed_at = cluster.once(failures_by_workload)[workload][-1].at
        until = failed_at + EVICTION_DUE_FOR + _SHUTDOWN_ALLOWANCE + move_again_after
        if until > cluster.snapshot.now:
            reason = Reason(BackoffKind.OUT_OF_MEMORY.code, f"{workload} has just run out of memory")
            backoffs[pod.owner_uid] = Backoff(tries=1, failed_at=failed_at, until=until, reason=reason, pod=pod.key)
    return by_stored_key(BackoffKind.OUT_OF_MEMORY, backoffs)


def _pods_to_plan(cluster: ClusterState) -> list[Pod]:
    crowded_out = cluster.once(find_crowded_out_pods)
    if not crowded_out:
        return []
    unbound_keys = {pod.key for pod in cluster.unbound_pods}
    owners_with_pending_pod = {pod.owner_uid for pod in cluster.unbound_pods if is_pending(pod)}

    pods = []
    for workload, (_, pod) in crowded_out.items():
        # A pending replacement is planned anyway, and must not get capacity twice.
        if pod.owner_uid not in owners_with_pending_pod and pod.key not in unbound_keys:
            pods.append(_with_preference_for_larger_node(pod, cluster.once(failures_by_workload)[workload]))
    return pods


def _with_preference_for_larger_node(pod: Pod, failures: Sequence[KubeletEviction]) -> Pod:
    """Return the pod with a preference for a larger node than those on which its workload has failed again.

    kube-scheduler sees the pod's unrequested memory as free, and fills it at the next scale-out if other nodes are
    full. So another node of the same size would be overfilled too. On a larger node, more pods leave more of their
    requests unused.
    """
    first_failure, *later_failures = failures
    sizes_mib = (_size_shown_too_small(failure, first_failure) for failure in later_failures)
    too_small_mib = [size for size in sizes_mib if size is not None]
    if not too_small_mib:
        return pod

    # Prefer only the next size, because another pool's huge instances cost too much to try.
    largest_mib = max(too_small_mib)
    next_size = (
        Requirement(names.INSTANCE_MEMORY, "Gt", (str(largest_mib),)),
        Requirement(names.INSTANCE_MEMORY, "Lt", (str(NEXT_SIZE_FACTOR * largest_mib),)),
    )
    any_size = ()  # no requirements
    # The terms are alternatives, which Joinery's scheduler tries in order.
    return replace(pod, extra_node_terms=(next_size, any_size))


def _size_shown_too_small(failure: KubeletEviction, first_failure: KubeletEviction) -> int | None:
    """Return the MiB of the failure's node, or None if that is not known or the failure does not rule out this size."""
    node_mib = failure.node_memory_mib
    if node_mib is None:
        return None
    if failure.node_joined_at is not None and failure.node_joined_at > first_failure.at:
        return node_mib  # a new node of this size has been tried since the first failure, and did not help
    if failure.message == OOM_KILLED:
        return None  # the recorded usage of a killed container is only an upper bound
    # For a small pod, the next size would cost far more than it needs.
    unrequested_mib = (failure.used_bytes - failure.requested_bytes) / MIB
    return node_mib if unrequested_mib >= SMALL_POD_FRACTION * node_mib else None
