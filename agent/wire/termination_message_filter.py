"""Keeps a container's own words out of what Joinery reads, and so out of the chat, the status routes and saved files.

A termination message is often the end of the container's log. The error of a hook or of the runtime may quote a
command, its output or a variable (https://github.com/opencontainers/runc/pull/3850). Any of them may have a password,
so only well-known phrases are taken from them.
"""

import re
from typing import Final

from msgspec.structs import replace

from agent.model.kubernetes import Pod

_WRONG_ARCHITECTURE: Final = "exec format error"
_CAUSES: Final = (
    *(_WRONG_ARCHITECTURE, "executable file not found", "no such file or directory", "permission denied"),
    *("no space left on device", "read-only file system", "too many open files", "context deadline exceeded"),
)
_QUOTING_ONLY_NAMES: Final = frozenset(
    {"CrashLoopBackOff", "CreateContainerConfigError", "ErrImageNeverPull", "ErrImagePull", "ImageInspectError"}
    | {"ImagePullBackOff", "InvalidImageName", "RegistryUnavailable", "SignatureValidationFailed"}
)
"""Reasons for waiting whose messages come from the kubelet or a registry, and name an image, a Secret or the like."""
_LOGIN_OR_QUERY: Final = re.compile(r"(?<=://)[^\s/]*@|(?<=\S)\?[^\s\"]+")
"""The secret parts of a URL. A registry sends clients to signed URLs, which a failed pull quotes."""
_LONGEST: Final = 2000


def termination_clause(message: str) -> str:
    """Return ": " and what a termination message says about the node, or "" if it says nothing about it."""
    return f": {_WRONG_ARCHITECTURE}" if _WRONG_ARCHITECTURE in message else ""


def waiting_words(reason: str, message: str) -> str:
    """Return "reason: message" for a waiting container, without anything that may be the container's own."""
    if reason in _QUOTING_ONLY_NAMES:
        return f"{reason}: {_LOGIN_OR_QUERY.sub('', message[:_LONGEST])}"
    cause = next((cause for cause in _CAUSES if cause in message), "see the pod's status")
    return f"{reason}: {cause}"


def without_container_messages(pod: Pod) -> Pod:
    """Return the pod as it would be read today. Up to version 0.9.0, snapshots had those messages."""
    end, _, last_words = pod.crash.partition("): ")
    reason, _, message = pod.waiting.partition(": ")
    if not (last_words or message):
        return pod
    crash = f"{end}){termination_clause(last_words)}" if last_words else pod.crash
    return replace(pod, crash=crash, waiting=waiting_words(reason, message) if message else pod.waiting)
