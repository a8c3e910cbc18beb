"""Identifies pods whose work would be lost for good if they were evicted."""

import re
from datetime import timedelta
from typing import Final

from agent.core.scheduling.do_not_disrupt import may_be_lost
from agent.core.scheduling.taints import tolerates
from agent.model import names
from agent.model.kubernetes import Job, Node, Pod, Taint
from agent.model.plan import Snapshot
from agent.model.times import parse_time

STARTS_WITHIN: Final = timedelta(hours=1)
"""A pod whose containers have not started this long after its kubelet took it has no work to lose."""
WORTH_KEEPING: Final = timedelta(minutes=10)
"""Work of this length is worth more than the saving for which it would be thrown away."""
_IMPLICIT: Final = re.compile(r"podgroup-[0-9a-f-]{36}")
"""Matches the groups that Volcano creates for every pod owner, named after its UID. Their pods start one by one."""


def must_finish(snapshot: Snapshot, pod: Pod) -> bool:
    """Return whether evicting the pod would lose its work for good.

    That is assumed for an active pod whose ``restartPolicy`` is not Always, such as a CI runner or a step of Spark,
    Argo or Tekton. It is False for pods that never started, static pods, node pods, pods of a Job with retries left,
    pods annotated ``safe-to-evict: "true"``, and pods of an expendable priority.
    """
    return pod.restart_policy != "Always" and _runs_once(snapshot, pod) and not _is_stuck(snapshot, pod)


def has_run_long(snapshot: Snapshot, pod: Pod) -> bool:
    """Return whether the pod has run for ``WORTH_KEEPING``, and belongs to a Job that counts evictions."""
    job = snapshot.jobs.get(pod.owner_uid)
    if job is None or job.retries is None or pod.phase != "Running" or may_be_lost(pod.meta):
        return False
    return pod.started_at is not None and snapshot.now - pod.started_at >= WORTH_KEEPING


def never_started(snapshot: Snapshot, pod: Pod) -> bool:
    """Return whether a run-once pod has been stuck before its start for ``STARTS_WITHIN``."""
    return pod.restart_policy != "Always" and _is_stuck(snapshot, pod) and _runs_once(snapshot, pod)


def came_too_late(pod: Pod, node: Node) -> bool:
    """Return whether the pod came after its node was closed to let the work on it finish.

    Only pods that tolerate every taint can. If they were waited for, the node might never go.
    """
    if Taint(names.FINISHING_TAINT, "NoSchedule", names.FOR_JOBS) in node.taints:
        return False  # this node is closed only to servers
    since = parse_time(node.meta.annotations.get(names.FINISHING_SINCE, ""))
    is_later = since is not None and pod.meta.created_at is not None and pod.meta.created_at > since
    return is_later and tolerates(pod.tolerations, (Taint(names.FINISHING_TAINT, "NoSchedule"),))


def stated_min_count(snapshot: Snapshot, pod: Pod) -> int | None:
    """Return how many pods of the pod's group must start together, or None if its PodGroup is not known."""
    stated = snapshot.min_counts.get(f"{pod.meta.namespace}/{pod.gang}")
    return 1 if stated is None and _IMPLICIT.fullmatch(pod.gang) else stated


def _is_stuck(snapshot: Snapshot, pod: Pod) -> bool:
    """Return whether the pod has been waiting to start for long. An init container that runs may be doing work."""
    if pod.phase != "Pending" or pod.started_at is None or (pod.is_initializing and not pod.waiting):
        return False
    return snapshot.now - pod.started_at >= STARTS_WITHIN


def _runs_once(snapshot: Snapshot, pod: Pod) -> bool:
    """Return whether the pod is active and wanted, and nothing would run it again after an eviction."""
    if pod.is_finished or pod.meta.deleted_at is not None or pod.is_mirror or pod.belongs_to_node:
        return False
    if may_be_lost(pod.meta) or pod.priority < snapshot.settings.expendable_pods_priority_cutoff:
        return False
    job = snapshot.jobs.get(pod.owner_uid)
    return job is None or not _would_retry(snapshot, job, pod)


def _would_retry(snapshot: Snapshot, job: Job, pod: Pod) -> bool:
    """Return whether the Job would create the pod again even if all its pods were evicted at once."""
    if job.retries is None:
        return True
    if pod.gang and stated_min_count(snapshot, pod) != 1:
        return False  # the whole gang would begin again, if all of it finds room
    failures = pod.meta.annotations.get(names.INDEX_FAILURES, "0")
    if job.retries_per_index is not None and not (failures.isdecimal() and int(failures) < job.retries_per_index):
        return False
    return job.retries >= max(job.active, 1)
