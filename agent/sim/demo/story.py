"""The demo's story: the steps that it takes, what it waits for, and what it prints, the daemon's log included."""

import textwrap
import time
from collections.abc import Callable
from typing import Any, Final

import msgspec

from agent.kube.api import KubeApi
from agent.model import names
from agent.sim.aws.prices import price
from agent.sim.aws.subprocess_client import REGION, ListedInstance
from agent.sim.controllers.input_and_output import Manifest, is_true
from agent.sim.demo.bill import HOURS_PER_MONTH, Bill, dollars
from agent.sim.demo.checks import DemoObservations, checks, fixed_nodes
from agent.sim.demo.daemon_log import DaemonLogFollower
from agent.sim.demo.terminal import Terminal
from agent.sim.machines.environment import NODES, PODS
from agent.sim.machines.hardware import vcpus_and_memory
from agent.sim.sandbox import Sandbox, SandboxFailed, apply, claims, is_ours

POOLS: Final = "/apis/karpenter.sh/v1/nodepools"
DEPLOYMENT: Final = "/apis/apps/v1/namespaces/default/deployments/scan-worker"
LOOK_SECONDS: Final = 0.2
_GIB: Final = 1024
_WIDTH: Final = 100
_NAMED: Final = 5
"""How many nodes of each instance type are listed by name; the rest are only counted."""
_JOIN_STEPS: Final = {
    "begin": "it started from user data that holds no secret",
    "system": "it prepared its system for Kubernetes",
    "certificate": "it read the token from SSM and asked for a certificate, which joinery approved",
    "user-script": "it ran the script of its EC2NodeClass",
    "joined": "it became a node of the cluster",
}
"""The demo's words for the main phases of a machine's script, in their order."""


class DemoScript(msgspec.Struct, frozen=True):
    """The manifests that the demo applies, and the seconds that it waits for each step (``patience``)."""

    pool: list[Manifest]
    work: list[Manifest]
    patience: float = 120.0

    @property
    def workers(self) -> int:
        """The number of replicas of the scan worker Deployment."""
        return int(self.work[0]["spec"]["replicas"])

    @property
    def node_pool(self) -> Manifest:
        """The NodePool's manifest."""
        return next(m for m in self.pool if m["kind"] == "NodePool")


