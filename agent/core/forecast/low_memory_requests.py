"""Finds the workloads that use more memory than they request, and recommends a request for each.

Joinery plans with the memory that pods really use, but kube-scheduler knows only their requests and can still overfill
a node. So users are told which requests to raise. The recommendation is the amount that Joinery itself plans with: the
workload's peak of the last week, plus a margin.

A workload that runs now and then, such as a CronJob, may have a recorded peak but no running pod. Its request is then
read from its pod template (see ``IdleWorkload``), or else from its last finished pod.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent.core.forecast.scaled_to_zero_workloads import IdleWorkload
from agent.core.memory_usage.safety_margin import MIB
from agent.core.memory_usage.usage_caps import compute_caps_mib
from agent.core.memory_usage.workload_peaks import pods_by_workload, updated_peaks
from agent.core.state.kubelet_evictions import recent_evictions
from agent.core.state.pod_owners import TopOwner, top_owner, workload_key
from agent.model.inputs.memory_usage import MemoryPeak
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod

NON_RECURRING_KINDS: Final = frozenset({"pod", "Job", "ReplicaSet", "Deployment", "StatefulSet", "DaemonSet", "Node"})
"""The kinds of owners that start no further run once their pods are gone. "pod" stands for a pod without an owner."""
_KINDS_WITH_KNOWN_TEMPLATE: Final = frozenset({"CronJob", "ScaledJob"})
"""The recurring kinds whose template is always among the idle workloads, even during a run, unless it is deleted."""
_WORKLOAD_KEY: Final = re.compile(r"(\S+) ([^\s/]+)/(\S+)")
"""Matches "Kind namespace/name". It must parse what ``workload_key`` returns; other keys are silently skipped."""


class LowRequest(NamedTuple):
    """A workload whose pods use more memory than they request. The amounts are those of one pod."""

    workload: TopOwner
    used_mib: int
    """The peak of the last week."""
    requested_bytes: int
    advised_mib: int
    """The recommended request."""
    is_request_known: bool = True
    """False if no pod and no template shows the request. ``requested_bytes`` is then 0.

    All that is known then is that an earlier run used more than it requested.
    """


def find_low_requests(snapshot: Snapshot, idle_workloads: Sequence[IdleWorkload] | None = None) -> list[LowRequest]:
    """Return the workloads whose peak of the last week exceeds their present request, the largest gap first.

    ``idle_workloads`` is None if they are not known.
    """
    # A kubelet's eviction shows how much memory the pod used, so the peaks need the latest evictions.
    snapshot = replace(
        snapshot, in_process_state=replace(snapshot.in_process_state, kubelet_evictions=recent_evictions(snapshot))
    )
    running_pods = pods_by_workload(snapshot)
    finished_pods = _last_finished_pods(snapshot)
    peaks_by_workload = updated_peaks(snapshot, running_pods, compute_caps_mib(snapshot))

    results: list[LowRequest] = []
    for key, peaks in peaks_by_workload.items():
        highest_peak = peaks[0]  # ``updated_peaks`` returns at least one, and the highest first
        if key in running_pods:
            # Take the highest request: during a rollout that raises it, the advice has already been followed.
            pod = max(running_pods[key], key=lambda pod: pod.requested_bytes)
            result = _check_request(top_owner(snapshot, pod), highest_peak, pod)
        else:
            result = _check_workload_between_runs(key, highest_peak, idle_workloads, finished_pods.get(key))
        if result is not None:
            results.append(result)
    return sorted(results, key=_largest_gap_first)


def _largest_gap_first(low_request: LowRequest) -> tuple[int, str]:
    gap_bytes = low_request.used_mib * MIB - low_request.requested_bytes
    return -gap_bytes, str(low_request.workload)


def _check_workload_between_runs(
    key: str, peak: MemoryPeak, idle_workloads: Sequence[IdleWorkload] | None, last_pod: Pod | None
) -> LowRequest | None:
    """Return the advice for a workload without running pods. None if its request is enough, or it never runs again."""
    match = _WORKLOAD_KEY.fullmatch(key)
    if match is None:
        return None
    kind, namespace, name = match.groups()
    owner = TopOwner("", kind, namespace, name)  # The key does not have the owner's UID.

    template = find_template(owner, idle_workloads or ())
    if template is not None:
        return _check_request(owner, peak, template)
    if recurs_without_template(owner, idle_workloads):
        return _check_request(owner, peak, last_pod)
    return None


def _check_request(workload: TopOwner, peak: MemoryPeak, pod: Pod | None) -> LowRequest | None:
    """Return the advice for a workload whose next pod is like this one, or None if its request is enough.

    ``pod`` is None if nothing shows what the next pod will request.
    """
    advised_mib = max(peak.used_mib, peak.counted_mib)  # ``counted_mib`` is what Joinery plans with, margin included
    if pod is None:
        return LowRequest(workload, peak.used_mib, 0, advised_mib, is_request_known=False)
    if pod.limit_bytes:
        # Kubernetes rejects a request that is above the limit.
        advised_mib = min(advised_mib, pod.limit_bytes // MIB)

    # A request that covers the usage is enough, even without the margin. So is one that the limit keeps from rising.
    needed_bytes = min(peak.used_mib, advised_mib) * MIB
    if needed_bytes <= pod.requested_bytes:
        return None
    return LowRequest(workload, peak.used_mib, pod.requested_bytes, advised_mib)


def _last_finished_pods(snapshot: Snapshot) -> dict[str, Pod]:
    """Return the newest finished pod of each workload, by ``workload_key``."""
    finished_pods = (pod for pod in snapshot.pods if pod.is_finished)
    oldest_first = sorted(finished_pods, key=lambda pod: pod.meta.created_at or snapshot.now)
    return {workload_key(snapshot, pod): pod for pod in oldest_first}


def recurs_without_template(owner: TopOwner, idle_workloads: Sequence[IdleWorkload] | None) -> bool:
    """Return whether the owner may create pods again, but no template shows what those will request.

    ``idle_workloads`` is None if they are not known.
    """
    if owner.kind in NON_RECURRING_KINDS:
        return False
    if idle_workloads is None:
        return True
    if owner.kind in _KINDS_WITH_KNOWN_TEMPLATE:
        return False  # Either its template is known, or it has been deleted.
    return find_template(owner, idle_workloads) is None


def find_template(owner: TopOwner, idle_workloads: Iterable[IdleWorkload]) -> Pod | None:
    """Return the pod that this owner would create next, or None if it is none of these workloads."""
    kind = owner.kind
    name = owner.name
    if kind == "EphemeralRunner":
        # GitHub Actions runners are named after their AutoscalingRunnerSet, as in NAME-x7k2p-runner.
        kind = "AutoscalingRunnerSet"
        name = name.rsplit("-", 2)[0]

    key = f"{owner.namespace}/{name}"
    for workload in idle_workloads:
        if workload.kind == kind and workload.template.key == key:
            return workload.template
    return None
