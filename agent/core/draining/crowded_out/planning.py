"""Tells the scheduler and consolidation about crowded-out pods, which keep running out of their node's memory.

A "failure" is an eviction by the kubelet or a kill by the kernel, for lack of memory (a ``KubeletEviction``). A pod is
crowded out if its workload has failed at least twice, and its node's pods together need more memory than the node has
(``detection``). It is planned like a pod that has to move.
"""

from collections.abc import Sequence
from datetime import timedelta
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent.core.draining.crowded_out.detection import failures_by_workload, find_crowded_out_pods
from agent.core.memory_usage.safety_margin import MIB
from agent.core.memory_usage.usage_caps import SMALL_POD_FRACTION
from agent.core.scheduling.pod_classification import is_pending
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import Backoffs, by_stored_key
from agent.core.state.cluster import ClusterState
from agent.core.state.failing_pods import MAX_TIME_BETWEEN_CRASHES
from agent.core.state.kubelet_evictions import was_oom_killed
from agent.model import names
from agent.model.inputs.memory_usage import KubeletEviction
from agent.model.inputs.stored_state import Backoff
from agent.model.kubernetes import Pod
from agent.model.reasons import Reason
from agent.model.scheduling_constraints import Requirement

NEXT_SIZE_FACTOR: Final = 3
"""An instance family's next size has less than this many times the memory."""
EVICTION_DUE_FOR: Final = MAX_TIME_BETWEEN_CRASHES
"""For how long after a kill Joinery may evict the pod. A pod that is not killed again by then counts as recovered."""
_SHUTDOWN_ALLOWANCE: Final = timedelta(minutes=7)
"""How long an evicted pod is assumed to need, at most, to stop."""


class _CrowdedOut(NamedTuple):
    workload: str
    pod: Pod
    failures: list[KubeletEviction]
    """The workload's failures, oldest first. There is at least one."""


def crowded_out_pods_to_plan(cluster: ClusterState) -> list[Pod]:
    """Return the crowded-out pods in the form in which the scheduler should plan them."""
    return cluster.once(_pods_to_plan)


def crowded_nodes(cluster: ClusterState) -> frozenset[str]:
    """Return the nodes of the crowded-out pods, on which plans put no other pod.

    The memory may not become free soon: a pod can stay crowded out for as long as failures are remembered, about a day.
    """
    return frozenset(crowded.pod.node_name or "" for crowded in _crowded_out(cluster))


def consolidation_backoffs(cluster: ClusterState) -> Backoffs:
    """Return the back-offs that keep consolidation from moving a replacement pod before its usage is measured."""
    move_again_after = timedelta(seconds=cluster.snapshot.settings.move_again_after_seconds)
    backoffs: dict[str, Backoff] = {}
    for workload, pod, failures in _crowded_out(cluster):
        failed_at = failures[-1].at
        # At the latest: the pod is evicted, then it stops, and then its replacement runs for ``move_again_after``.
        until = failed_at + EVICTION_DUE_FOR + _SHUTDOWN_ALLOWANCE + move_again_after
        if until > cluster.snapshot.now:
            reason = Reason(BackoffKind.OUT_OF_MEMORY.code, f"a pod of {workload} recently ran out of memory")
            backoffs[pod.owner_uid] = Backoff(tries=1, failed_at=failed_at, until=until, reason=reason, pod=pod.key)
    return by_stored_key(BackoffKind.OUT_OF_MEMORY, backoffs)


def _crowded_out(cluster: ClusterState) -> list[_CrowdedOut]:
    return [
        _CrowdedOut(workload, record.pod, cluster.once(failures_by_workload)[workload])
        for workload, record in cluster.once(find_crowded_out_pods).items()
    ]


def _pods_to_plan(cluster: ClusterState) -> list[Pod]:
    crowded_out = _crowded_out(cluster)
    if not crowded_out:
        return []
    unbound_keys = {pod.key for pod in cluster.unbound_pods}
    owners_with_pending_pod = {pod.owner_uid for pod in cluster.unbound_pods if is_pending(pod)}

    pods = []
    for _workload, pod, failures in crowded_out:
        # A pending replacement is planned anyway, and must not get capacity twice.
        if pod.owner_uid not in owners_with_pending_pod and pod.key not in unbound_keys:
            pods.append(_with_preference_for_larger_node(pod, failures))
    return pods


def _with_preference_for_larger_node(pod: Pod, failures: Sequence[KubeletEviction]) -> Pod:
    """Return the pod with a preference for a larger node than those on which its workload has failed again.

    kube-scheduler sees the pod's unrequested memory as free, and fills it at the next scale-out if other nodes are
    full. So another node of the same size would be overfilled too. On a larger node, more pods leave more of their
    requests unused.
    """
    first_failure, *later_failures = failures
    too_small_mib: list[int] = []
    for failure in later_failures:
        node_mib = failure.node_memory_mib
        if node_mib is not None and _rules_out_size(failure, node_mib, first_failure):
            too_small_mib.append(node_mib)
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


def _rules_out_size(failure: KubeletEviction, node_mib: int, first_failure: KubeletEviction) -> bool:
    """Return whether the failure, on a node with ``node_mib`` of memory, shows that this size is too small."""
    if failure.node_joined_at is not None and failure.node_joined_at > first_failure.at:
        return True  # a new node of this size has been tried since the first failure, and did not help
    if was_oom_killed(failure):
        return False  # the recorded usage of a killed container is only an upper bound
    # For a small pod, the next size would cost far more than it needs.
    unrequested_mib = (failure.used_bytes - failure.requested_bytes) / MIB
    return unrequested_mib >= SMALL_POD_FRACTION * node_mib
