"""A command that runs in isolation has no outside network access, and leaves nothing behind."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.real.cluster.processes import wait_until
from tests.real.nodes.isolation import Cgroup

OUTSIDE = """
import pathlib, sys
from tests.real.nodes import isolation
with isolation.scratch_folder(pathlib.Path(sys.argv[1])) as folder:
    sys.exit(isolation.run(folder, sys.argv[2:]))
"""
FROZEN_MACHINE = """
import subprocess
from tests.real.nodes import isolation
cgroup = isolation.Cgroup("machine")
cgroup.create()
script = f"mount -t tmpfs tmpfs {isolation.own_folder()} && echo && sleep 600"
machine = subprocess.Popen([*cgroup.prefix(), "sh", "-c", script], stdout=subprocess.PIPE)
assert machine.stdout.readline()
cgroup.set("freezer.state", "FROZEN")
print("frozen")
machine.wait()
"""


def test_only_route_leads_to_the_instances_and_the_exit_code_is_passed_on(tmp_path):
    command = [sys.executable, "-c", OUTSIDE, tmp_path, "sh", "-c", "ip route; exit 3"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert [line.split()[:3] for line in done.stdout.splitlines()] == [["10.42.0.0/16", "dev", "vpc"]]
    assert done.returncode == 3
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_no_cgroup_mount_or_file_is_left_after_a_signal(tmp_path, number):
    command = [sys.executable, "-c", OUTSIDE, tmp_path, sys.executable, "-c", FROZEN_MACHINE]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as outside:
        try:
            assert outside.stdout.readline() == "frozen\n"
            [folder] = tmp_path.iterdir()
            cgroups = Cgroup(folder.name).folders
            assert {(path / "machine").exists() for path in cgroups} == {True}
        finally:
            outside.send_signal(number)
    wait_until("end of the janitor", lambda: not folder.exists())
    assert not any(path.exists() for path in cgroups)
    assert folder.name not in Path("/proc/mounts").read_text()
