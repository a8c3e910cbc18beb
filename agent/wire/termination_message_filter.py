"""Removes text that may contain secrets from the messages in a container's status.

Joinery quotes these messages to explain why a pod fails, so they reach webhooks, the status page and saved snapshots.
But a termination message is often the end of the container's log. And the error of a hook or of the runtime may quote a
command, its output or a variable (https://github.com/opencontainers/runc/pull/3850). Any of them may contain a
password. So only well-known phrases, such as "permission denied", are taken from them.

``containers`` calls the two ``safe_`` functions while a pod is decoded, to build ``Pod.crash`` and ``Pod.waiting``.
"""

import re
from typing import Final

from msgspec.structs import replace

from agent.model.kubernetes import Pod

_WRONG_ARCHITECTURE: Final = "exec format error"
_SAFE_PHRASES: Final = (
    _WRONG_ARCHITECTURE,
    "executable file not found",
    "no such file or directory",
    "permission denied",
    "no space left on device",
    "read-only file system",
    "too many open files",
    "context deadline exceeded",
)
"""The phrases that may be quoted from any message. If a message has several, the first in this list is used."""
_REASONS_WITH_SAFE_MESSAGES: Final = frozenset(
    {
        "CrashLoopBackOff",
        "CreateContainerConfigError",
        "ErrImageNeverPull",
        "ErrImagePull",
        "ImageInspectError",
        "ImagePullBackOff",
        "InvalidImageName",
        "RegistryUnavailable",
        "SignatureValidationFailed",
    }
)
"""Waiting reasons whose messages come from the kubelet or a registry, and only name an image, a Secret or the like."""
_URL_SECRETS: Final = re.compile(r"(?<=://)[^\s/]*@|(?<=\S)\?[^\s\"]+")
"""The ``user:password@`` and the query of a URL. A registry redirects to signed URLs, which a failed pull quotes."""
_MAX_MESSAGE_CHARACTERS: Final = 2000


def safe_termination_suffix(message: str) -> str:
    """Return ": exec format error" if a termination message contains that phrase, otherwise "".

    That phrase is kept because it concerns the node: the image was built for another CPU architecture.
    """
    return f": {_WRONG_ARCHITECTURE}" if _WRONG_ARCHITECTURE in message else ""


def safe_waiting_message(reason: str, message: str) -> str:
    """Return "reason: message" for a waiting container, without any text that may be secret.

    Keep the colon: ``core.state.failing_pods`` takes it as the sign of an error, as opposed to an ordinary wait.
    """
    if reason in _REASONS_WITH_SAFE_MESSAGES:
        without_secrets = _URL_SECRETS.sub("", message[:_MAX_MESSAGE_CHARACTERS])
        return f"{reason}: {without_secrets}"
    cause = next((phrase for phrase in _SAFE_PHRASES if phrase in message), "see the pod's status")
    return f"{reason}: {cause}"


def without_container_messages(pod: Pod) -> Pod:
    """Apply this filter to a pod from a saved snapshot. Up to version 0.9.0, snapshots had unfiltered messages.

    Pods from newer snapshots pass through here too, so filtering a message a second time must not change it.
    """
    # ``crash`` has the form "Error (container app, exit code 1): message", and ``waiting`` has "reason: message".
    crash_summary, _, termination_message = pod.crash.partition("): ")
    waiting_reason, _, waiting_message = pod.waiting.partition(": ")
    if not termination_message and not waiting_message:
        return pod
    crash = f"{crash_summary}){safe_termination_suffix(termination_message)}" if termination_message else pod.crash
    waiting = safe_waiting_message(waiting_reason, waiting_message) if waiting_message else pod.waiting
    return replace(pod, crash=crash, waiting=waiting)
