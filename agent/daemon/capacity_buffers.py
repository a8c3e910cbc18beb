"""Caches the cluster's CapacityBuffers, with the objects that they refer to.

A CapacityBuffer asks for spare node capacity. The daemon's main watch cache is not used for them, because it blocks
decisions until all its kinds are listed, and the CapacityBuffer CRD may not be installed. Instead, a periodic job reads
the buffers, and a separate watch (``create_buffer_watch``) triggers that job as soon as a buffer changes.
"""

import threading
from collections.abc import Callable, Iterator

import msgspec
import structlog

from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.capacity_buffers import read_capacity_buffers
from agent.kube.errors import Denied, KubeError, Retryable
from agent.kube.watch_cache import WatchCache, WatchedResource
from agent.model.capacity_buffers import BufferStatus, CapacityBuffer
from agent.report.status_document import Problem
from agent.report.status_problems import API_UNREADABLE
from agent.thread_progress import ThreadProgress
from agent.wire.common_fields import WireMeta

log = structlog.get_logger(__name__)


class CapacityBufferCache:
    """Every CapacityBuffer as last read. Thread-safe."""

    def __init__(self, api: KubeApi) -> None:
        self._api = api
        self._lock = threading.Lock()
        self._by_uid: dict[str, CapacityBuffer] = {}
        self._error: KubeError | None = None
        """The error of the last read, if it failed."""
        self.is_known = False
        """Whether the set of buffers is known yet. Decisions wait for that, or the spare nodes would look unneeded."""

    def refresh(self) -> bool:
        """Read the buffers again and return whether any changed. If the read fails, the old ones are kept."""
        try:
            buffers_by_uid = {buffer.meta.uid: buffer for buffer in read_capacity_buffers(self._api)}
        except KubeError as error:
            if str(error) != str(self._error):
                log.warning("buffers.unread", error=str(error))
            self._error = error
            if isinstance(error, Denied):
                # Without permission to read buffers, the daemon has never launched a node for one.
                self.is_known = True
            return False

        self._error = None
        with self._lock:
            has_changed = buffers_by_uid != self._by_uid
            self._by_uid = buffers_by_uid
        self.is_known = True
        return has_changed

    def problems(self) -> Iterator[Problem]:
        """Yield a problem if the last read failed for any reason other than a missing permission."""
        error = self._error
        if error is None or isinstance(error, Denied):
            return
        # The buffers are polled, so this read notices a hanging API server before the watches do.
        got_no_response = isinstance(error, Retryable) and not error.status
        title = API_UNREADABLE if got_no_response else "the CapacityBuffers cannot be read"
        message = f"{title}: {error}; to test the daemon's access: `joinery check`"
        yield Problem("Daemon", "buffers", "Unreadable", message, title=title, topic=API_UNREADABLE)

    def models(self) -> tuple[CapacityBuffer, ...]:
        """Return all buffers as last read."""
        with self._lock:
            return tuple(self._by_uid.values())

    def wrote(self, uid: str, status: BufferStatus) -> None:
        """Remember the status that this process just wrote to a buffer, so that the write is not repeated."""
        with self._lock:
            buffer = self._by_uid.get(uid)
            if buffer is not None:
                self._by_uid[uid] = msgspec.structs.replace(buffer, status=status)


class _Buffer(msgspec.Struct):
    """The only part of a CapacityBuffer that the watch decodes."""

    metadata: WireMeta


def create_buffer_watch(
    api: KubeApi, on_change: Callable[[], None], progress: ThreadProgress | None = None
) -> WatchCache:
    """Return a watch, not started yet, that calls ``on_change`` when a buffer is created, edited or deleted."""
    kind = WatchedResource("capacitybuffers", api_paths.capacity_buffers(), _spec_version)
    # The watch's errors are ignored, because ``CapacityBufferCache.refresh`` reports why the buffers cannot be read.
    return WatchCache(api, (kind,), wake=on_change, on_read_failure=lambda _error: None, progress=progress)


def _spec_version(raw: bytes | msgspec.Raw) -> tuple[str | None, int | None]:
    """Return the buffer's UID and generation. A status write changes neither, so it does not count as a change."""
    metadata = msgspec.json.decode(raw, type=_Buffer).metadata
    return metadata.uid, metadata.generation
