"""No other user of a node can read a proxy's password."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from agent.join.image_builder_script import render_builder_user_data
from agent.join.userdata import Proxies, SshJoinTarget, render_ssh_join_script, render_user_data
from tests.join.classes import FACTS, SETTLING_SCRIPT, node_class
from tests.join.script_helpers import QUICK, TOKEN, make, metadata, store

__all__ = ["make", "metadata", "store"]

PROXY = "http://team:s3cret@127.0.0.1:1"
OPTIONS = replace(QUICK, proxies=Proxies(PROXY, PROXY))
SCRIPTS = {
    "apt": lambda: render_user_data(node_class(userData=SETTLING_SCRIPT), FACTS, options=OPTIONS),
    "dnf": lambda: render_user_data(node_class(amiFamily="RHEL"), FACTS, options=OPTIONS),
    "none": lambda: render_user_data(node_class(amiFamily="Flatcar"), FACTS, options=OPTIONS),
    "apt, by hand": lambda: render_ssh_join_script(SshJoinTarget("old"), FACTS, OPTIONS),
    "apt, builder": lambda: render_builder_user_data("Ubuntu", FACTS, OPTIONS).partition("\nphase images\n")[0],
}


@pytest.mark.parametrize("kind", SCRIPTS)
def test_every_file_with_the_password_is_readable_only_by_its_owner(make, kind):
    machine = make(False, kind.partition(",")[0])
    for path, text in (("etc/joinery/proxy.env", "of an earlier join"), ("run/joinery/pushed", TOKEN)):
        (machine.root / path).parent.mkdir(parents=True)
        (machine.root / path).write_text(text)
        (machine.root / path).chmod(0o644)

    boot = machine.boot(SCRIPTS[kind](), "now")

    assert boot.status == 0, boot.console
    assert {Path(path).stat().st_mode & 0o077 for path in machine.files_with("s3cret")} == {0}
    assert "s3cret" not in boot.console
