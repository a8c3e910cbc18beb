"""Tells pods that are failing from pods that are only slow to start.

The Ready condition does not show the difference. A pod may be unready for minutes while it pulls a large image, and a
pod without a readiness probe is Ready between its crashes. So this module also looks at the errors that the kubelet
reports, and at how long each state has lasted.
"""

from datetime import datetime, timedelta
from typing import Final

from agent.model.kubernetes import Pod

START_ERROR_TIMEOUT: Final = timedelta(minutes=2)
"""How long after its start a pod may have an error. A throttling registry or a late Secret takes less than this."""
STABLE_AFTER: Final = timedelta(minutes=2)
"""How long a pod must have been Ready to count as working, and not merely as being between two crashes."""
MAX_TIME_BETWEEN_CRASHES: Final = timedelta(minutes=7)
"""A crash loop is over if its last crash is older than this. The kubelet's restart delay is five minutes at most."""


def is_stably_ready(pod: Pod, now: datetime) -> bool:
    """Return whether the pod has been Ready for at least ``STABLE_AFTER``, or since an unknown time."""
    return pod.ready and (pod.ready_since is None or now - pod.ready_since >= STABLE_AFTER)


def has_start_error(pod: Pod) -> bool:
    """Return whether the kubelet reports an error for a container that has not started."""
    # ``Pod.waiting`` is "Reason: message" for an error, and only "Reason" for an ordinary wait, such as a slow pull.
    return ":" in pod.waiting


def is_crash_looping(pod: Pod, now: datetime) -> bool:
    """Return whether a container of the pod keeps crashing. This is also true while it runs between two crashes."""
    if not pod.crash:
        return False
    has_crashed_recently = pod.crashed_at is None or now - pod.crashed_at < MAX_TIME_BETWEEN_CRASHES
    return has_crashed_recently and not is_stably_ready(pod, now)


def describe_pod_failure(pod: Pod, now: datetime, slow_start_timeout: timedelta) -> str:
    """Return the kubelet's message on why the pod is failing, or "" if it is fine or may only be slow.

    A pod with an error counts as failing ``START_ERROR_TIMEOUT`` after its start. One that waits without an error
    counts as failing after ``slow_start_timeout``.
    """
    if not (pod.waiting or pod.crash):
        return ""
    if pod.started_at is None or pod.is_finished or pod.meta.deleted_at is not None:
        return ""

    if is_crash_looping(pod, now):
        message = pod.crash
        timeout = START_ERROR_TIMEOUT
    else:
        message = pod.waiting
        timeout = START_ERROR_TIMEOUT if has_start_error(pod) else slow_start_timeout
    return message if now - pod.started_at >= timeout else ""
