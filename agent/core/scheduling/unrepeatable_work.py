"""Identifies the pods whose work would be lost for good if they were evicted.

An evicted Deployment pod is simply recreated. But a CI runner, or a step of Spark, Argo or Tekton, runs once: after an
eviction, nothing runs it again. Joinery lets such a pod finish before it removes the node. It recognizes the pod by a
restartPolicy other than Always, unless a Job would retry it.

So that the wait can end, it excludes pods that are stuck before their start, and pods that arrive while it lasts.
"""

import re
from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Final

from agent.core.scheduling.do_not_disrupt import is_annotated_safe_to_evict
from agent.core.scheduling.taints import tolerates
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Job, Node, Pod, Taint
from agent.model.times import parse_time

POD_START_TIMEOUT: Final = timedelta(hours=1)
"""A pod whose containers have not started this long after its kubelet accepted it is stuck, and has no work to lose."""
_MAY_NEVER_FINISH_AFTER: Final = timedelta(days=2)
_LONG_RUN: Final = timedelta(minutes=10)
"""Work of this length is worth more than what a consolidation would save by restarting it."""
_IMPLICIT_POD_GROUP: Final = re.compile(r"podgroup-[0-9a-f-]{36}")
"""Matches the PodGroups that Volcano creates for every pod owner, named after its UID. Their pods start one by one."""


def must_finish(snapshot: Snapshot, pod: Pod) -> bool:
    """Return whether evicting the pod would lose its work for good."""
    return pod.restart_policy != "Always" and _eviction_would_lose_work(snapshot, pod) and not _is_stuck(snapshot, pod)


def may_never_finish(work: Sequence[Pod], now: datetime) -> bool:
    """Return whether one of the pods has run for so long that it is not expected to finish."""
    return any(now - (pod.started_at or now) >= _MAY_NEVER_FINISH_AFTER for pod in work)


def never_started(snapshot: Snapshot, pod: Pod) -> bool:
    """Return whether ``must_finish`` would be true for the pod, if it were not stuck before its start."""
    return pod.restart_policy != "Always" and _is_stuck(snapshot, pod) and _eviction_would_lose_work(snapshot, pod)


def is_long_running_job_pod(snapshot: Snapshot, pod: Pod) -> bool:
    """Return whether the pod belongs to a Job, and has run for so long that restarting it would be wasteful.

    It is False if the user has accepted evictions, by the Job's failure policy or by ``safe-to-evict: "true"``.
    """
    job = snapshot.jobs.get(pod.owner_uid)
    if job is None or job.retries is None:  # None retries: the failure policy ignores evictions
        return False
    if pod.phase != "Running" or is_annotated_safe_to_evict(pod.meta):
        return False
    return pod.started_at is not None and snapshot.now - pod.started_at >= _LONG_RUN


def arrived_after_finishing_taint(pod: Pod, node: Node) -> bool:
    """Return whether the pod was created after its node got the taint ``joinery.sh/finishing``, and tolerates it.

    That taint keeps new pods away while the node's work finishes. Pods that tolerate every taint still arrive. If
    Joinery waited for them too, the node might never be removed.
    """
    # With the value FINISHING_JOBS_ONLY, the node is meant to take further Jobs, so Joinery waits for those too.
    if Taint(names.FINISHING_TAINT, "NoSchedule", names.FINISHING_JOBS_ONLY) in node.taints:
        return False
    tainted_at = parse_time(node.meta.annotations.get(names.FINISHING_SINCE, ""))
    created_at = pod.meta.created_at
    if tainted_at is None or created_at is None or created_at <= tainted_at:
        return False
    return tolerates(pod.tolerations, (Taint(names.FINISHING_TAINT, "NoSchedule"),))


def pod_group_min_count(snapshot: Snapshot, pod: Pod) -> int | None:
    """Return how many pods of the pod's PodGroup (its gang) must start together, or None if that is unknown."""
    min_count = snapshot.min_counts.get(f"{pod.meta.namespace}/{pod.gang}")
    if min_count is None and _IMPLICIT_POD_GROUP.fullmatch(pod.gang):
        return 1
    return min_count


def _is_stuck(snapshot: Snapshot, pod: Pod) -> bool:
    """Return whether the kubelet accepted the pod at least ``POD_START_TIMEOUT`` ago, and has still not started it."""
    if pod.phase != "Pending" or pod.started_at is None:
        return False
    # The phase is also Pending while an init container runs, and that container may be doing the work.
    is_init_container_running = pod.is_initializing and not pod.waiting
    if is_init_container_running:
        return False
    return snapshot.now - pod.started_at >= POD_START_TIMEOUT


def _eviction_would_lose_work(snapshot: Snapshot, pod: Pod) -> bool:
    """Return whether a run-once pod has work that matters, and that nothing would repeat after an eviction."""
    if pod.is_finished or pod.meta.deleted_at is not None:
        return False
    # Static pods, and pods that an operator runs for their node, are not needed without that node.
    if pod.is_mirror or pod.belongs_to_node:
        return False
    # The user has accepted the loss, by ``safe-to-evict: "true"`` or by a very low priority.
    if is_annotated_safe_to_evict(pod.meta) or pod.priority < snapshot.settings.expendable_pods_priority_cutoff:
        return False
    job = snapshot.jobs.get(pod.owner_uid)
    return job is None or not _would_retry(snapshot, job, pod)


def _would_retry(snapshot: Snapshot, job: Job, pod: Pod) -> bool:
    """Return whether the Job would recreate the pod, even if all the Job's pods were evicted at once."""
    if job.retries is None:  # the failure policy ignores evictions
        return True
    # The whole gang would have to start again, and only if all its pods find nodes.
    if pod.gang and pod_group_min_count(snapshot, pod) != 1:
        return False
    if job.retries_per_index is not None:
        index_failures = pod.meta.annotations.get(names.INDEX_FAILURES, "0")
        index_has_retries = index_failures.isdecimal() and int(index_failures) < job.retries_per_index
        if not index_has_retries:
            return False
    # Each evicted pod uses up one retry: a Job with 3 active pods needs 3 retries left.
    return job.retries >= max(job.active, 1)
