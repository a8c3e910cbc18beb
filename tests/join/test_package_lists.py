"""A class with userData finds complete, fresh package lists, whether or not the node's image has its packages."""

import pytest

from agent.join.userdata import render_user_data
from tests.join.classes import FACTS, node_class
from tests.join.machine import BEHAVIOUR
from tests.join.script_helpers import QUICK, make, metadata, store

__all__ = ["make", "metadata", "store"]

SOURCES = "deb http://mirror/ubuntu noble main universe\n"
SCRIPT = "#!/bin/bash\nsysctl -w vm.swappiness=1\n"
USER_DATA = {
    "script": SCRIPT,
    "script that joins": f"{SCRIPT}apt-get install -y kubeadm\nkubeadm join\n",
    "cloud-config": "#cloud-config\nruncmd: [apt-get install -y glusterfs-client]\n",
}
RECORD_UPDATES = """
if [ "$1" = update ]; then
  cat "$ROOT/etc/apt/sources.list" >>"$RECORD/updates"
  grep -rh IndexTargets "$ROOT/etc/apt/apt.conf.d" >>"$RECORD/updates"
fi
"""


@pytest.mark.parametrize("is_baked", [False, True], ids=["base", "baked"])
@pytest.mark.parametrize("kind", USER_DATA)
def test_apt_fetches_every_list_once_before_the_users_part_runs(make, kind, is_baked):
    machine = make(is_baked)
    (machine.root / "etc/apt/sources.list").write_text(SOURCES)
    machine.behave("apt-get", RECORD_UPDATES + BEHAVIOUR["apt-get"])

    boot = machine.boot(render_user_data(node_class(userData=USER_DATA[kind]), FACTS, options=QUICK))

    assert boot.phases[-1] == "joined", boot.console
    assert (machine.record / "updates").read_text() == SOURCES
    calls_before_script = "\n".join(boot.calls).partition("vm.swappiness")[0]
    assert "apt-get update" in calls_before_script


def test_dnf_does_not_trust_the_cache_of_a_baked_image(make):
    boot = make(True, "dnf").boot(
        render_user_data(node_class(amiFamily="AL2023", userData=SCRIPT), FACTS, options=QUICK)
    )

    assert boot.calls.index("dnf clean expire-cache") < boot.calls.index("sysctl -w vm.swappiness=1")


def test_a_baked_node_joins_although_the_archive_is_down(make):
    machine = make(True)
    machine.behave("apt-get", "exit 100")

    boot = machine.boot(render_user_data(node_class(userData=SCRIPT), FACTS, options=QUICK))

    assert boot.called("apt-get update")
    assert boot.phases[-1] == "joined", boot.console


def test_a_baked_node_without_user_data_does_not_wait_for_the_lists(make):
    boot = make(True).boot(render_user_data(node_class(), FACTS, options=QUICK))

    assert boot.phases[-1] == "joined", boot.console
    assert not boot.called("apt-get")
