"""A pinned image of Rocky Linux 10 still joins when its kernel's packages have moved to the vault."""

import platform

import pytest

from agent.join.userdata import render_user_data
from tests.join.classes import FACTS, node_class
from tests.join.script_helpers import QUICK, make, metadata, store

__all__ = ["make", "metadata", "store"]


@pytest.mark.parametrize(
    ("system", "vault", "joins"), [("rocky", "10.0", True), ("rocky", "10.2", False), ("rhel", "10.0", False)]
)
def test_the_modules_of_an_earlier_point_release_come_from_rockys_vault(make, system, vault, joins):
    machine = make(True, "dnf")
    (machine.root / "etc/os-release").write_text(f'ID="{system}"\nVERSION_ID="10.0"\n')
    machine.behave("modinfo", "exit 1")
    folder = f"https://dl.rockylinux.org/vault/rocky/{vault}/BaseOS/{platform.machine()}/os"
    machine.behave("dnf", f'case "$*" in *{folder}\\ *gpgcheck=1*) ;; *kernel-modules-extra-*) exit 1 ;; esac')

    boot = machine.boot(render_user_data(node_class(amiFamily="RHEL"), FACTS, options=QUICK))

    assert (boot.status == 0) == joins, boot.console
    assert (f"kernel-modules-extra-{platform.release()} cannot be installed" in boot.console) != joins
