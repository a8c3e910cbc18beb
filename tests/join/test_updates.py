"""Automatic updates end on the nodes that Joinery launches, and go on everywhere else."""

import json
from pathlib import Path

import pytest
import yaml

from agent.join.image_builder_script import render_bake
from agent.join.terraform_userdata import control_plane
from agent.join.userdata import MACHINE, Host, render, render_host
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


def until_installed(script):
    return script[: script.index("\nphase containerd\n")]


@pytest.mark.parametrize(
    ("family", "baked", "manager", "names"),
    [("Ubuntu", False, "apt", APT), ("Debian", True, "apt", APT), ("RHEL", False, "dnf", DNF)],
)
def test_a_node_gets_no_updates_now_or_after_a_reboot(make, family, baked, manager, names):
    machine = with_timers(make(baked, manager), names)

    boot = machine.boot(render(node_class(amiFamily=family), FACTS, options=QUICK))

    assert boot.status == 0, boot.console
    assert timers(machine, "active") == timers(machine, "enabled") == set()


@pytest.mark.parametrize(("own", "added"), [("GROUP=lts", ["SERVER=disabled"]), ("SERVER=https://team.example", [])])
def test_flatcar_downloads_no_release_unless_it_was_given_an_update_server(make, own, added):
    machine = make(False, "none")
    (machine.root / "etc/flatcar").mkdir()
    (machine.root / "etc/flatcar/update.conf").write_text(own)

    assert machine.boot(render(node_class(amiFamily="Flatcar"), FACTS, options=QUICK)).status == 0
    assert machine.text("etc/flatcar/update.conf").split() == [own, *added]


@pytest.mark.parametrize(("names", "status"), [(APT, 0), (APT, 1), (set(), 0)], ids=["on", "failed join", "off"])
@pytest.mark.parametrize("made_by", ["terraform", "hand"])
def test_a_permanent_machine_has_the_updates_that_it_had(make, made_by, names, status):
    machine = with_timers(make(False), names)
    known = json.dumps({"region": FACTS.region, "prefix": "/joinery/demo", "release": FACTS.release})
    script = control_plane(QUICK) if made_by == "terraform" else render_host(Host("old"), FACTS, QUICK)

    boot = machine.boot(f"{until_installed(script).replace(MACHINE, known)}\nexit {status}\n")

    assert (boot.status, boot.called("apt-get install")) == (status, True), boot.console
    assert timers(machine, "active") == timers(machine, "enabled") == names


def test_a_baked_image_keeps_its_timers_for_permanent_machines(make):
    machine = with_timers(make(False), APT)

    assert machine.boot(until_installed(render_bake("Ubuntu", FACTS.kubernetes_version, QUICK))).status == 0
    assert (timers(machine, "active"), timers(machine, "enabled")) == (set(), APT)


def test_the_ansible_example_plays_although_a_source_of_the_image_cannot_be_updated(make):
    example = yaml.safe_load((Path(__file__).parents[2] / "examples/ansible.yaml").read_text())
    machine = make(True)
    machine.stand_in(machine.bin / "ansible-pull")
    machine.behave("apt-get", '[ "$1" != update ] || exit 100')

    boot = machine.boot(render(node_class(userData=example["spec"]["userData"]), FACTS, options=QUICK))

    assert (boot.status, boot.called("ansible-pull")) == (0, True), boot.console
