"""Guesses from paths and names whether a pod has data in an emptyDir volume, which would be lost with the pod.

Most emptyDirs hold *scratch* files, such as caches, logs and sockets. No field tells these from data, so the first of
these rules that applies decides whether a volume has data:

1. No, if the pod has a PersistentVolumeClaim, or the volume is in memory.
2. No, if it is mounted only read-only, at paths such as /tmp, by init containers, or by caching programs.
3. Yes, if the pod belongs to a StatefulSet.
4. Yes, if its name or mount path suggests data, and neither suggests scratch.
5. Yes, if rule 4 applies to another emptyDir of the pod, because the annotation with which a user allows the loss of a
   pod's data covers all of them. Otherwise no.

A false alarm blocks the removal of a node, and a miss can lose the data with it. This runs for every update of a pod.
"""

import re
from pathlib import PurePosixPath
from typing import Final

from agent.wire.containers import VolumeMount
from agent.wire.data_and_scratch_words import SCRATCH_WORDS, split_words, suggests_data
from agent.wire.pod_spec import WirePodSpec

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
_CACHING_IMAGE: Final = re.compile(r"fluxcd/|\b(source|image-reflector)-controller\b|\b(memcached|varnish)\b")
"""Images of programs whose files only look like data. Flux's controllers download everything again when they start."""
_EMPTY_DIR_SCRATCH_WORDS: Final = SCRATCH_WORDS | {"nginx"}
"""nginx counts only for an emptyDir. In a hostPath, its directory may well hold a website."""
_BIN_DIRECTORY: Final = re.compile(r"/bin(/| |\Z)")
"""Finds bin as a whole component of a path, which a space may follow."""


def find_empty_dirs_with_data(spec: WirePodSpec, owner_kind: str) -> dict[str, str]:
    """Return the emptyDirs that may hold data: a mount path by volume name, or "" for one that is not mounted."""
    if any(volume.persistent_volume_claim is not None for volume in spec.volumes or ()):
        return {}  # a pod with a PersistentVolumeClaim is assumed to keep its data there

    mount_path_by_name: dict[str, str] = {}
    has_sign_of_data = owner_kind == "StatefulSet"
    for volume in spec.volumes or ():
        if volume.empty_dir is None or volume.empty_dir.medium:  # with a medium, it is in memory and not on disk
            continue
        non_caching_containers = [
            container
            for container in spec.long_running_containers()
            if not _CACHING_IMAGE.search(container.image or "")
        ]
        data_mounts = [mount for mount in volume.mounts_in(non_caching_containers) if not _is_scratch_mount(mount)]
        if data_mounts:
            mount_path_by_name[volume.name or ""] = data_mounts[0].mount_path or ""
            has_sign_of_data = has_sign_of_data or any(map(_is_named_as_data, data_mounts))
        elif not volume.mounts_in(spec.all_containers()):
            mount_path_by_name[volume.name or ""] = ""
    return mount_path_by_name if has_sign_of_data else {}


def _is_scratch_mount(mount: VolumeMount) -> bool:
    """Return whether an emptyDir is mounted read-only, or at a path that is usual for scratch space."""
    if mount.read_only:
        return True
    path = PurePosixPath(mount.mount_path or "/")
    return any(map(path.is_relative_to, _SCRATCH_MOUNT_PATHS))


def _is_named_as_data(mount: VolumeMount) -> bool:
    """Return whether an emptyDir's name or mount path suggests data, and neither suggests scratch space."""
    path_and_name = f"{mount.mount_path} {mount.name}".lower()
    return suggests_data(path_and_name) and not _suggests_scratch(path_and_name)


def _suggests_scratch(text: str) -> bool:
    """Return whether any part of the text, which is in lower case, suggests scratch space."""
    return (
        "cache" in text
        or "sock" in text
        or _BIN_DIRECTORY.search(text) is not None
        or not _EMPTY_DIR_SCRATCH_WORDS.isdisjoint(split_words(text))
    )
