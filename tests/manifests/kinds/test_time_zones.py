"""Pools on a machine without time zone data, such as a minimal Debian."""

import os
import subprocess

from agent.sim.daemon_process import JOINERY_COMMAND
from tests.docs.pages import ROOT


def test_a_pool_that_names_no_time_zone_needs_no_time_zone_data():
    command = [*JOINERY_COMMAND, "check", "-f", ROOT / "examples/worker-scalable.yaml"]
    done = subprocess.run(command, env=os.environ | {"PYTHONTZPATH": ""}, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
