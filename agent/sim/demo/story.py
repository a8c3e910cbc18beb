"""The steps of `joinery demo`, which shows Joinery at work without an AWS account.

The real daemon runs against the sandbox, a simulated AWS and cluster. The cluster begins with *fixed* nodes, which
Joinery did not launch. The demo then acts as a user whose "scan worker" pods process a queue:

1. It starts the daemon, and applies a NodePool.
2. It creates the scan workers, for which Joinery launches nodes.
3. It scales them to half, and Joinery consolidates the nodes.
4. It scales them to zero, and Joinery removes the nodes.
5. It prints the bill, and checks the outcome.

Each step prints the command that a user would type, does the same itself, and waits for the result.
Prices are integers in nano-dollars (10^-9 USD).
"""

import math
import textwrap
import time
from collections.abc import Callable
from typing import Final

import msgspec

from agent.model import names
from agent.sim.aws.prices import simulated_price
from agent.sim.aws.subprocess_client import REGION, ListedInstance
from agent.sim.controllers.input_and_output import Manifest, is_condition_true, is_terminating
from agent.sim.demo.bill import HOURS_PER_MONTH, Bill, format_dollars
from agent.sim.demo.checks import DemoObservations, NodeFingerprint, evaluate_checks, fingerprint_fixed_nodes
from agent.sim.demo.daemon_log import DaemonLogFollower
from agent.sim.demo.terminal import Terminal
from agent.sim.machines.environment import NODES, PODS
from agent.sim.machines.hardware import vcpus_and_memory
from agent.sim.sandbox import Sandbox, SandboxFailed, create_objects, is_launched_by_joinery, list_nodeclaims

_NODE_POOLS_PATH: Final = "/apis/karpenter.sh/v1/nodepools"
_DEPLOYMENT_PATH: Final = "/apis/apps/v1/namespaces/default/deployments/scan-worker"
"""The Deployment of examples/scan-workers.yaml. The printed commands and messages assume that file, too."""
_POLL_SECONDS: Final = 0.2
_MIB_PER_GIB: Final = 1024
_WRAP_COLUMNS: Final = 100
_MAX_NAMES_PER_TYPE: Final = 5
"""How many fixed nodes of each instance type are listed by name. The others are only counted."""
_DESCRIPTION_BY_BOOT_PHASE: Final = {
    "begin": "it started from user data that holds no secret",
    "system": "it prepared its system for Kubernetes",
    "certificate": "it read the token from SSM and asked for a certificate, which joinery approved",
    "user-script": "it ran the script of its EC2NodeClass",
    "joined": "it became a node of the cluster",
}
"""The main phases of an instance's boot script, in their order. The script prints each as ``phase=NAME``."""


class DemoScript(msgspec.Struct, frozen=True):
    """The manifests that the demo applies, and its timeout."""

    pool_manifests: list[Manifest]
    """The NodePool and its EC2NodeClass."""
    workload_manifests: list[Manifest]
    """The first must be the scan workers' Deployment, and its pods must have its name as their ``app`` label."""
    timeout_seconds: float = 120.0
    """The timeout of each wait, in seconds."""

    @property
    def deployment(self) -> Manifest:
        return self.workload_manifests[0]

    @property
    def worker_count(self) -> int:
        """The number of scan worker pods after the scale-up."""
        return int(self.deployment["spec"]["replicas"])

    @property
    def node_pool(self) -> Manifest:
        return next(manifest for manifest in self.pool_manifests if manifest["kind"] == "NodePool")

    @property
    def node_pool_name(self) -> str:
        return str(self.node_pool["metadata"]["name"])


