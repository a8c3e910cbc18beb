"""Receives EC2's interruption notices, from an SQS queue and by polling EC2, and passes them to ``applying``.

Only the leader reads the queue, because a message that a standby received would be hidden from the leader for a while.
A message is deleted once it has been applied, or if it is irrelevant. Until then SQS delivers it again. The ``Fenced``
exception means that this process may no longer write.
"""

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import suppress
from datetime import datetime, timedelta
from itertools import chain
from typing import Final, NamedTuple

import structlog

from agent.aws.errors import AwsError
from agent.aws.interruptions import (
    MAX_BATCH_SIZE,
    InterruptionNotice,
    InterruptionQueue,
    QueueMessage,
    UnreadableMessage,
    fetch_expiring_capacity_blocks,
    fetch_failed_status_checks,
    fetch_scheduled_events,
    fetch_spot_interruptions,
    parse_message,
)
from agent.aws.session import AwsSession
from agent.daemon.act.disrupting import delete_notices
from agent.daemon.act.effect_registry import EffectContext, Fenced
from agent.daemon.health import problems_from_errors
from agent.daemon.interruptions.applying import NoticeApplier, instance_id_of
from agent.daemon.watches import CLAIMS, STATE_CONFIGMAP
from agent.model import names
from agent.model.ec2 import CAPACITY_BLOCK
from agent.model.names import InstanceId
from agent.model.reasons import Reason
from agent.report.status_document import Problem
from agent.settings import Settings
from agent.thread_progress import ThreadProgress

log = structlog.get_logger(__name__)

_STANDBY_PAUSE_SECONDS: Final = 0.5
"""How long a standby waits before it checks again whether it is the leader."""
_ERROR_PAUSE_SECONDS: Final = 15.0
"""How long to wait after the queue could not be read."""
_REPEAT_ERROR_AFTER: Final = timedelta(minutes=15)
"""How long to wait before the same error is logged again."""
_MAX_NOTICE_AGE: Final = timedelta(minutes=10)
"""Older notices from the queue are ignored. If one still applies, polling EC2 finds it."""
_WORKER_THREADS: Final = 10
"""How many NodeClaims are updated in parallel."""
_MAX_BATCH_MESSAGES: Final = 200
"""About how many messages are collected before any is handled. SQS returns at most ten at a time, and the work that
follows an interruption would delay the next ten.
"""
_READER_NAME: Final = "the reading of the interruption queue"
"""What the queue's thread is called in health messages."""


class _LoggedError(NamedTuple):
    message: str
    logged_at: datetime


