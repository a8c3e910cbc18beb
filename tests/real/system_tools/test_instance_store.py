"""systemd boots an instance whose instance store a stop has erased, and starts no kubelet without that store."""

import subprocess

from agent.join.userdata import render_user_data
from tests.join.classes import FACTS, node_class
from tests.join.script_helpers import QUICK, make, metadata, store

__all__ = ["make", "metadata", "store"]


def test_the_kubelet_requires_the_instance_store_and_the_boot_does_not(make, tmp_path):
    machine = make(True)
    for name in ("lsblk", "findmnt", "mkfs", "mount"):
        machine.stand_in(machine.bin / name)
    machine.behave("lsblk", "echo /dev/nvme1n1 Amazon EC2 NVMe Instance Storage")
    machine.behave("findmnt", "echo ext4")
    assert machine.boot(render_user_data(node_class(instanceStorePolicy="RAID0"), FACTS, options=QUICK)).status == 0
    fstab, units = tmp_path / "fstab", tmp_path / "units"
    fstab.write_text(machine.text("etc/fstab").replace(str(machine.root), ""))
    units.mkdir()

    generator = "/lib/systemd/system-generators/systemd-fstab-generator"
    environment = {"SYSTEMD_FSTAB": str(fstab), "SYSTEMD_PROC_CMDLINE": "", "SYSTEMD_LOG_TARGET": "console"}
    subprocess.run([generator, units, units, units], env=environment, check=True)

    assert not list(units.glob("local-fs.target.requires/var-*"))
    assert (units / "local-fs.target.wants/var-lib-kubelet.mount").exists()
    drop_in = machine.text("etc/systemd/system/kubelet.service.d/90-joinery-disks.conf")
    assert f"{machine.root}/var/lib/kubelet" in drop_in.partition("RequiresMountsFor=")[2]
