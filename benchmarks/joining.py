"""From the first line of our template's userData to a Ready node, with a real kubelet.

That covers the token from Parameter Store, `kubeadm join` and the certificate. The bound of 10 s includes 3 s for the
simulated pod network, and a restart of the kubelet because the cluster uses cgroupfs. Packages are at hand and no image
is pulled, so a real instance's boot and downloads come on top.
"""

import time
from collections.abc import Iterator

from benchmarks.cluster import Bench, Daemon
from benchmarks.report import Row
from tests.real.cluster.instance import Instance

RUNS = 5
SECONDS = 10
"""Includes three seconds for the simulated pod network, and a restart of the kubelet for the cluster's cgroupfs."""


def measure(bench: Bench) -> Iterator[Row]:
    """One machine after another joins; its certificate is approved by the daemon."""
    with Daemon(bench) as daemon:
        daemon.settle()
        took = tuple(_once(bench, n) for n in range(RUNS))
    yield Row(f"script start to node Ready, real kubelet, {bench.size}", took, "s", SECONDS)


def _once(bench: Bench, number: int) -> float:
    stack = bench.stack
    where = ("--settings", str(bench.folder / "agent.yaml"), "--kubeconfig", str(stack.kubeconfig))
    script = stack.joinery("userdata", "render", "--script", "default", *where)
    facts = stack.run_base_instance()
    folder = bench.folder / f"instance-{number}"
    instance = Instance(facts, script.encode(), folder, ssm_endpoint=stack.ec2.endpoint)
    began = time.monotonic()
    instance.boot()
    try:
        stack.control_plane.wait_ready(facts.instance_id)
        took = time.monotonic() - began
        instance.wait_exit()
    finally:
        instance.terminate()
        stack.ec2.apply_action("terminate", facts.instance_id)
    stack.control_plane.kubectl("delete", "node", facts.instance_id)
    return took