class InterruptionHandler:
    """Handles EC2's interruption notices. It reads them from the SQS queue, if configured, and also polls EC2."""

    def __init__(
        self,
        context: EffectContext,
        session: AwsSession,
        settings: Settings,
        leading: Callable[[], bool],
        progress: ThreadProgress | None = None,
        pool: Executor | None = None,
    ) -> None:
        self._context = context
        self._session = session
        self._settings = settings
        self._is_leader = leading
        self._progress = progress or ThreadProgress()
        self._queue = InterruptionQueue(session, settings.interruption_queue) if settings.interruption_queue else None
        self._pool = pool or ThreadPoolExecutor(_WORKER_THREADS, thread_name_prefix="interruption")
        self._applier = NoticeApplier(context, settings, self._pool)
        self._stopped = threading.Event()
        self._logged_errors: dict[str, _LoggedError] = {}
        """The last logged error, by the name of the queue or the EC2 operation. The queue's entry exists only while it
        cannot be read, which ``problems`` relies on.
        """
        self._unexpected_error = ""
        """The exception that handling the last batch of messages raised, or "" if it raised none."""

    def start(self) -> None:
        """Start the thread that reads the queue, if a queue is configured."""
        if self._queue is not None:
            threading.Thread(target=self._read_queue, args=(self._queue,), name="interruptions", daemon=True).start()

    def stop(self) -> None:
        """Stop reading. SQS delivers unfinished messages again, to the next leader."""
        self._stopped.set()
        self._pool.shutdown(wait=False, cancel_futures=True)

    def problems(self) -> tuple[Problem, ...]:
        """Return a problem if the last attempt to read the queue, or to handle its messages, has failed."""
        queue_error = self._logged_errors.get(self._queue.name) if self._queue is not None else None
        if queue_error is not None:
            message = f"{queue_error.message}; spot instances may be terminated without a drain; see: `joinery check`"
            return (Problem("Daemon", "queue", "Unreadable", message, title="the interruption queue cannot be read"),)
        if self._unexpected_error:
            return tuple(problems_from_errors({_READER_NAME: self._unexpected_error}))
        return ()

    def poll_ec2(self) -> None:
        """Poll EC2 for interruptions and failed status checks, and handle them. This runs as a periodic job.

        The queue announces interruptions too, but not failed checks. Does nothing unless this process is the leader.
        """
        if not self._may_act():
            return
        now = self._context.clock()
        instances = self._context.instance_poller.view().instances or ()
        notices = [
            InterruptionNotice(instance.id, "state", now, "the instance is stopping")
            for instance in instances
            if instance.state == "stopping"
        ]
        for fetch_notices in (
            fetch_scheduled_events,
            fetch_spot_interruptions,
            self._expiring_blocks,
            self._failed_checks,
        ):
            try:
                notices += fetch_notices(self._session, now)
            except AwsError as error:
                self._log_if_new(error.operation, f"EC2 cannot be queried for upcoming interruptions: {error}")
        self._applier.apply(notices)

    def _expiring_blocks(self, session: AwsSession, now: datetime) -> tuple[InterruptionNotice, ...]:
        """Return a notice for each NodeClaim's instance whose capacity block is about to end.

        EC2's own notice about a block does not name the instances.
        """
        block_by_instance: dict[InstanceId, str] = {}
        for claim in self._context.cache.items(CLAIMS):
            labels = claim.meta.labels
            if claim.provider_id is not None and labels.get(names.RESERVATION_TYPE) == CAPACITY_BLOCK:
                block_by_instance[instance_id_of(claim.provider_id)] = labels.get(names.RESERVATION, "")
        return fetch_expiring_capacity_blocks(session, now, block_by_instance)

    def _failed_checks(self, session: AwsSession, now: datetime) -> tuple[InterruptionNotice, ...]:
        """Return a notice for each instance that fails its status checks.

        EC2 does not terminate such instances by itself. Returns nothing if Joinery is paused or node repair is off.
        """
        is_paused = any(configmap.paused for configmap in self._context.cache.items(STATE_CONFIGMAP))
        return fetch_failed_status_checks(session, now) if self._settings.repair and not is_paused else ()

    def handle_batch(self, queue: InterruptionQueue) -> float:
        """Receive a batch of messages, handle them and delete the finished ones. Return the seconds to wait afterwards.

        Does nothing unless this process is the leader. An unreadable queue is logged and reported in an Event.
        """
        if not self._may_act():
            return _STANDBY_PAUSE_SECONDS
        try:
            messages = queue.receive()
            self._logged_errors.pop(queue.name, None)
            messages += _receive_more(queue, messages)
            # Receiving is a long poll, during which this process may have lost the Lease.
            self._context.fence()
            finished = self._handle_messages(messages)
            for start in range(0, len(finished), MAX_BATCH_SIZE):
                delete_notices(self._context, queue, finished[start : start + MAX_BATCH_SIZE])
        except Fenced:
            return _STANDBY_PAUSE_SECONDS
        except AwsError as error:
            message = f"the interruption queue {queue.name} cannot be read: {error}"
            if self._log_if_new(queue.name, message):
                namespace = self._settings.namespace
                self._context.events.publish("Namespace", namespace, Reason("Unhealthy", message), namespace=namespace)
            return _ERROR_PAUSE_SECONDS
        return 0.0

    def _read_queue(self, queue: InterruptionQueue) -> None:
        """Handle messages from the queue until stopped. Unexpected errors are logged and followed by a pause."""
        while not self._stopped.is_set():
            try:
                with self._progress.working(_READER_NAME):
                    pause_seconds = self.handle_batch(queue)
                    self._unexpected_error = ""
            except Exception as error:
                # Do not crash: the messages would be delivered again and crash the next process too.
                log.exception("interruptions.failed")
                pause_seconds = _ERROR_PAUSE_SECONDS
                self._unexpected_error = f"{type(error).__name__}: {error}"
            self._stopped.wait(pause_seconds)

    def _may_act(self) -> bool:
        """Return whether this process may handle notices: it is the leader, is not stopping, and has synced caches.

        Before the caches are synced, every notice would seem to be about somebody else's instance.
        """
        return not self._stopped.is_set() and self._is_leader() and self._context.cache.synced()

    def _log_if_new(self, source: str, message: str) -> bool:
        """Log an error of a queue or an EC2 operation, unless it was logged recently. Return whether it was logged."""
        now = self._context.clock()
        last = self._logged_errors.get(source)
        if last is not None and last.message == message and now - last.logged_at < _REPEAT_ERROR_AFTER:
            return False
        self._logged_errors[source] = _LoggedError(message, now)
        log.warning("interruptions.unreadable", error=message)
        return True

    def _handle_messages(self, messages: Sequence[QueueMessage]) -> list[QueueMessage]:
        """Apply the notices in the messages, and return the messages that can be deleted."""
        notices_by_message = {message: self._parse_message(message) for message in messages}
        failed_ids = self._applier.apply(chain.from_iterable(notices_by_message.values()))

        finished: list[QueueMessage] = []
        for message, notices in notices_by_message.items():
            if not any(notice.instance in failed_ids for notice in notices):
                finished.append(message)
        return finished

    def _parse_message(self, message: QueueMessage) -> tuple[InterruptionNotice, ...]:
        """Return the notices in a message, except outdated ones. A malformed message is logged, and has none."""
        try:
            notices = parse_message(message.body)
        except UnreadableMessage as error:
            log.warning("interruptions.not_understood", error=str(error), message=message.body[:200])
            return ()
        now = self._context.clock()
        return tuple(notice for notice in notices if now - notice.at < _MAX_NOTICE_AGE)


def _receive_more(queue: InterruptionQueue, first_batch: Sequence[QueueMessage]) -> tuple[QueueMessage, ...]:
    """Return further messages that are already waiting in the queue, up to about ``_MAX_BATCH_MESSAGES``.

    If ``first_batch`` is empty, the queue is not read again.
    """
    messages: list[QueueMessage] = []
    batch = first_batch
    # A failing queue must not delay the messages already received. The next receive reports the error.
    with suppress(AwsError):
        while batch and len(messages) + MAX_BATCH_SIZE < _MAX_BATCH_MESSAGES:
            batch = queue.receive(wait_seconds=0)
            messages += batch
    return tuple(messages)
