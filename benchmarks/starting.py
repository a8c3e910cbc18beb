"""From a pending pod to a running one, on real nodes that install real packages and pull from a real registry.

The previous release and this tree take turns on one cluster, each with the settings that its installer writes. This
tree also launches nodes from a base image. EC2's launch and the kernel's boot take no time here.
`make bench-start` runs it.
"""

import argparse
import os
import re
import shlex
import signal
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from agent.model import names
from benchmarks.report import RATIO, Row, machine, table
from tests.real.nodes import aws, images
from tests.real.nodes.cloud_image.cluster import SETTINGS, add_settings, pulled, start, wait_for_baked_image
from tests.real.nodes.cluster import Cluster
from tests.real.nodes.commands import say
from tests.real.nodes.manifests import node_class, node_pool, workload

PREVIOUS, PLAIN, BAKED = "previous release", "base image", "baked image"
BOUNDS = {PLAIN: 0.75, BAKED: 0.33}
"""For the time from systemd's start until the pod is bound, as a share of the previous release's."""
STEPS = {
    "userData starts": "^console .*phase=identity",
    "packages installed": "^console .*phase=containerd",
    "node registered": "^nodes {node} ",
    "node ready": "^nodes {node} Ready",
    "pod bound": r"^pods default shop.* {node} \S+ \S+$",  # the next column is the nominated node
    "pod running": "^pods default shop.* Running .* {node} ",
}
"""The line of the timeline that ends each step."""
TIMELINES = Path("build/starting")
type Timeline = list[tuple[float, str]]
type Run = dict[str, float]
"""Seconds, by what they measure."""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("rounds", type=int, nargs="?", default=3)
    rounds = parser.parse_args().rounds
    runs: dict[str, list[Run]] = {PREVIOUS: [], PLAIN: [], BAKED: []}
    TIMELINES.mkdir(parents=True, exist_ok=True)
    with start() as cluster:
        aws.EC2.delays(shutting_down=0)
        _install(cluster, "previous", images.previous_release())
        _install(cluster, "current")
        _add_pools(cluster)
        wait_for_baked_image(cluster, "baked")
        for number in range(1, rounds + 1):
            runs[BAKED].append(_start_a_pod(cluster, "baked", f"baked-{number}"))
            runs[PLAIN].append(_start_a_pod(cluster, "plain", f"plain-{number}"))
            with _previous_release(cluster):
                runs[PREVIOUS].append(_start_a_pod(cluster, "plain", f"previous-{number}"))
    bound = {way: [run["pod bound"] for run in runs[way]] for way in runs}
    rows = [Row(f"pod bound, {way}", tuple(bound[way]), "s", digits=1) for way in runs]
    for way, limit in BOUNDS.items():
        shares = tuple(now / before for now, before in zip(bound[way], bound[PREVIOUS], strict=True))
        rows.append(Row(f"{way}, relative to the previous release", shares, RATIO, limit))
    print(f"\n{machine()}\n\n{_medians(runs)}\n\n{table(rows)}\n\nEach node's timeline is in {TIMELINES}")
    return 1 if any(row.fails for row in rows) else 0


def _install(cluster: Cluster, name: str, release: Path | None = None) -> None:
    """Install a release with new settings, and keep both under this name for ``_switch``."""
    cluster.run(f"rm -f {SETTINGS}")
    cluster.install(release)
    add_settings(cluster)
    cluster.run(f"cp {SETTINGS} /root/{name}.yaml; cp -P /opt/joinery/venv /root/{name}")


def _switch(cluster: Cluster, name: str, meanwhile: str = "true") -> None:
    cluster.run(f"""systemctl stop joinery
        cp /root/{name}.yaml {SETTINGS}; cp -PT /root/{name} /opt/joinery/venv
        {meanwhile}
        joinery install; systemctl start joinery""")
    cluster.wait_until_all_is_well()


@contextmanager
def _previous_release(cluster: Cluster) -> Iterator[None]:
    """Run it until the block ends. It does not bake, so it would erase what the class has noted of its image."""
    record = cluster.get("ec2nodeclasses")["baked"]["metadata"]["annotations"][names.BAKES]
    _switch(cluster, "previous")
    yield
    _switch(cluster, "current", f"kubectl annotate --overwrite ec2nodeclass baked {names.BAKES}={shlex.quote(record)}")
    wait_for_baked_image(cluster, "baked")


