"""Guesses from paths and names whether a pod's hostPath or emptyDir volume holds data."""

import re
from collections.abc import Sequence
from itertools import chain
from pathlib import PurePosixPath

from agent.wire.pod_resource_requests import Mount

_SYSTEM_FOLDERS = (
    *("/boot", "/dev", "/etc", "/lib", "/opt/cni", "/proc", "/run", "/sys", "/tmp", "/usr", "/var/log", "/var/run"),  # noqa: S108 - only compared
    *("/var/lib/calico", "/var/lib/containerd", "/var/lib/docker", "/var/lib/kubelet"),
)
"""Folders of a node that pods mount in order to work with the node, not to keep data."""
_DATA_IN_SYSTEM = re.compile(
    r"/var/lib/docker/volumes/."
    r"|/usr/local/(?!(s?bin|etc|include|lib(32|64|exec)?|cuda[^/]*|nvidia|share/ca-certificates)(/|$))."
)
"""Data below those folders: that of programs which Docker ran, or which were installed by hand."""
_PASSING_MOUNTS = ("/proc", "/run", "/var/run", "/var/lib/ceph/crash", "/var/log/ceph")
"""Folders of a container that hold no data, whatever is mounted there: sockets, lxcfs, and Ceph's logs."""
_SCRATCH_MOUNTS = (
    *("/dev", "/etc", "/home", "/run", "/tmp", "/var/cache", "/var/lib/istio", "/var/log", "/var/run", "/var/tmp"),  # noqa: S108 - only compared
)
"""Folders of a container where charts mount an emptyDir because the rest of its file system is read-only."""
_DATA_NAME = re.compile(r"data(?!dog)|storage|upload|db\b|^/(bitnami|srv|var/lib)/")
_SCRATCH_NAME = re.compile(r"cache|\b(te?mp|logs?|scratch|sockets?|binaries)\b|/bin(?![^/ ])")
_SCRATCH_IN_POD = re.compile(rf"{_SCRATCH_NAME.pattern}|sock|\bnginx\b")
"""Further words for an emptyDir. On a node, a folder of nginx may well hold a site."""
CACHING_IMAGE = re.compile(r"fluxcd/|\b(source|image-reflector)-controller\b|\b(memcached|varnish)\b")
"""Programs whose files only look like data. Flux's controllers fetch all their downloads again when they start."""


def can_mount_hold_data(mount: Mount) -> bool:
    path = PurePosixPath(mount.mount_path or "/")
    return not any(map(path.is_relative_to, _PASSING_MOUNTS))


def is_scratch_mount(mount: Mount) -> bool:
    return bool(mount.read_only) or any(map(PurePosixPath(mount.mount_path or "/").is_relative_to, _SCRATCH_MOUNTS))


def is_named_as_data(mount: Mount) -> bool:
    words = f"{mount.mount_path} {mount.name}".lower()
    return bool(_DATA_NAME.search(words)) and not _SCRATCH_IN_POD.search(words)


def is_scratch_host_path(folder: str, mounts: Sequence[Mount]) -> bool:
    """Return whether a hostPath is named as a cache, for logs or for binaries: by its path, or else by all its mounts.

    If the folder, its volume or a mount is named as data, it is data. A program may be given any folder under its /tmp,
    so only the volume's name counts there.
    """
    of_mounts = [(mount.name or "", mount.mount_path or "") for mount in mounts]
    for name in (PurePosixPath(folder).name, *chain.from_iterable(of_mounts)):
        if _DATA_NAME.search(name.lower()) and not _ends_as_scratch(name):
            return False
    agree = (_ends_as_scratch(name) or _ends_as_scratch(re.sub("^/tmp.*", "", path)) for name, path in of_mounts)
    return _ends_as_scratch(folder) or (bool(mounts) and all(agree))


def _ends_as_scratch(path: str) -> bool:
    """Return whether the path's last name means scratch space, or it is among the system's logs or caches.

    A name's last word says what it is: build-cache is a cache, but temp-mail is a program. Other parents say nothing,
    because people keep whole sites under ~/temp.
    """
    path = path.lower()
    if re.search(rf"({_SCRATCH_NAME.pattern})s?\d*$", f"/{PurePosixPath(path).name}"):
        return True
    return path.startswith(("/var/cache/", "/var/log/")) and not _DATA_NAME.search(path)


def can_host_path_hold_data(folder: str) -> bool:
    path = PurePosixPath(folder or "/")
    is_system = path == PurePosixPath("/") or any(map(path.is_relative_to, _SYSTEM_FOLDERS))
    return not is_system or bool(_DATA_IN_SYSTEM.match(str(path)))
