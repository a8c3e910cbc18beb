"""An instance keeps its image's automatic updates, but they exclude the packages that its pods depend on."""

import json
import re
from configparser import ConfigParser
from pathlib import Path

import pytest
import yaml

from agent.join.image_builder_script import render_manual_bake_script
from agent.join.terraform_userdata import control_plane
from agent.join.userdata import TERRAFORM_PLACEHOLDER, SshJoinTarget, render_ssh_join_script, render_user_data
from agent.join.userdata_formats import extract_boot_script
from tests.join.classes import FACTS, node_class
from tests.join.script_helpers import QUICK, make, metadata, store

pytestmark = pytest.mark.slow

__all__ = ["make", "metadata", "store"]

APT = {"apt-daily.timer", "apt-daily-upgrade.timer"}
DNF = {"dnf-automatic.timer", "dnf-automatic-install.timer"}
SYSTEMCTL = """\
for unit in "${@:2}"; do
  case "$1 $unit" in
  *" --"*) ;;
  is-active*) [ -e "$RECORD/active/$unit" ] || exit 3 ;;
  start*) touch "$RECORD/active/$unit" ;;
  stop*) rm -f "$RECORD"/active/$unit ;;
  disable*) rm -f "$RECORD/enabled/$unit"; [[ $* != *--now* ]] || rm -f "$RECORD/active/$unit" ;;
  esac
done
"""


def with_timers(machine, names):
    machine.behave("systemctl", SYSTEMCTL)
    for state in ("active", "enabled"):
        (machine.record / state).mkdir()
        for name in names:
            (machine.record / state / name).touch()
    return machine


def timers(machine, state):
    return {path.name for path in (machine.record / state).glob("*.timer")}


def terraforms_script():
    known = json.dumps({"region": FACTS.region, "prefix": "/joinery/demo", "release": FACTS.release})
    return control_plane(QUICK).replace(TERRAFORM_PLACEHOLDER, known)


def until_installed(script):
    return script[: script.index("\nphase containerd\n")]


@pytest.mark.parametrize(
    ("family", "baked", "manager", "names"),
    [("Ubuntu", False, "apt", APT), ("Debian", True, "apt", APT), ("RHEL", False, "dnf", DNF)],
)
def test_node_keeps_the_automatic_updates_of_its_image(make, family, baked, manager, names):
    machine = with_timers(make(baked, manager), names)

    boot = machine.boot(render_user_data(node_class(amiFamily=family), FACTS, options=QUICK))

    assert boot.status == 0, boot.console
    assert timers(machine, "active") == timers(machine, "enabled") == names


@pytest.mark.parametrize("command", ["stop", "disable --now"])
def test_a_script_that_turns_updates_off_is_obeyed(make, command):
    machine = with_timers(make(True), APT)
    own = f"#!/bin/bash\nsystemctl {command} {' '.join(APT)}\n"

    assert machine.boot(render_user_data(node_class(userData=own), FACTS, options=QUICK)).status == 0
    assert timers(machine, "active") == set()


def test_no_update_starts_until_the_script_has_ended(make):
    machine = make(True)
    own = "#!/bin/bash\n[ -e /run/joinery/busy ]\n"

    assert machine.boot(render_user_data(node_class(userData=own), FACTS, options=QUICK)).status == 0
    _, _, awaited = machine.text("run/systemd/system/apt-.service.d/90-joinery.conf").partition("ConditionPathExists=!")
    assert Path(awaited.strip()) == machine.root / "run/joinery/busy"
    assert not Path(awaited.strip()).exists()