class DemoRunner:
    """Plays the demo on a running sandbox. Call ``tell`` to run all of it."""

    def __init__(self, sandbox: Sandbox, script: DemoScript, terminal: Terminal) -> None:
        self._sandbox = sandbox
        self._script = script
        self._terminal = terminal
        self._journal = DaemonLogFollower(sandbox, terminal)
        self._bill = Bill()
        self._fixed: frozenset[str] = frozenset(m.name for m in sandbox.fixed)
        self._fixed_before: dict[str, tuple[str, tuple[str, ...]]] = {}
        self._worker_nodes: list[str] = []

    def tell(self) -> bool:
        """Play the whole story, print the bill and the final checks, and return whether all checks passed."""
        try:
            self._show_fixed_nodes()
            self._start_daemon_and_pool()
            self._scale_up()
            self._scale_to_half()
            self._scale_to_zero()
        except SandboxFailed as error:
            self._terminal.say(str(error), "bad")
        self._show_bill()
        return self._run_checks()

    def _show_fixed_nodes(self) -> None:
        """Wait for the fixed nodes to join, record their state, and print a table of them with their prices."""
        count = len(self._fixed)
        self._wait(f"{count} fixed machines join", lambda: self._sandbox.fixed_ready() == count)
        self._sandbox.start_services()
        self._wait("the team's services start", self._sandbox.services_ready)
        self._fixed_before = self._fixed_nodes()
        self._terminal.say(f"a small team's cluster: {count} fixed nodes, tainted domain=<name> but for two workers")
        by_type: dict[str, list[str]] = {}
        for machine in self._sandbox.fixed:
            by_type.setdefault(machine.instance_type, []).append(machine.name)
        rows: list[tuple[str, ...]] = [("TYPE", "VCPU", "GIB", "EACH", "NODES")]
        total = 0
        for kind, listed in sorted(by_type.items(), key=lambda k: -price(REGION, k[0], "", "on-demand")):
            vcpus, memory = vcpus_and_memory(kind)
            each = price(REGION, kind, "", "on-demand")
            total += each * len(listed)
            more = len(listed) - _NAMED
            shown = ", ".join(listed[:_NAMED]) + (f" and {more} more" if more > 0 else "")
            rows.append((kind, str(vcpus), str(memory // _GIB), f"{dollars(each)}/h", shown))
        self._terminal.table(rows)
        self._terminal.note(f"together {dollars(total)} an hour, queue or no queue")

    def _start_daemon_and_pool(self) -> None:
        """Start the daemon, apply the NodePool, and wait until the pool is ready and a bootstrap token is published."""
        self._terminal.command("joinery run", "the real daemon: its own process, its own rights, AWS and API over HTTP")
        self._sandbox.start_daemon()
        self._terminal.command("kubectl apply -f examples/worker-scalable.yaml", "what it may buy")
        apply(self._sandbox.api, self._script.pool)
        name = self._script.node_pool["metadata"]["name"]
        self._wait(f"NodePool {name} gets ready", lambda: is_true(self._pool_object(name), "Ready"))
        limits = self._script.node_pool["spec"].get("limits") or {}
        said = " and ".join(f"{amount} {what}" for what, amount in sorted(limits.items()))
        self._terminal.say(f"NodePool {name} is ready; it may grow to {said or 'any size'}")
        self._wait("a bootstrap token is published", lambda: bool(self._journal.events("token.rotated")))
        self._terminal.say("a bootstrap token for new machines is in SSM Parameter Store")

    def _scale_up(self) -> None:
        """Create the scan workers, wait until they run on new nodes, and print those nodes and their prices."""
        workers = self._script.workers
        self._terminal.command("kubectl apply -f examples/scan-workers.yaml", "the queue fills")
        apply(self._sandbox.api, self._script.work)
        self._wait("the scheduler looks for nodes", lambda: len(self._pending_workers()) == workers)
        self._terminal.say(f"{workers} scan workers of 1 CPU and 2 GiB find no node")
        message = self._pending_workers()[0]["status"]["conditions"][-1]["message"]
        for line in textwrap.wrap(f"scheduler: {message}", _WIDTH):
            self._terminal.note(line)
        self._wait("joinery collects pending pods for a second, then buys", self._all_launched)
        self._wait("machines boot and join: ", lambda: len(self._running_workers()) == workers, self._boot_progress)
        self._worker_nodes = [str(p["spec"]["nodeName"]) for p in self._running_workers()]
        nodes = len(set(self._worker_nodes))
        self._terminal.say(f"{workers} of {workers} scan workers run, on {nodes} new nodes", "good")
        self._terminal.table(self._launched_rows())
        hourly = self._bill.hourly_nano(self._worker_nodes)
        self._terminal.note(f"together {dollars(hourly)} an hour, {dollars(hourly // workers)} for each pod")
        self._show_console()

    def _scale_to_half(self) -> None:
        """Scale the scan workers to half, end the wait of consolidation, and wait until they run on cheaper nodes."""
        left = -(-self._script.workers // 2)
        self._terminal.command(f"kubectl scale deployment scan-worker --replicas={left}", "half of the queue is done")
        self._sandbox.api.merge_patch(DEPLOYMENT, {"spec": {"replicas": left}})
        self._wait("pods end", lambda: len(self._workers()) == left)
        name, before = self._script.node_pool["metadata"]["name"], self._live_hourly_nano()
        self._terminal.say(f"{left} pods are left, scattered over nodes for {dollars(before)} an hour")
        wanted = {"spec": {"disruption": {"consolidateAfter": "0s"}}}
        text = msgspec.json.encode(wanted).decode()
        self._terminal.command(f"kubectl patch nodepool {name} --type merge -p '{text}'", "move pods without a wait")
        self._sandbox.api.merge_patch(f"{POOLS}/{name}", wanted)
        self._wait("pods move to cheaper nodes", lambda: self._is_consolidated(left, before))
        after = self._live_hourly_nano()
        nodes = len({str(p["spec"]["nodeName"]) for p in self._running_workers()})
        where = "one node" if nodes == 1 else f"{nodes} nodes"
        self._terminal.say(f"they run on {where} for {dollars(after)} an hour instead of {dollars(before)}", "good")

    def _is_consolidated(self, left: int, before: int) -> bool:
        """Return whether consolidation is done: ``left`` pods run, each at the price that it had in the full queue.

        ``before`` is the full queue's price in nano-dollars per hour. The number of nodes does not matter, because one
        large node costs as much as several small ones. No NodeClaim may still be starting or terminating.
        """
        held = claims(self._sandbox.api)
        moving = [c for c in held if c["metadata"].get("deletionTimestamp") or not is_true(c, "Initialized")]
        is_cheap = self._live_hourly_nano() * self._script.workers <= before * left
        return len(self._running_workers()) == left and not moving and is_cheap

    def _live_hourly_nano(self) -> int:
        """Return the combined price of the launched instances that are still alive, in nano-dollars per hour."""
        return sum(entry.hourly_nano for entry in self._bill.entries.values() if entry.ended is None)

    def _scale_to_zero(self) -> None:
        """Scale the scan workers to zero, and wait until all of Joinery's instances and NodeClaims are gone."""
        self._terminal.command("kubectl scale deployment scan-worker --replicas=0", "the queue is empty")
        self._sandbox.api.merge_patch(DEPLOYMENT, {"spec": {"replicas": 0}})
        self._wait("pods end", lambda: not self._workers())
        self._terminal.say("no pod is left")
        self._wait("", self._all_gone, self._scale_down_progress)
        self._terminal.say("drained, terminated, forgotten: the cluster is as it was", "good")

    def _show_console(self) -> None:
        """Tell how the first launched instance joined, from the phases on its console."""
        instance = next(iter(self._bill.entries.values())).instance.id
        console = self._sandbox.console(instance).split()
        steps = (words for phase, words in _JOIN_STEPS.items() if f"phase={phase}" in console)
        self._terminal.line()
        self._terminal.note(f"How {instance} joined, according to its console:")
        for number, words in enumerate(steps, 1):
            self._terminal.note(f"  {number}. {words}")
        self._terminal.line()

    def _show_bill(self) -> None:
        """Print each launched instance's cost, the total, and what the nodes of the full queue cost in a month."""
        now = time.monotonic()
        if not self._bill.entries:
            return
        self._terminal.heading("The bill")
        rows: list[tuple[str, ...]] = [("TYPE", "INSTANCE", "PAID FOR", "PRICE", "COST")]
        for entry in self._bill.entries.values():
            paid = f"{entry.seconds(now):.0f} s"
            each = f"{dollars(entry.hourly_nano)}/h"
            rows.append((entry.instance.type, entry.instance.id, paid, each, dollars(entry.nano(now), 5)))
        self._terminal.table(rows)
        spent, hourly = self._bill.nano(now), self._bill.hourly_nano(self._worker_nodes)
        self._terminal.note(f"this queue: {dollars(spent)} (EC2 bills by the second, a minute at least)", "money")
        if not hourly:
            return
        month = dollars(hourly * HOURS_PER_MONTH, 2)
        kept = f"the same nodes kept: {dollars(hourly)} an hour, {month} a month, without disks and CPU credits"
        self._terminal.note(kept, "money")

    def _run_checks(self) -> bool:
        """Print the final checks and return whether all of them hold."""
        self._terminal.heading("Is all as it should be?")
        found = checks(self._observations())
        for check in found:
            mark = self._terminal.paint("ok", "good") if check.holds else self._terminal.paint("NOT SO", "bad")
            self._terminal.line(f"  {mark}  {check.sentence}" + ("" if check.holds else f": {check.found}"))
        return all(check.holds for check in found)

    def _observations(self) -> DemoObservations:
        """Collect the observations for the final checks from EC2 and the cluster."""
        instances = tuple(self._sandbox.ec2.listed())
        cache = self._sandbox.controllers.cache
        tags = {m.name for m in self._sandbox.fixed}
        fixed = [i.id for i in instances if i.tags.get(names.TAG_NAME) in tags and not is_ours(i.tags)]
        return DemoObservations(
            workers=self._script.workers,
            ran=frozenset(self._worker_nodes),
            ran_count=len(self._worker_nodes),
            fixed_before=self._fixed_before,
            fixed_after=self._fixed_nodes(),
            instances=instances,
            fixed_instances=frozenset(fixed),
            claims=tuple(str(c["metadata"]["name"]) for c in claims(self._sandbox.api)),
            nodes=frozenset(str(n["metadata"]["name"]) for n in cache.items(NODES)),
            pending=tuple(str(p["metadata"]["name"]) for p in cache.items(PODS) if not p["spec"].get("nodeName")),
        )

    def _wait(self, what: str, until: Callable[[], bool], progress: Callable[[], str] = lambda: "") -> None:
        """Poll until ``until`` returns true, meanwhile printing progress and the daemon's events and updating the bill.

        Raises ``SandboxFailed`` if that takes too long, or if the daemon or a part of the sandbox has stopped.
        """
        end = time.monotonic() + self._script.patience
        while True:
            self._sandbox.check()
            if ended := self._sandbox.daemon_ended():
                raise SandboxFailed(ended)
            self._journal.tell()
            for entry in self._bill.update(self._launched_instances(), time.monotonic()):
                self._terminal.say(f"{entry.instance.id} ({entry.instance.type}) shuts down; EC2 bills it no more")
            if until():
                self._journal.tell()
                return
            if time.monotonic() >= end:
                why = self._journal.last_words() + self._controller_fault()
                raise SandboxFailed(f"after {self._script.patience:.0f} s still waiting: {what or 'nodes to go'}{why}")
            self._terminal.progress(what + progress())
            time.sleep(LOOK_SECONDS)

    def _controller_fault(self) -> str:
        fault = self._sandbox.controllers.fault
        return f"; the sandbox could not read {fault}" if fault else ""

    def _launched_instances(self) -> list[ListedInstance]:
        return [i for i in self._sandbox.ec2.listed() if is_ours(i.tags)]

    def _workers(self) -> list[Manifest]:
        app = self._script.work[0]["metadata"]["name"]
        cache = self._sandbox.controllers.cache
        return [p for p in cache.items(PODS) if (p["metadata"].get("labels") or {}).get("app") == app]

    def _pending_workers(self) -> list[Manifest]:
        return [p for p in self._workers() if p.get("status", {}).get("conditions") and not p["spec"].get("nodeName")]

    def _running_workers(self) -> list[Manifest]:
        return [p for p in self._workers() if is_true(p, "Ready")]

    def _all_launched(self) -> bool:
        held = claims(self._sandbox.api)
        return bool(held) and all((c.get("status") or {}).get("providerID") for c in held)

    def _all_gone(self) -> bool:
        return not any(i.alive for i in self._launched_instances()) and not claims(self._sandbox.api)

    def _boot_progress(self) -> str:
        """Return a progress line with each launched instance's boot phase and the number of running pods."""
        bought = {i.id: i for i in self._launched_instances()}
        machines = {k: m for k, m in self._sandbox.room.machines.items() if k in bought}
        said = [f"{bought[k].type} {m.boot.phase}" for k, m in sorted(machines.items())]
        said += [f"{i.type} {i.state}" for k, i in sorted(bought.items()) if k not in machines]
        return ", ".join(said) + f"; {len(self._running_workers())} pods run"

    def _scale_down_progress(self) -> str:
        """Return a progress line with the number of empty nodes, their cost so far, and why the daemon keeps them."""
        alive = sum(i.alive for i in self._launched_instances())
        kept = self._journal.kept()
        paid = dollars(self._bill.nano(time.monotonic()))
        return f"{alive} empty nodes, {paid} so far; {kept or 'waiting for joinery'}"

    def _pool_object(self, name: str) -> dict[str, Any]:
        return read(self._sandbox.api, f"{POOLS}/{name}")

    def _fixed_nodes(self) -> dict[str, tuple[str, tuple[str, ...]]]:
        return fixed_nodes(self._sandbox.controllers.cache.items(NODES), self._fixed)

    def _launched_rows(self) -> list[tuple[str, ...]]:
        """Return a table of the launched instances with their size, price and number of pods, header row first."""
        rows: list[tuple[str, ...]] = [("TYPE", "VCPU", "GIB", "PRICE", "PODS", "NODE")]
        for entry in self._bill.entries.values():
            vcpus, memory = vcpus_and_memory(entry.instance.type)
            pods = self._worker_nodes.count(entry.instance.id)
            each = f"{dollars(entry.hourly_nano)}/h"
            rows.append((entry.instance.type, str(vcpus), str(memory // _GIB), each, str(pods), entry.instance.id))
        return rows


def read(api: KubeApi, path: str) -> dict[str, Any]:
    """Read one Kubernetes object and return its decoded JSON."""
    found: dict[str, Any] = msgspec.json.decode(api.get(path))
    return found