class DemoRunner:
    """Plays the demo on a running sandbox. Call ``run`` once to run all of it."""

    def __init__(self, sandbox: Sandbox, script: DemoScript, terminal: Terminal) -> None:
        self._sandbox = sandbox
        self._script = script
        self._terminal = terminal
        self._daemon_log = DaemonLogFollower(sandbox, terminal)
        self._bill = Bill()
        """The launched instances. Only ``_wait`` updates it."""
        self._fixed_names = frozenset(spec.name for spec in sandbox.fixed)
        self._fixed_nodes_before: dict[str, NodeFingerprint] = {}
        self._node_of_each_peak_worker: list[str] = []
        """A node name for each scan worker at the *peak*, after the scale-up. A node's name is its instance ID."""

    def run(self) -> bool:
        """Play all steps, print the bill and the final checks, and return whether all checks passed."""
        try:
            self._show_fixed_nodes()
            self._start_daemon_and_pool()
            self._scale_up()
            self._scale_to_half()
            self._scale_to_zero()
        except SandboxFailed as error:
            # The bill and the checks still follow, and show how far the demo got.
            self._terminal.say(str(error), "bad")
        self._show_bill()
        return self._run_checks()

    # The steps

    def _show_fixed_nodes(self) -> None:
        """Wait for the fixed nodes to join, record their state, and print a table of them with their prices."""
        count = len(self._fixed_names)
        self._wait(f"{count} fixed nodes join", until=lambda: self._sandbox.ready_fixed_count() == count)
        self._sandbox.create_demo_workloads()
        self._wait("the team's services start", until=self._sandbox.are_demo_pods_ready)
        self._fixed_nodes_before = self._fixed_node_fingerprints()

        self._terminal.say(f"a small team's cluster: {count} fixed nodes, tainted domain=<name> except for two workers")
        self._terminal.table(self._fixed_node_rows())
        hourly_price = sum(_on_demand_price(spec.instance_type) for spec in self._sandbox.fixed)
        self._terminal.note(f"together {format_dollars(hourly_price)} an hour, even when the queue is empty")

    def _start_daemon_and_pool(self) -> None:
        """Start the daemon, apply the NodePool, and wait until the pool is ready and a bootstrap token is published."""
        self._terminal.command(
            "joinery run", "the real daemon: its own process, its own permissions, AWS and API over HTTP"
        )
        self._sandbox.start_daemon()

        self._terminal.command("kubectl apply -f examples/worker-scalable.yaml", "what it may launch")
        create_objects(self._sandbox.api, self._script.pool_manifests)
        pool_name = self._script.node_pool_name
        self._wait(f"NodePool {pool_name} gets ready", until=self._is_pool_ready)
        limits = self._script.node_pool["spec"].get("limits") or {}
        limits_text = " and ".join(f"{amount} {resource}" for resource, amount in sorted(limits.items()))
        self._terminal.say(f"NodePool {pool_name} is ready; it may grow to {limits_text or 'any size'}")

        self._wait("a bootstrap token is published", until=lambda: bool(self._daemon_log.events("token.rotated")))
        self._terminal.say("a bootstrap token for new instances is in SSM Parameter Store")

    def _scale_up(self) -> None:
        """Create the scan workers, wait until they run on new nodes, and print those nodes and their prices."""
        worker_count = self._script.worker_count
        self._terminal.command("kubectl apply -f examples/scan-workers.yaml", "the queue fills")
        create_objects(self._sandbox.api, self._script.workload_manifests)
        self._wait("the scheduler looks for nodes", until=lambda: len(self._unschedulable_workers()) == worker_count)
        self._terminal.say(f"{worker_count} scan workers of 1 CPU and 2 GiB are unschedulable")
        self._show_scheduler_message()

        self._wait("joinery collects pending pods for a second, then launches", until=self._are_all_nodeclaims_launched)
        self._wait(
            "instances boot and join: ",
            until=lambda: len(self._ready_workers()) == worker_count,
            progress=lambda: f"instances boot and join: {self._describe_boot_progress()}",
        )
        self._node_of_each_peak_worker = [str(pod["spec"]["nodeName"]) for pod in self._ready_workers()]

        node_count = len(set(self._node_of_each_peak_worker))
        self._terminal.say(f"{worker_count} of {worker_count} scan workers run, on {node_count} new nodes", "good")
        self._terminal.table(self._launched_node_rows())
        hourly_price = self._bill.hourly_nano(self._node_of_each_peak_worker)
        price_per_pod = hourly_price // worker_count
        self._terminal.note(
            f"together {format_dollars(hourly_price)} an hour, {format_dollars(price_per_pod)} for each pod"
        )
        self._show_boot_phases()

    def _scale_to_half(self) -> None:
        """Scale the scan workers to half, allow consolidation at once, and wait until they run on cheaper nodes."""
        replicas = math.ceil(self._script.worker_count / 2)
        self._terminal.command(
            f"kubectl scale deployment scan-worker --replicas={replicas}", "half of the queue is done"
        )
        self._sandbox.api.merge_patch(_DEPLOYMENT_PATH, {"spec": {"replicas": replicas}})
        self._wait("pods end", until=lambda: len(self._workers()) == replicas)
        price_before = self._current_hourly_price()
        self._terminal.say(f"{replicas} pods are left, scattered over nodes for {format_dollars(price_before)} an hour")

        self._allow_immediate_consolidation()
        self._wait("pods are rescheduled to cheaper nodes", until=lambda: self._is_consolidated(replicas, price_before))
        price_after = self._current_hourly_price()
        node_count = len({str(pod["spec"]["nodeName"]) for pod in self._ready_workers()})
        nodes_text = "one node" if node_count == 1 else f"{node_count} nodes"
        self._terminal.say(
            f"they run on {nodes_text} for {format_dollars(price_after)} an hour "
            f"instead of {format_dollars(price_before)}",
            "good",
        )

    def _allow_immediate_consolidation(self) -> None:
        pool_name = self._script.node_pool_name
        patch = {"spec": {"disruption": {"consolidateAfter": "0s"}}}
        patch_json = msgspec.json.encode(patch).decode()
        self._terminal.command(
            f"kubectl patch nodepool {pool_name} --type merge -p '{patch_json}'", "consolidate without waiting"
        )
        self._sandbox.api.merge_patch(f"{_NODE_POOLS_PATH}/{pool_name}", patch)

    def _scale_to_zero(self) -> None:
        """Scale the scan workers to zero, and wait until all of Joinery's instances and NodeClaims are gone."""
        self._terminal.command("kubectl scale deployment scan-worker --replicas=0", "the queue is empty")
        self._sandbox.api.merge_patch(_DEPLOYMENT_PATH, {"spec": {"replicas": 0}})
        self._wait("pods end", until=lambda: not self._workers())
        self._terminal.say("no pod is left")
        self._wait("nodes are removed", until=self._are_all_nodes_removed, progress=self._describe_scale_down_progress)
        self._terminal.say("nodes drained, terminated and deleted: the cluster is as it was", "good")

    def _show_bill(self) -> None:
        """Print each launched instance's cost, the total, and what the nodes of the peak would cost in a month."""
        now = time.monotonic()
        if not self._bill.entries:
            return
        self._terminal.heading("The bill")
        self._terminal.table(self._bill_rows(now))
        total_cost = self._bill.cost_nano(now)
        self._terminal.note(
            f"this queue: {format_dollars(total_cost)} (EC2 bills by the second, one minute minimum)", "money"
        )

        peak_price = self._bill.hourly_nano(self._node_of_each_peak_worker)
        if not peak_price:
            return  # the demo failed before the scan workers ran
        per_hour = format_dollars(peak_price)
        per_month = format_dollars(peak_price * HOURS_PER_MONTH, digits=2)
        self._terminal.note(
            f"the same nodes, always on: {per_hour} an hour, {per_month} a month, without disks and CPU credits",
            "money",
        )

    def _run_checks(self) -> bool:
        """Print the final checks, and return whether all of them passed."""
        self._terminal.heading("Final checks")
        results = evaluate_checks(self._collect_observations())
        for check in results:
            verdict = self._terminal.paint("ok", "good") if check.passed else self._terminal.paint("NOT SO", "bad")
            details = "" if check.passed else f": {check.found}"
            self._terminal.line(f"  {verdict}  {check.description}{details}")
        return all(check.passed for check in results)

    # Waiting

    def _wait(self, description: str, until: Callable[[], bool], progress: Callable[[], str] | None = None) -> None:
        """Poll until ``until`` returns true. Meanwhile, print the daemon's events and update the bill.

        ``description`` names the wait in the timeout's message, and on the progress line unless ``progress`` is given.

        Raises ``SandboxFailed`` on timeout, or if the daemon or a part of the sandbox has stopped.
        """
        timeout_seconds = self._script.timeout_seconds
        deadline = time.monotonic() + timeout_seconds
        while True:
            self._sandbox.check()
            if exit_message := self._sandbox.daemon_exit_message():
                raise SandboxFailed(exit_message)
            self._daemon_log.print_new_events()
            self._update_bill()

            if until():
                # The event that ended the wait may have been logged just now. Print it before the caller's message.
                self._daemon_log.print_new_events()
                return
            if time.monotonic() >= deadline:
                hints = self._daemon_log.describe_last_events() + self._describe_read_error()
                raise SandboxFailed(f"after {timeout_seconds:.0f} s still waiting: {description}{hints}")
            self._terminal.progress(description if progress is None else progress())
            time.sleep(_POLL_SECONDS)

    def _update_bill(self) -> None:
        newly_ended = self._bill.update(self._launched_instances(), time.monotonic())
        for entry in newly_ended:
            self._terminal.say(f"{entry.instance.id} ({entry.instance.type}) shuts down; EC2 stops billing it")

    def _describe_read_error(self) -> str:
        """Return the last read error of the sandbox's controllers as a suffix for a message, or "" if there is none."""
        error = self._sandbox.controllers.last_read_error
        return f"; the sandbox could not read {error}" if error else ""

    def _is_pool_ready(self) -> bool:
        pool = msgspec.json.decode(self._sandbox.api.get(f"{_NODE_POOLS_PATH}/{self._script.node_pool_name}"))
        return is_condition_true(pool, "Ready")

    def _are_all_nodeclaims_launched(self) -> bool:
        """Return whether there are NodeClaims, and each has an instance."""
        nodeclaims = list_nodeclaims(self._sandbox.api)
        return bool(nodeclaims) and all((nodeclaim.get("status") or {}).get("providerID") for nodeclaim in nodeclaims)

    def _is_consolidated(self, replicas: int, price_before: int) -> bool:
        """Return whether all ``replicas`` run on settled nodes, at no higher a price per pod than at the peak.

        ``price_before`` is the hourly price of the peak's nodes. The number of nodes does not matter, because one large
        node costs as much as several small ones.
        """
        nodeclaims = list_nodeclaims(self._sandbox.api)
        are_nodes_settled = all(
            is_condition_true(claim, "Initialized") and not is_terminating(claim) for claim in nodeclaims
        )
        # This is current price / replicas <= price_before / worker_count, multiplied out to stay in integers.
        is_cheap_enough = self._current_hourly_price() * self._script.worker_count <= price_before * replicas
        return len(self._ready_workers()) == replicas and are_nodes_settled and is_cheap_enough

    def _are_all_nodes_removed(self) -> bool:
        if any(instance.alive for instance in self._launched_instances()):
            return False
        return not list_nodeclaims(self._sandbox.api)

    def _describe_boot_progress(self) -> str:
        """Return a progress line with each launched instance's boot phase or EC2 state, and the count of ready pods."""
        booting = []
        not_booting = []
        for instance in sorted(self._launched_instances(), key=lambda instance: instance.id):
            # Only a running instance has a simulated machine.
            machine = self._sandbox.machine_runner.machines.get(instance.id)
            if machine is None:
                not_booting.append(f"{instance.type} {instance.state}")
            else:
                booting.append(f"{instance.type} {machine.boot.phase}")
        return ", ".join([*booting, *not_booting]) + f"; {len(self._ready_workers())} pods run"

    def _describe_scale_down_progress(self) -> str:
        """Return a progress line with the number of empty nodes, the cost so far, and what blocks their removal."""
        node_count = sum(instance.alive for instance in self._launched_instances())
        blocker = self._daemon_log.latest_blocker()
        cost = format_dollars(self._bill.cost_nano(time.monotonic()))
        return f"{node_count} empty nodes, {cost} so far; {blocker or 'waiting for joinery'}"

    # Reading the sandbox

    def _launched_instances(self) -> list[ListedInstance]:
        """Return the instances that Joinery launched, including the terminated ones."""
        return [instance for instance in self._sandbox.ec2.listed() if is_launched_by_joinery(instance.tags)]

    def _current_hourly_price(self) -> int:
        """Return the combined price of the launched instances that were alive at the last poll of ``_wait``."""
        return sum(entry.hourly_nano for entry in self._bill.entries.values() if not entry.has_ended)

    def _workers(self) -> list[Manifest]:
        """Return the scan worker pods, including the terminating ones."""
        app = self._script.deployment["metadata"]["name"]
        pods = self._sandbox.controllers.cache.items(PODS)
        return [pod for pod in pods if (pod["metadata"].get("labels") or {}).get("app") == app]

    def _unschedulable_workers(self) -> list[Manifest]:
        # An unbound pod has no conditions until the scheduler has rejected it.
        unbound_pods = (pod for pod in self._workers() if not pod["spec"].get("nodeName"))
        return [pod for pod in unbound_pods if pod.get("status", {}).get("conditions")]

    def _ready_workers(self) -> list[Manifest]:
        return [pod for pod in self._workers() if is_condition_true(pod, "Ready")]

    def _fixed_node_fingerprints(self) -> dict[str, NodeFingerprint]:
        return fingerprint_fixed_nodes(self._sandbox.controllers.cache.items(NODES), self._fixed_names)

    def _collect_observations(self) -> DemoObservations:
        instances = tuple(self._sandbox.ec2.listed())
        cache = self._sandbox.controllers.cache
        fixed_instance_ids = frozenset(
            instance.id
            for instance in instances
            if instance.tags.get(names.TAG_NAME) in self._fixed_names and not is_launched_by_joinery(instance.tags)
        )
        return DemoObservations(
            worker_count=self._script.worker_count,
            worker_nodes=frozenset(self._node_of_each_peak_worker),
            running_worker_count=len(self._node_of_each_peak_worker),
            fixed_before=self._fixed_nodes_before,
            fixed_after=self._fixed_node_fingerprints(),
            instances=instances,
            fixed_instance_ids=fixed_instance_ids,
            nodeclaims=tuple(_name_of(nodeclaim) for nodeclaim in list_nodeclaims(self._sandbox.api)),
            nodes=frozenset(_name_of(node) for node in cache.items(NODES)),
            pending_pods=tuple(_name_of(pod) for pod in cache.items(PODS) if not pod["spec"].get("nodeName")),
        )

    # Details and tables

    def _show_scheduler_message(self) -> None:
        """Print why the scan workers are unschedulable. At least one of them must be."""
        pod = self._unschedulable_workers()[0]
        scheduled_condition = pod["status"]["conditions"][-1]
        for line in textwrap.wrap(f"scheduler: {scheduled_condition['message']}", _WRAP_COLUMNS):
            self._terminal.note(line)

    def _show_boot_phases(self) -> None:
        """Print how the first launched instance joined, from the phases on its console."""
        first_entry = next(iter(self._bill.entries.values()))
        instance_id = first_entry.instance.id
        console_words = self._sandbox.console(instance_id).split()
        descriptions = (text for phase, text in _DESCRIPTION_BY_BOOT_PHASE.items() if f"phase={phase}" in console_words)
        self._terminal.line()
        self._terminal.note(f"How {instance_id} joined, according to its console:")
        for number, description in enumerate(descriptions, start=1):
            self._terminal.note(f"  {number}. {description}")
        self._terminal.line()

    def _fixed_node_rows(self) -> list[tuple[str, ...]]:
        """Return a header, and a row for each instance type of the fixed nodes, with the most expensive first."""
        names_by_type: dict[str, list[str]] = {}
        for spec in self._sandbox.fixed:
            names_by_type.setdefault(spec.instance_type, []).append(spec.name)

        rows: list[tuple[str, ...]] = [("TYPE", "VCPU", "GIB", "EACH", "NODES")]
        for instance_type in sorted(names_by_type, key=_on_demand_price, reverse=True):
            vcpus, memory_mib = vcpus_and_memory(instance_type)
            price_text = f"{format_dollars(_on_demand_price(instance_type))}/h"
            names_text = _abbreviate_names(names_by_type[instance_type])
            rows.append((instance_type, str(vcpus), str(memory_mib // _MIB_PER_GIB), price_text, names_text))
        return rows

    def _launched_node_rows(self) -> list[tuple[str, ...]]:
        """Return a header, and a row for each launched instance with its size, price and number of scan workers."""
        rows: list[tuple[str, ...]] = [("TYPE", "VCPU", "GIB", "PRICE", "PODS", "NODE")]
        for entry in self._bill.entries.values():
            instance = entry.instance
            vcpus, memory_mib = vcpus_and_memory(instance.type)
            memory_gib = memory_mib // _MIB_PER_GIB
            price_text = f"{format_dollars(entry.hourly_nano)}/h"
            pod_count = self._node_of_each_peak_worker.count(instance.id)
            rows.append((instance.type, str(vcpus), str(memory_gib), price_text, str(pod_count), instance.id))
        return rows

    def _bill_rows(self, now: float) -> list[tuple[str, ...]]:
        """Return a header, and a row for each launched instance with its cost until ``now``, a monotonic time."""
        rows: list[tuple[str, ...]] = [("TYPE", "INSTANCE", "PAID FOR", "PRICE", "COST")]
        for entry in self._bill.entries.values():
            billed_text = f"{entry.billed_seconds(now):.0f} s"
            price_text = f"{format_dollars(entry.hourly_nano)}/h"
            cost_text = format_dollars(entry.cost_nano(now), digits=5)
            rows.append((entry.instance.type, entry.instance.id, billed_text, price_text, cost_text))
        return rows


def _on_demand_price(instance_type: str) -> int:
    """Return the price per hour. It is the same in every zone."""
    return simulated_price(REGION, instance_type, "", "on-demand")


def _abbreviate_names(node_names: list[str]) -> str:
    """Return a text such as "a, b, c, d, e and 2 more"."""
    listed = ", ".join(node_names[:_MAX_NAMES_PER_TYPE])
    omitted_count = len(node_names) - _MAX_NAMES_PER_TYPE
    return f"{listed} and {omitted_count} more" if omitted_count > 0 else listed


def _name_of(manifest: Manifest) -> str:
    return str(manifest["metadata"]["name"])
