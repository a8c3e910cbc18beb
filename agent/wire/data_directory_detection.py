"""Guesses from paths and names whether a pod's hostPath or emptyDir volume holds data.

Such a volume is lost with its node, and Joinery does not remove a node that has data. But most of these volumes hold
only *scratch* files, such as caches, logs and sockets, or give a pod access to the node's system. If they all counted
as data, hardly any node could be removed. No field tells the two apart, so this module goes by names: a volume at
/var/lib/mysql is data, and one at /tmp is not.

``agent.wire.pod_spec`` combines these tests. ``can_host_path_hold_data``, ``can_mount_hold_data`` and
``is_scratch_host_path`` are for hostPath volumes; the other public names are for emptyDirs.
"""

import re
from collections.abc import Sequence
from pathlib import PurePosixPath
from typing import Final

from agent.wire.containers import VolumeMount

_NODE_SYSTEM_DIRECTORIES: Final = (
    "/boot",
    "/dev",
    "/etc",
    "/lib",
    "/opt/cni",
    "/proc",
    "/run",
    "/sys",
    "/tmp",  # noqa: S108 - only compared
    "/usr",
    "/var/log",
    "/var/run",
    "/var/lib/calico",
    "/var/lib/containerd",
    "/var/lib/docker",
    "/var/lib/kubelet",
)
"""Directories of a node that pods mount in order to work with the node, not to store data."""
_DATA_IN_SYSTEM_DIRECTORY = re.compile(
    r"/var/lib/docker/volumes/."
    r"|/usr/local/(?!(s?bin|etc|include|lib(32|64|exec)?|cuda[^/]*|nvidia|share/ca-certificates)(/|$))."
)
"""The exceptions below those directories: Docker's volumes, and programs that were installed by hand in /usr/local.

For example, /usr/local/pgsql matches, but neither /usr/local/bin nor /usr/local itself does.
"""
_NON_DATA_MOUNT_PATHS: Final = ("/proc", "/run", "/var/run", "/var/lib/ceph/crash", "/var/log/ceph")
"""Paths in a container that hold no data, whatever is mounted there: sockets, lxcfs, and Ceph's logs."""
_SCRATCH_MOUNT_PATHS: Final = (
    "/dev",
    "/etc",
    "/home",
    "/run",
    "/tmp",  # noqa: S108 - only compared
    "/var/cache",
    "/var/lib/istio",
    "/var/log",
    "/var/run",
    "/var/tmp",  # noqa: S108 - only compared
)
"""Paths in a container at which charts mount an emptyDir, because the root file system is read-only."""

_DATA_NAME: Final = re.compile(r"data(?!dog)|storage|upload|db\b|^/(bitnami|srv|var/lib)/")
"""Words and paths that suggest data. Datadog is a monitoring agent, so its name does not count."""
_SCRATCH_NAME: Final = re.compile(r"cache|\b(te?mp|logs?|scratch|sockets?|binaries)\b|/bin(?![^/ ])")
"""Words that suggest scratch files. /bin must be a whole path component; ``is_named_as_data`` puts a space after it."""
_EMPTY_DIR_SCRATCH_NAME: Final = re.compile(rf"{_SCRATCH_NAME.pattern}|sock|\bnginx\b")
"""More words count for an emptyDir than for a hostPath, where an nginx directory may well hold a website."""
CACHING_IMAGE: Final = re.compile(r"fluxcd/|\b(source|image-reflector)-controller\b|\b(memcached|varnish)\b")
"""Images of programs whose files only look like data. Flux's controllers download everything again when they start."""


def can_host_path_hold_data(host_path: str) -> bool:
    """Return False if the path is empty, or is the node's root or one of its system directories."""
    path = PurePosixPath(host_path or "/")
    is_system_directory = path == PurePosixPath("/") or any(map(path.is_relative_to, _NODE_SYSTEM_DIRECTORIES))
    return not is_system_directory or bool(_DATA_IN_SYSTEM_DIRECTORY.match(str(path)))


def can_mount_hold_data(mount: VolumeMount) -> bool:
    """Return False if a hostPath is mounted at a path in the container that never holds data."""
    path = PurePosixPath(mount.mount_path or "/")
    return not any(map(path.is_relative_to, _NON_DATA_MOUNT_PATHS))


def is_scratch_host_path(host_path: str, mounts: Sequence[VolumeMount]) -> bool:
    """Return whether a hostPath is named as scratch space: by its own path, or else by every one of its mounts."""
    # One name that suggests data outweighs all others.
    names = [PurePosixPath(host_path).name]
    for mount in mounts:
        names += [mount.name or "", mount.mount_path or ""]
    for name in names:
        if _DATA_NAME.search(name.lower()) and not _has_scratch_name(name):
            return False

    if _has_scratch_name(host_path):
        return True
    return bool(mounts) and all(_is_mounted_as_scratch(mount) for mount in mounts)


def _is_mounted_as_scratch(mount: VolumeMount) -> bool:
    """Return whether the volume's name or its path in the container suggests scratch space."""
    if _has_scratch_name(mount.name or ""):
        return True
    # A program may be given any directory under its /tmp, so such a path says nothing about the contents.
    path_outside_tmp = re.sub("^/tmp.*", "", mount.mount_path or "")
    return _has_scratch_name(path_outside_tmp)


def _has_scratch_name(path: str) -> bool:
    """Return whether a name or path ends in a word for scratch space, or is among the system's logs or caches.

    Only the last word counts: build-cache is a cache, but temp-mail is a program. Other parent directories do not count
    either, because users keep whole websites under ~/temp.
    """
    path = path.lower()
    last_component = f"/{PurePosixPath(path).name}"  # with a slash, which the pattern needs for /bin
    if re.search(rf"({_SCRATCH_NAME.pattern})s?\d*$", last_component):  # also a plural or a number, as in cache2
        return True
    return path.startswith(("/var/cache/", "/var/log/")) and not _DATA_NAME.search(path)


def is_scratch_mount(mount: VolumeMount) -> bool:
    """Return whether an emptyDir is mounted read-only, or at a path that is usual for scratch space."""
    if mount.read_only:
        return True
    path = PurePosixPath(mount.mount_path or "/")
    return any(map(path.is_relative_to, _SCRATCH_MOUNT_PATHS))


def is_named_as_data(mount: VolumeMount) -> bool:
    """Return whether an emptyDir's name or mount path suggests data, and neither suggests scratch space."""
    path_and_name = f"{mount.mount_path} {mount.name}".lower()
    return bool(_DATA_NAME.search(path_and_name)) and not _EMPTY_DIR_SCRATCH_NAME.search(path_and_name)
