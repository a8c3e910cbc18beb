"""Guesses from paths and names whether a pod has data in a hostPath volume, which would be lost with its node.

Most hostPaths give a pod access to the node's system, or hold *scratch* files such as caches and logs. No field tells
these from data, so the first of these rules that applies decides whether a pod writes data to a volume:

1. No, if the path is one of the node's system directories.
2. No, if the volume is mounted only read-only, or only at paths such as /run.
3. Yes, if any of its names suggests data.
4. Yes, unless it is named as scratch: by its own path, or by every one of its writable mounts.
5. Yes, if the pod is a database or belongs to a StatefulSet. Otherwise no.

A false alarm blocks the removal of a node, and a miss can lose the data with it. This runs for every update of a pod.
"""

import re
from collections.abc import Iterator, Sequence
from pathlib import PurePosixPath
from typing import Final

from agent.wire.containers import VolumeMount
from agent.wire.data_and_scratch_words import SCRATCH_WORDS, suggests_data
from agent.wire.database_detection import find_store_evidence
from agent.wire.pod_spec import WirePodSpec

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
_SYSTEM_SCRATCH_DIRECTORIES: Final = ("/var/cache/", "/var/log/")
_LAST_WORD: Final = re.compile(r"\b\w+$")
_ENDS_IN_CACHE: Final = re.compile(r"caches?\d*$")
"""Finds the end of buildcache, caches or cache2."""


def find_writable_host_path(spec: WirePodSpec, owner_kind: str) -> str:
    """Return the first hostPath that the pod may write data to, or "" if there is none."""
    for host_path, mounts in _non_system_host_paths(spec):
        writable_mounts = [mount for mount in mounts if _can_mount_hold_data(mount) and not mount.read_only]
        # A hostPath that no container mounts is not skipped: its own path decides.
        if mounts and not writable_mounts:
            continue
        if _is_named_as_data(host_path, writable_mounts):
            return host_path
        if not _is_named_as_scratch(host_path, writable_mounts):
            return host_path
        # For a StatefulSet or a database, even a scratch name counts as data: Kafka's data is in kafka-logs.
        if owner_kind == "StatefulSet" or find_store_evidence(spec.long_running_containers()):
            return host_path
    return ""


def find_read_only_host_path(spec: WirePodSpec) -> str:
    """Return the first hostPath that the pod only reads, or "". Even a cache counts, as the pod cannot fill it."""
    for host_path, mounts in _non_system_host_paths(spec):
        if all(mount.read_only for mount in mounts) and any(map(_can_mount_hold_data, mounts)):
            return host_path
    return ""


def _non_system_host_paths(spec: WirePodSpec) -> Iterator[tuple[str, list[VolumeMount]]]:
    """Yield each hostPath outside the node's system directories, with its mounts."""
    for volume in spec.volumes or ():
        if volume.host_path is not None and _can_host_path_hold_data(volume.host_path.data_path):
            yield volume.host_path.data_path, volume.mounts_in(spec.all_containers())


def _can_host_path_hold_data(host_path: str) -> bool:
    """Return False if the path is empty, or is the node's root or one of its system directories."""
    path = PurePosixPath(host_path or "/")
    is_system_directory = path == PurePosixPath("/") or any(map(path.is_relative_to, _NODE_SYSTEM_DIRECTORIES))
    return not is_system_directory or bool(_DATA_IN_SYSTEM_DIRECTORY.match(str(path)))


def _can_mount_hold_data(mount: VolumeMount) -> bool:
    """Return False if a hostPath is mounted at a path in the container that never holds data."""
    path = PurePosixPath(mount.mount_path or "/")
    return not any(map(path.is_relative_to, _NON_DATA_MOUNT_PATHS))


def _is_named_as_data(host_path: str, mounts: Sequence[VolumeMount]) -> bool:
    """Return whether the directory's name, the volume's name or a mount path suggests data. data-cache does not."""
    names = [PurePosixPath(host_path).name]
    for mount in mounts:
        names += [mount.name or "", mount.mount_path or ""]
    return any(suggests_data(name.lower()) and not _has_scratch_name(name) for name in names)


def _is_named_as_scratch(host_path: str, mounts: Sequence[VolumeMount]) -> bool:
    """Return whether a hostPath is named as scratch space: by its own path, or else by every one of its mounts."""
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
    name = PurePosixPath(path).name
    if name == "bin" or _ENDS_IN_CACHE.search(name):
        return True
    last_word = _LAST_WORD.search(name)
    if last_word is not None and last_word[0] in SCRATCH_WORDS:
        return True
    return path.startswith(_SYSTEM_SCRATCH_DIRECTORIES) and not suggests_data(path)
