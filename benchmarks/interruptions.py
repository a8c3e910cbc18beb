"""From EC2's notice to the taint on the node, of one node at a time and of two hundred at once.

The daemon is the real one, as a process of its own, on the sandbox's API server and EC2. These are in Python and share
the machine with it: what is measured is more theirs than its own, so its own share is told beside.
"""

import tempfile
import time
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
import pytest

from agent.aws.session import AwsSession
from agent.model import names
from agent.sim.aws.subprocess_client import REGION
from agent.sim.daemon_process import DaemonProcess
from agent.sim.machines.environment import NODES, MachineTimings
from agent.sim.sandbox import CLUSTER, QUEUE, Sandbox
from benchmarks.notices import Notices
from benchmarks.process import cpu_seconds
from benchmarks.report import Row
from tests.daemon.interruptions.fleet import Fleet, Member
from tests.real.cluster.processes import wait_until

RUNS = 7
AT_ONCE = 200
LONGEST_SECONDS = 600.0
NO_MACHINES = MachineTimings(ec2_poll=86_400.0)
"""Nothing boots: to look for machines that should keeps the sandbox's EC2 busy, with many of them most of the time."""


def measure() -> Iterator[Row]:
    """The nodes are objects only: nothing boots, and no pods have to leave."""
    with (
        tempfile.TemporaryDirectory(prefix="joinery-bench-") as folder,
        Sandbox(Path(folder) / "sandbox", fixed=(), timings=NO_MACHINES) as sandbox,
        Notices() as notices,
        pytest.MonkeyPatch.context() as patch,
    ):
        for name, value in sandbox.ec2.environment.items():
            patch.setenv(name, value)
        session = AwsSession(REGION)
        # Notices go another way, and what is told of each launch would pile up in it.
        session.client("sqs").delete_queue(QueueUrl=session.client("sqs").get_queue_url(QueueName=QUEUE)["QueueUrl"])
        fleet = Fleet(sandbox.api, session, sandbox.seeded["subnets"], CLUSTER)
        many = [fleet.add() for _ in range(AT_ONCE)]
        alone = [fleet.add() for _ in range(RUNS)]
        session.close()
        daemon = _daemon(sandbox, notices)
        try:
            wait_until("the daemon to become leader", lambda: daemon.events("lease.leading"), timeout=LONGEST_SECONDS)
            yield Row("interruption notice to taint", tuple(_tainted(sandbox, notices, [m]) for m in alone), "s", 5)
            before = cpu_seconds(daemon.process.pid)
            yield Row(f"{AT_ONCE} notices at once to the last taint", (_tainted(sandbox, notices, many),), "s", 10)
            spent = cpu_seconds(daemon.process.pid) - before
            yield Row(f"{AT_ONCE} notices at once: the daemon's CPU time until then", (spent,), "s")
        finally:
            daemon.stop()


def _daemon(sandbox: Sandbox, notices: Notices) -> DaemonProcess:
    arguments = ["run", "--settings", str(sandbox.settings), "--kubeconfig", str(sandbox.daemon_kubeconfig)]
    environment = sandbox.environment | {"AWS_ENDPOINT_URL_SQS": notices.endpoint}
    return DaemonProcess(arguments, environment, sandbox.folder / "joinery.log")


def _tainted(sandbox: Sandbox, notices: Notices, members: Sequence[Member]) -> float:
    """Seconds from the notices to the last taint. A node that has gone by then was tainted before."""
    began = time.monotonic()
    notices.send(_warning(member.instance) for member in members)
    waiting = {member.instance for member in members}
    while waiting:
        # A view that is kept by a watch: to list all nodes again and again would hold up who is measured.
        view = sandbox.controllers.cache
        waiting = {name for name in waiting if (node := view.get(NODES, name)) is not None and not _is_tainted(node)}
        if time.monotonic() - began > LONGEST_SECONDS:
            raise TimeoutError(f"{len(waiting)} of {len(members)} nodes were not tainted")
        time.sleep(0.02)
    return time.monotonic() - began


def _warning(instance: str) -> str:
    event = {
        "source": "aws.ec2",
        "detail-type": "EC2 Spot Instance Interruption Warning",
        "time": f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}",
        "detail": {"instance-id": instance, "instance-action": "terminate"},
    }
    return msgspec.json.encode(event).decode()


def _is_tainted(node: dict[str, Any]) -> bool:
    return any(taint["key"] == names.DISRUPTED_TAINT for taint in node["spec"].get("taints", ()))
