"""Tells pods that fail from pods that are only slow."""

from datetime import datetime, timedelta
from typing import Final

from agent.model.kubernetes import Pod

AFTER_AN_ERROR: Final = timedelta(minutes=2)
"""How long a pod may wait with an error. A registry that throttles, or a Secret that comes late, takes less."""
STEADY: Final = timedelta(minutes=2)
"""How long a pod must be ready to count as working. Without a probe, a pod is ready between its crashes."""
BETWEEN_CRASHES: Final = timedelta(minutes=7)
"""A container whose last crash is older than this has left its crash loop. The kubelet waits five minutes at most."""


def works(pod: Pod, now: datetime) -> bool:
    """Return whether the pod has been ready for ``STEADY``."""
    return pod.ready and (pod.ready_since is None or now - pod.ready_since >= STEADY)


def has_start_error(pod: Pod) -> bool:
    """Return whether the kubelet gives an error for a container that has not started. A slow pull has none."""
    return ":" in pod.waiting


def is_crash_looping(pod: Pod, now: datetime) -> bool:
    """Return whether a container of the pod crashes again and again. That is also so while it runs between crashes."""
    is_recent = pod.crashed_at is None or now - pod.crashed_at < BETWEEN_CRASHES
    return bool(pod.crash) and is_recent and not works(pod, now)


def failure(pod: Pod, now: datetime, without_an_error: timedelta) -> str:
    """Return the kubelet's words on why the pod does not come to work on its node, or "" if it may only be slow.

    A pod that waits without an error fails once it has waited for ``without_an_error``.
    """
    if not (pod.waiting or pod.crash) or pod.started_at is None or pod.is_finished or pod.meta.deleted_at is not None:
        return ""
    if is_crash_looping(pod, now):
        words, limit = pod.crash, AFTER_AN_ERROR
    elif has_start_error(pod):
        words, limit = pod.waiting, AFTER_AN_ERROR
    else:
        words, limit = pod.waiting, without_an_error
    return words if now - pod.started_at >= limit else ""
