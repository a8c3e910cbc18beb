"""Containers may open 1,048,576 files wherever a script sets up containerd, unless the user has set a limit."""

import pytest

from agent.join.image_builder_script import render_builder_user_data, render_manual_bake_script
from agent.join.terraform_userdata import base_worker, control_plane
from agent.join.userdata import SshJoinTarget, render_ssh_join_script, render_user_data
from agent.join.userdata_formats import extract_boot_script
from tests.join.classes import FACTS, node_class
from tests.join.machine import Machine
from tests.join.script_helpers import QUICK, USER, make, metadata, store

pytestmark = pytest.mark.slow

__all__ = ["make", "metadata", "store"]

UNIT = "etc/systemd/system/containerd.service"
OWN = f"{UNIT}.d/00-joinery.conf"
LIMIT = "[Service]\nLimitNOFILE=1048576\n"
RESTART = "systemctl try-restart containerd"


def script(**spec) -> str:
    return extract_boot_script(render_user_data(node_class(**spec), FACTS, options=QUICK))


def write(machine: Machine, path: str, text: str) -> None:
    (machine.root / path).parent.mkdir(parents=True, exist_ok=True)
    (machine.root / path).write_text(text)


@pytest.mark.parametrize(
    ("spec", "manager"), [({}, "apt"), ({"userData": USER}, "apt"), ({"amiFamily": "Flatcar"}, "none")]
)
def test_a_containerd_that_is_configured_and_runs_gets_the_limit_before_the_join(make, spec, manager):
    machine = make(True, manager)
    write(machine, "etc/containerd/config.toml", "SystemdCgroup = true\n")

    boot = machine.boot(script(**spec))

    assert boot.status == 0, boot.console
    assert machine.text(OWN) == LIMIT
    join = next(number for number, call in enumerate(boot.calls) if call.startswith("kubeadm join"))
    assert boot.calls.index("systemctl daemon-reload") < boot.calls.index(RESTART) < join
    assert boot.calls.count(RESTART) == 1


@pytest.mark.parametrize("path", [UNIT, f"{UNIT}.d/00-a.conf", "usr/local/lib/systemd/system/containerd.service"])
def test_limit_set_in_the_image_is_not_overridden(make, path):
    machine = make(True)
    write(machine, path, "[Service]\nLimitNOFILE=65536\n")

    boot = machine.boot(script())

    assert boot.status == 0, boot.console
    assert not (machine.root / OWN).exists()


@pytest.mark.parametrize(("line", "wins"), [("LimitNOFILE=65536", True), ("#LimitNOFILE=65536", False)])
def test_a_limit_in_a_unit_that_the_users_script_writes_wins(make, line, wins):
    machine = make(True)

    boot = machine.boot(script(userData=f"#!/bin/bash\nprintf '[Service]\\n{line}\\n' >/{UNIT}\n"))

    assert boot.status == 0, boot.console
    assert (machine.root / OWN).exists() != wins
    assert boot.calls.count(RESTART) == 1 + wins


def test_every_other_script_that_sets_up_containerd_sets_the_limit_too():
    baking = render_builder_user_data("AL2023", FACTS, QUICK), render_manual_bake_script("Debian", "v1.36.3", QUICK)

    for text in (
        *baking,
        render_ssh_join_script(SshJoinTarget("worker"), FACTS, QUICK),
        control_plane(),
        base_worker(),
    ):
        assert text.index("\nlimit_open_files\n") < text.index("\nphase containerd\n")
