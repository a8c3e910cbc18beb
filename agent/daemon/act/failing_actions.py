"""Tracks failed actions, and reports those that keep failing as problems, for example in `joinery status`.

A single failure is normal, because the next cycle plans the action again. But an action that fails every time, for
example for lack of a permission, needs the user's attention.

The report's wording is derived from the action's class name and from the error, so a new type of action needs no entry
here. For example, ``RelabelNode`` gives "Joinery has failed to relabel node worker-1 for ...". Renaming an action's
class therefore changes what users see, including the reason of its Events.
"""

import re
import threading
from collections.abc import Callable, Iterable
from datetime import datetime, timedelta
from typing import Final

import msgspec

from agent.aws.errors import AwsError
from agent.core.state.cordon_annotations import CordonReason
from agent.kube.errors import KubeError, Retryable
from agent.model import actions as a
from agent.model import names
from agent.model.actions import Action
from agent.model.reasons import format_duration
from agent.report.problems.titles_and_topics import LAUNCHES_TOPIC
from agent.report.status_document import Problem

REPORT_AFTER: Final = timedelta(minutes=1)
"""An action is reported if it has failed more than once, and its first failure was at least this long ago."""
FORGET_AFTER: Final = timedelta(seconds=30)
"""A failure is forgotten when no plan has had its action for this long.

It is not forgotten at once, because a plan also leaves out actions that are in progress.
"""
FORGET_TEMPLATE_DELETION_AFTER: Final = timedelta(minutes=15)
"""The same for the deletion of a launch template, which is planned only every ten minutes."""

_LAUNCH_ACTIONS: Final = (a.Launch, a.ContinueLaunch, a.RecordLaunch)
_DRAIN_ACTIONS: Final = (
    a.BeginTermination,
    a.EvictPod,
    a.DeletePod,
    a.TerminateMachine,
    a.DeleteNode,
    a.RemoveFinalizer,
)
_NAMING_FIELDS: Final = ("instance", "pod", "node", "name", "template_id", "request", "claim", "node_class", "pool")
"""The fields of actions that can name the action's object, in order of preference."""


class Postponed(Retryable):
    """Raised by an action that must wait for something normal, such as a PodDisruptionBudget. It is not reported."""


class _Failure(msgspec.Struct):
    """A series of consecutive failures of one action."""

    action: Action
    message: str
    """The last error, followed by advice."""
    first_failed_at: datetime
    last_planned_at: datetime
    is_repeated: bool
    """Whether the action has failed more than once."""


class FailingActions:
    """The actions whose last attempt has failed. Thread-safe."""

    def __init__(self, key_of: Callable[[Action], str]) -> None:
        """Actions of the same type and with the same ``key_of`` (the back-off's key) count as one action's attempts."""
        self._key_of = key_of
        self._failures: dict[tuple[type, str], _Failure] = {}
        self._lock = threading.Lock()

    def add(self, action: Action, error: Exception, now: datetime) -> None:
        """Record a failed attempt."""
        with self._lock:
            key = self._key(action)
            previous = self._failures.get(key)
            self._failures[key] = _Failure(
                action=action,
                message=f"{str(error).rstrip('.')}; {_advice(error)}",
                first_failed_at=previous.first_failed_at if previous else now,
                last_planned_at=now,
                is_repeated=previous is not None,
            )

    def clear(self, action: Action) -> None:
        """Forget the action's failures, because its last attempt succeeded or was only postponed."""
        with self._lock:
            self._failures.pop(self._key(action), None)

    def forget_unplanned(self, planned: Iterable[Action], now: datetime) -> None:
        """Forget the failures of actions that are no longer needed. ``planned`` are the latest plan's actions."""
        with self._lock:
            if not self._failures:
                return
            planned_keys = {self._key(action) for action in planned}
            for key, failure in list(self._failures.items()):
                is_template_deletion = isinstance(failure.action, a.DeleteTemplate)
                forget_after = FORGET_TEMPLATE_DELETION_AFTER if is_template_deletion else FORGET_AFTER
                if key in planned_keys:
                    failure.last_planned_at = now
                elif now - failure.last_planned_at >= forget_after:
                    del self._failures[key]

    def problems(self, now: datetime) -> list[Problem]:
        """Return one problem for each type of action that keeps failing. It quotes the longest-failing action."""
        failures_by_type: dict[type, list[_Failure]] = {}
        with self._lock:
            for failure in self._failures.values():
                if failure.is_repeated and now - failure.first_failed_at >= REPORT_AFTER:
                    failures_by_type.setdefault(type(failure.action), []).append(failure)
        # Each list begins with its oldest failure, because ``add`` keeps an existing key's position in the dict.
        return [_as_problem(oldest, len(others), now) for oldest, *others in failures_by_type.values()]

    def _key(self, action: Action) -> tuple[type, str]:
        return type(action), self._key_of(action)


def event_reason(action: Action) -> str:
    """Return the reason of a failed action's Event: Karpenter's if there is one, or else like "FailedRelabelNode"."""
    if isinstance(action, _LAUNCH_ACTIONS):
        return "LaunchFailed"
    if isinstance(action, _DRAIN_ACTIONS) or _is_cordon_for_drain(action):
        return "FailedDraining"
    return f"Failed{type(action).__name__}"


def _is_cordon_for_drain(action: Action) -> bool:
    if not isinstance(action, a.CordonNode):
        return False
    cordon_reason = action.annotations[names.CORDON_REASON]
    return cordon_reason is not None and cordon_reason.startswith(CordonReason.DRAIN)


def object_name(action: Action) -> str:
    """Return the name by which users know the action's object, or "" if it has none."""
    if isinstance(action, a.Launch):
        return f"a node of NodePool {action.draft.pool}"
    for field_name in _NAMING_FIELDS:
        value = getattr(action, field_name, None)
        if isinstance(value, str):
            return value
        if isinstance(value, a.ObjectRef):
            return f"{value.namespace}/{value.name}" if value.namespace else value.name
    # Fall back on any other object that the action refers to, such as a NodeOverlay.
    for value in msgspec.structs.astuple(action):
        if isinstance(value, a.ObjectRef):
            return value.name
    return ""


def _as_problem(failure: _Failure, other_count: int, now: datetime) -> Problem:
    """Return the report for a failure, which also stands for ``other_count`` more of the same type of action."""
    action = failure.action
    class_name = type(action).__name__
    verb_phrase = " ".join(re.findall("[A-Z][a-z]*", class_name)).lower()
    task = f"{verb_phrase} {object_name(action)}".strip()
    if other_count:
        task += f" (+{other_count})"

    failing_for = format_duration((now - failure.first_failed_at).total_seconds())
    message = f"Joinery has failed to {task} for {failing_for}: {failure.message}"
    topic = LAUNCHES_TOPIC if isinstance(action, _LAUNCH_ACTIONS) else ""
    return Problem("Action", class_name, "ActionFailed", message, title=f"Joinery cannot {task}", topic=topic)


def _advice(error: Exception) -> str:
    if isinstance(error, AwsError):
        return "Joinery keeps trying; to test its AWS permissions: `joinery check`"
    if isinstance(error, KubeError):
        return (
            "Joinery keeps trying; fix the cause that the error names, or test Joinery's Kubernetes permissions with "
            "joinery check"
        )
    return (
        "if the error shows nothing that you can fix, this is a bug in Joinery; for the details: `journalctl -u "
        "joinery`"
    )
