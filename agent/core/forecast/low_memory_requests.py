"""Finds the workloads that use more memory than they request, and the request that would cover them."""

import re
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent.core.forecast.scaled_to_zero_workloads import IdleWorkload
from agent.core.memory_usage.workload_peaks import MIB, most_counted_mib, pods_by_workload, updated_peaks
from agent.core.state.kubelet_evictions import recent_evictions
from agent.core.state.pod_owners import TopOwner, top_owner, workload_key
from agent.model.kubernetes import Pod
from agent.model.plan import Peak, Snapshot

NOT_RECURRING: Final = frozenset({"pod", "Job", "ReplicaSet", "Deployment", "StatefulSet", "DaemonSet", "Node"})
"""The kinds of owners that get no further run once their pods have gone."""
_WITH_TEMPLATE: Final = frozenset({"CronJob", "ScaledJob"})
"""The recurring kinds that are among the idle workloads for as long as they exist."""
_KEY: Final = re.compile(r"(\S+) ([^\s/]+)/(\S+)")


class LowRequest(NamedTuple):
    """A workload whose pods use more memory than they request. The amounts are those of one pod."""

    workload: TopOwner
    used_mib: int
    requested_bytes: int
    advised_mib: int
    is_request_known: bool = True
    """False between runs, if no pod and no template shows the request. It was below the use in an earlier run."""


def low_requests(snapshot: Snapshot, idle: Sequence[IdleWorkload] | None = None) -> list[LowRequest]:
    """Return the workloads whose peak of the last week exceeds their present request, the largest gap first.

    The advice is what the daemon counts a pod for. It stays within a limit, since Kubernetes refuses a larger request.
    Between runs, the request is that of the workload's template among ``idle``, or else that of its last pod.
    """
    snapshot = replace(snapshot, memory=replace(snapshot.memory, kubelet_evictions=recent_evictions(snapshot)))
    workloads, ended = pods_by_workload(snapshot), last_runs(snapshot)
    found = list[LowRequest | None]()
    for key, (peak, *_) in updated_peaks(snapshot, workloads, most_counted_mib(snapshot)).items():
        if key in workloads:
            # During a rollout that raises the request, the advice has been followed.
            pod = max(workloads[key], key=lambda pod: pod.requested_bytes)
            found.append(_low_request(top_owner(snapshot, pod), peak, pod))
        elif parts := _KEY.fullmatch(key):
            owner = TopOwner("", *parts.groups())
            if (template := template_of(owner, idle or ())) is not None:
                found.append(_low_request(owner, peak, template))
            elif recurs(owner, idle):
                found.append(_low_request(owner, peak, ended.get(key)))
    return sorted(filter(None, found), key=lambda one: (one.requested_bytes - one.used_mib * MIB, str(one.workload)))


def _low_request(workload: TopOwner, peak: Peak, pod: Pod | None) -> LowRequest | None:
    """Return the advice for a workload whose next pod is like this one, or None if its request is enough."""
    advised_mib = max(peak.used_mib, peak.counted_mib)
    if pod is None:
        return LowRequest(workload, peak.used_mib, 0, advised_mib, is_request_known=False)
    if pod.limit_bytes:
        advised_mib = min(advised_mib, pod.limit_bytes // MIB)
    if min(peak.used_mib, advised_mib) * MIB <= pod.requested_bytes:
        return None
    return LowRequest(workload, peak.used_mib, pod.requested_bytes, advised_mib)


def last_runs(snapshot: Snapshot) -> dict[str, Pod]:
    """Return the newest finished pod of each workload, by ``workload_key``."""
    ended = (pod for pod in snapshot.pods if pod.is_finished)
    by_age = sorted(ended, key=lambda pod: pod.meta.created_at or snapshot.now)
    return {workload_key(snapshot, pod): pod for pod in by_age}


def recurs(owner: TopOwner, idle: Sequence[IdleWorkload] | None) -> bool:
    """Return whether an owner that has no template among ``idle`` may create pods again. None: they are not known."""
    return owner.kind not in NOT_RECURRING and (idle is None or owner.kind not in _WITH_TEMPLATE)


def template_of(owner: TopOwner, idle: Iterable[IdleWorkload]) -> Pod | None:
    """Return the pod that this owner would create next, or None if it is none of these workloads.

    GitHub's runners are named after their AutoscalingRunnerSet, as in ``NAME-x7k2p-runner``.
    """
    if owner.kind == "EphemeralRunner":
        owner = owner._replace(kind="AutoscalingRunnerSet", name=owner.name.rsplit("-", 2)[0])
    key = f"{owner.namespace}/{owner.name}"
    return next((one.template for one in idle if (one.kind, one.template.key) == (owner.kind, key)), None)
