"""A machine that starts as on EC2: from a plain or a baked image, by cloud-init, on a disk with gp3's limits."""

import os
import time
from pathlib import Path

from agent.manifests.userdata_checks.cloud_init import pack_user_data
from agent.model import names
from tests.real.nodes.cloud_image import content, downloads
from tests.real.nodes.commands import run
from tests.real.nodes.machine import Machine

WRITTEN_BYTES_PER_SECOND, WRITES_PER_SECOND = 125 * 2**20, 3000
"""The limits of a gp3 volume. Version 1 of cgroups applies them only to writes that a program waits for."""
READ_BYTES_PER_SECOND = 40 * 10**6
"""EBS fetches a baked image from its snapshot at the first read. read-ahead.sh.j2 assumes eight readers of 5 MB/s."""
_ON_DISK = ("upper", "work", "containerd", "kubelet")


class CloudMachine(Machine):
    """Its disk is a file in memory with all that differs from the plain image. A baked image is a copy of that file.

    It boots only once.
    """

    systemd_started_at = 0.0
    """In seconds since 1970."""

    @property
    def processor_seconds(self) -> float:
        """The time that all its processes have used since the boot."""
        return int(self._cgroup.get("cpuacct.usage")) / 1e9

    def follow(self, state: str) -> None:
        super().follow(state)
        if state == "terminated" and names.TAG_BAKE not in self._instance.tags:
            self._file.unlink(missing_ok=True)

    @property
    def _file(self) -> Path:
        return Path("/run", self.id)

    def _make_disk(self) -> None:
        if self.builder:
            run("cp", "--sparse=always", self._file.with_name(self.builder.name), self._file)
        else:
            run("mkfs.ext4", "-q", "-E", "lazy_itable_init=0", self._file, "20G")
        disk = self.folder / "disk"
        disk.mkdir()
        run("mount", "-o", "loop,discard", self._file, disk)
        self._powered.callback(run, "umount", disk)
        for name in _ON_DISK:
            (disk / name).mkdir(exist_ok=True)
            (self.folder / name).symlink_to(disk / name)
        (self.folder / "ec2/user-data").write_bytes(pack_user_data(self._instance.user_data))
        self._write_files(Path(__file__).with_name("disk.sh"), self._lower_folders(), downloads.URL, content.REGISTRY)

    def _lower_folders(self) -> str:
        return f"{content.plain_debian()}/root"

    def _limit(self, memory_bytes: int) -> None:
        super()._limit(memory_bytes)
        number = (self.folder / "disk").stat().st_dev
        limits = {
            "write_bps": WRITTEN_BYTES_PER_SECOND,
            "write_iops": WRITES_PER_SECOND,
            "read_bps": READ_BYTES_PER_SECOND,
        }
        for name, limit in limits.items():
            self._cgroup.set(f"blkio.throttle.{name}_device", f"{os.major(number)}:{os.minor(number)} {limit}")
        self.systemd_started_at = time.time()