@pytest.mark.parametrize("made_by", ["joinery", "terraform"])
def test_updates_exclude_the_container_runtime_network_and_gpu_driver(make, made_by):
    machine = make(False)
    script = (
        extract_boot_script(render_user_data(node_class(), FACTS, options=QUICK))
        if made_by == "joinery"
        else terraforms_script()
    )
    assert machine.boot(until_installed(script)).status == 0

    settings = machine.text("etc/apt/apt.conf.d/99-joinery")
    patterns = re.findall(r'"([^"]+)";', settings.partition("Package-Blacklist")[2])
    spared = {"containerd.io", "kubelet", "systemd", "udev", "libnetplan1", "libnvidia-compute-570", "libcuda1"}
    patched = {"libssl3t64", "openssh-server", "sudo", "runc", "libc6"}
    patched |= {"util-linux-extra", "binutils-x86-64-linux-gnu"}
    (spared if made_by == "joinery" else patched).update({"dbus", "intel-microcode"})
    spared |= {"linux-image-aws"} if made_by == "joinery" else set()
    assert ("reboot-required" in settings) == (made_by == "joinery"), "nothing replaces Terraform's machines"
    assert {name for name in spared | patched if any(re.match(one, name) for one in patterns)} == spared
    assert 'Automatic-Reboot "false"' in settings
    assert machine.text("etc/needrestart/conf.d/90-joinery.conf") == "$nrconf{restart} = 'l';\n"
    assert "ManageForeignRoutes=no" in machine.text("etc/systemd/networkd.conf.d/90-joinery.conf")


def test_dnf_automatic_has_the_same_exclusions_and_never_reboots(make):
    machine = make(False, "dnf")
    (machine.root / "etc/dnf").mkdir()
    (machine.root / "etc/dnf/automatic.conf").write_text("[commands]\nreboot = when-needed\n[base]\ndebuglevel = 1")

    assert machine.boot(render_user_data(node_class(amiFamily="RHEL"), FACTS, options=QUICK)).status == 0

    settings = ConfigParser(strict=False)
    settings.read_string(machine.text("etc/dnf/automatic.conf"))
    assert (settings["commands"]["reboot"], settings["base"]["debuglevel"]) == ("never", "1")
    assert {"*containerd*", "*NetworkManager*", "*nvidia*", "kernel*", "glibc*"} <= set(
        settings["base"]["excludepkgs"].split()
    )


@pytest.mark.parametrize(("own", "added"), [("GROUP=lts", ["SERVER=disabled"]), ("SERVER=https://team.example", [])])
def test_flatcar_downloads_no_release_unless_it_was_given_an_update_server(make, own, added):
    machine = make(False, "none")
    (machine.root / "etc/flatcar").mkdir()
    (machine.root / "etc/flatcar/update.conf").write_text(own)

    assert machine.boot(render_user_data(node_class(amiFamily="Flatcar"), FACTS, options=QUICK)).status == 0
    assert machine.text("etc/flatcar/update.conf").split() == [own, *added]


@pytest.mark.parametrize(("names", "status"), [(APT, 0), (APT, 1), (set(), 0)], ids=["on", "failed join", "off"])
@pytest.mark.parametrize("made_by", ["terraform", "hand"])
def test_fixed_instance_keeps_its_automatic_updates(make, made_by, names, status):
    machine = with_timers(make(False), names)
    script = (
        terraforms_script() if made_by == "terraform" else render_ssh_join_script(SshJoinTarget("old"), FACTS, QUICK)
    )

    boot = machine.boot(f"{until_installed(script)}\nexit {status}\n")

    assert (boot.status, boot.called("apt-get install")) == (status, True), boot.console
    assert timers(machine, "active") == timers(machine, "enabled") == names


def test_baked_image_leaves_update_timers_enabled_for_fixed_instances(make):
    machine = with_timers(make(False), APT)

    assert (
        machine.boot(until_installed(render_manual_bake_script("Ubuntu", FACTS.kubernetes_version, QUICK))).status == 0
    )
    assert (timers(machine, "active"), timers(machine, "enabled")) == (set(), APT)


def test_the_ansible_example_plays_although_a_source_of_the_image_cannot_be_updated(make):
    example = yaml.safe_load((Path(__file__).parents[2] / "examples/ansible.yaml").read_text())
    machine = make(True)
    machine.stand_in(machine.bin / "ansible-pull")
    machine.behave("apt-get", '[ "$1" != update ] || exit 100')

    boot = machine.boot(render_user_data(node_class(userData=example["spec"]["userData"]), FACTS, options=QUICK))

    assert (boot.status, boot.called("ansible-pull")) == (0, True), boot.console
