"""Decodes a pod's containers and their statuses, and summarizes whether the containers run, crash or wait.

The structs' fields are Kubernetes' JSON keys. This code runs for every update of every pod, so its speed matters.
"""

from collections.abc import Iterable
from datetime import datetime
from typing import Final

import msgspec

from agent.model.resources import Resources
from agent.wire.common_fields import Quantities, parse_resource_list
from agent.wire.termination_message_filter import safe_termination_suffix, safe_waiting_message

_MIN_RESTARTS_FOR_CRASH: Final = 3
"""With fewer restarts, a container may only have been waiting for a dependency that starts at the same time."""


class ResourceRequirements(msgspec.Struct, gc=False):
    """``resources`` of a container or of a pod."""

    requests: Quantities | None = None
    limits: Quantities | None = None
    claims: tuple[msgspec.Raw, ...] | None = None
    """The container's ResourceClaims (DRA). Only their presence matters."""

    def requests_with_defaults(self) -> Resources:
        """Return the requests, using the limit where a request is missing, as the API server does."""
        if not self.limits:
            return parse_resource_list(self.requests)
        explicit: Quantities = {name: amount for name, amount in (self.requests or {}).items() if amount is not None}
        return parse_resource_list(self.limits | explicit)


class ContainerPort(msgspec.Struct, gc=False, rename="camel"):
    """An entry of a container's ``ports``."""

    host_port: int | None = None
    container_port: int | None = None
    protocol: str | None = None
    host_ip: str | None = msgspec.field(default=None, name="hostIP")


class VolumeMount(msgspec.Struct, gc=False, rename="camel"):
    """An entry of a container's ``volumeMounts``."""

    name: str | None = None
    mount_path: str | None = None
    read_only: bool | None = None
    mount_propagation: str | None = None


class Present(msgspec.Struct, gc=False):
    """A JSON object of which only the presence matters. Its fields are not decoded."""


class Container(msgspec.Struct, gc=False, rename="camel"):
    """An entry of ``containers`` or ``initContainers``."""

    name: str | None = None
    image: str | None = None
    image_pull_policy: str | None = None
    resources: ResourceRequirements | None = None
    restart_policy: str | None = None
    """An init container with the policy Always is a sidecar."""
    ports: tuple[ContainerPort, ...] | None = None
    volume_mounts: tuple[VolumeMount, ...] | None = None
    readiness_probe: Present | None = None
    startup_probe: Present | None = None


class _Running(msgspec.Struct, gc=False, rename="camel"):
    started_at: datetime | None = None


class _Terminated(_Running, gc=False, rename="camel"):
    finished_at: datetime | None = None
    reason: str | None = None
    exit_code: int | None = None
    message: str | None = None


class _Waiting(msgspec.Struct, gc=False):
    reason: str | None = None
    message: str | None = None


class _ContainerState(msgspec.Struct, gc=False):
    waiting: _Waiting | None = None
    running: _Running | None = None
    terminated: _Terminated | None = None


class ContainerStatus(msgspec.Struct, gc=False, rename="camel"):
    """An entry of ``status.containerStatuses``. During an in-place resize, its resources lag behind the spec."""

    name: str | None = None
    resources: ResourceRequirements | None = None
    allocated_resources: Quantities | None = None
    state: _ContainerState | None = None
    last_state: _ContainerState | None = None
    restart_count: int | None = None

    @property
    def is_first_run(self) -> bool:
        """Whether the container is running, and has never been restarted."""
        return self.state is not None and self.state.running is not None and not self.restart_count

    @property
    def has_run(self) -> bool:
        """Whether the container runs, or has run."""
        if self.restart_count:
            return True
        for state in (self.state, self.last_state):
            if state is not None and (state.running or state.terminated):
                return True
        return False

    @property
    def oom_killed_at(self) -> datetime | None:
        """When the container was OOM-killed, or None if that is not how it last ended."""
        terminated = self.state.terminated if self.state is not None else None
        if terminated is None and self.last_state is not None:
            terminated = self.last_state.terminated
        # After an earlier shortage of memory, the runtime may report OOMKilled even for a clean exit.
        if terminated is None or terminated.reason != "OOMKilled" or terminated.exit_code == 0:
            return None
        return terminated.finished_at


def running_since(statuses: Iterable[ContainerStatus]) -> datetime | None:
    """Return when the last of a pod's containers started.

    Returns None if a container has not started yet, or was restarted and so no longer reports its first start.
    """
    latest = None
    for status in statuses:
        run = (status.state.running or status.state.terminated) if status.state is not None else None
        if run is None or run.started_at is None or status.restart_count:
            return None
        if latest is None or run.started_at.timestamp() > latest.timestamp():
            latest = run.started_at
    return latest


def is_any_crashing(statuses: Iterable[ContainerStatus]) -> bool:
    """Return whether one of the containers is in CrashLoopBackOff."""
    for status in statuses:
        waiting = status.state.waiting if status.state is not None else None
        if waiting is not None and waiting.reason == "CrashLoopBackOff":
            return True
    return False


def is_any_running(statuses: Iterable[ContainerStatus]) -> bool:
    """Return whether one of the containers is running."""
    return any(status.state is not None and status.state.running is not None for status in statuses)


def last_crash(statuses: Iterable[ContainerStatus]) -> tuple[str, datetime | None]:
    """Return (message, time) for the latest exit of a container that has been restarted repeatedly.

    Returns ("", None) if there is no such container. The time is also None if the status has no record of the exit.
    """
    message = ""
    crashed_at: datetime | None = None
    for status in statuses:
        if (status.restart_count or 0) < _MIN_RESTARTS_FOR_CRASH or status.state is None:
            continue
        terminated = status.state.terminated or (status.last_state or _ContainerState()).terminated
        if terminated is None:
            waiting = status.state.waiting
            if waiting is not None and waiting.reason == "CrashLoopBackOff":
                return safe_waiting_message(waiting.reason, waiting.message or status.name or ""), None
            continue

        # A container that is terminated now, with exit code 0, has succeeded in the end.
        has_since_completed = terminated is status.state.terminated and not terminated.exit_code
        if terminated.finished_at is None or has_since_completed:
            continue
        if crashed_at is None or terminated.finished_at.timestamp() > crashed_at.timestamp():
            reason = terminated.reason or "Error"
            suffix = safe_termination_suffix(terminated.message or "")
            message = f"{reason} (container {status.name}, exit code {terminated.exit_code}){suffix}"
            crashed_at = terminated.finished_at
    return message, crashed_at


def waiting_message(statuses: Iterable[ContainerStatus]) -> str:
    """Return why a container has never started: the kubelet's "reason: message", only its reason, or "" if unknown."""
    without_message: list[_Waiting] = []
    has_any_started = False
    for status in statuses:
        waiting = status.state.waiting if status.state is not None and not status.restart_count else None
        if waiting is None or waiting.reason == "CrashLoopBackOff":
            has_any_started = True
        elif waiting.message:
            return safe_waiting_message(waiting.reason or "", waiting.message)
        else:
            without_message.append(waiting)

    # Once an init container has started, a bare reason such as PodInitializing only says that the others wait for it.
    if has_any_started or not without_message:
        return ""
    return without_message[0].reason or ""