def _add_pools(cluster: Cluster) -> None:
    """Add the pools `baked` and `plain` with a class each. The first bake would wait for a node, so it is asked for."""
    for name in ("baked", "plain"):
        nodes, pool = node_class(may_bake=name == "baked"), node_pool(["m6i.large"], consolidateAfter="Never")
        nodes["metadata"] = pool["metadata"] = {"name": name}
        pool["spec"]["template"]["spec"]["nodeClassRef"]["name"] = name
        cluster.apply(nodes, pool)
    cluster.run(f"kubectl annotate ec2nodeclass baked {names.BAKE_NOW}=now")


def _start_a_pod(cluster: Cluster, pool: str, name: str) -> Run:
    """Time the way of one pod to a new node of the pool, save its timeline under this name, and remove the node."""
    cluster.wait("the termination of all launched instances", lambda: not cluster.bought(), pause=0.5)
    shop = pulled("shop", resources={"requests": {"cpu": "1", "memory": "1Gi"}})
    timeline: Timeline = []
    with ExitStack() as stack:
        for kind in ("pods", "nodes", "nodeclaims", "events"):
            watch = ["kubectl", "get", kind, "-A", "-o", "wide", "--watch-only" if kind == "events" else "--watch"]
            stack.enter_context(_noting(timeline, kind, cluster.control_plane.folder / "enter", *watch))
        cluster.wait("the watches", lambda: _first(timeline, "^pods ") and _first(timeline, "^nodes "), pause=0.5)
        cluster.apply(workload("shop", 1, shop, nodeSelector={names.NODEPOOL: pool}))
        [bought] = cluster.wait("the launch", cluster.bought, pause=0.5)
        node = cluster.wait("the instance", lambda: cluster.machines.get(bought), pause=0.1)
        stack.enter_context(_noting(timeline, "console", "tail", "-F", "-s", "0.05", node.folder / "ec2/console"))
        steps = {step: pattern.format(node=node.id) for step, pattern in STEPS.items()}
        cluster.wait("the pod", lambda: _first(timeline, steps["pod running"]), pause=0.2)
    assert bool(node.builder) == (pool == "baked"), f"{node.id} has started from the wrong image"
    run = {"pod pending to launch": _first(timeline, "^nodeclaims .*aws:") - _first(timeline, "^pods default shop")}
    run |= {step: _first(timeline, pattern) - node.systemd_started_at for step, pattern in steps.items()}
    run["the node's CPU time"] = node.processor_seconds
    say(f"{name}: " + ", ".join(f"{what} {seconds:.1f}" for what, seconds in run.items()))
    for line in node.run("journalctl -q -o short-unix").splitlines():
        if logged := re.match(r"(\d+\.\d+) \S+ (.*)", line):
            timeline.append((float(logged[1]), f"journal {logged[2]}"))
    lines = (f"{at - node.systemd_started_at:6.2f} {text}\n" for at, text in sorted(timeline))
    (TIMELINES / f"{name}.txt").write_text("".join(lines))
    cluster.run("kubectl delete deployment shop --cascade=foreground; kubectl delete nodeclaims --all")
    return run


@contextmanager
def _noting(timeline: Timeline, source: str, *command: str | Path) -> Iterator[None]:
    """Add the lines that a command prints to the timeline, until the block ends."""

    def read() -> None:
        for line in process.stdout:
            timeline.append((time.time(), " ".join([source, *line.split()])))

    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    with subprocess.Popen(command, text=True, errors="replace", process_group=0, **pipes) as process:
        reader = threading.Thread(target=read)
        reader.start()
        try:
            yield
        finally:
            os.killpg(process.pid, signal.SIGKILL)
            reader.join()


def _first(timeline: Timeline, pattern: str) -> float | None:
    return next((at for at, text in timeline.copy() if re.search(pattern, text)), None)


def _medians(runs: dict[str, list[Run]]) -> str:
    """Return a Markdown table with a column for each way."""
    rows = [["median seconds", *runs], ["---"] * (len(runs) + 1)]
    rows += (
        [what, *(f"{statistics.median(run[what] for run in way):.1f}" for way in runs.values())]
        for what in runs[BAKED][0]
    )
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


if __name__ == "__main__":
    sys.exit(main())
