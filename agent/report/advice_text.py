"""Prints the advice of `joinery cost`: on one screen, in detail, as JSON, and as the commands of one step."""

import shlex
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import msgspec

from agent.aws.extras import REGION_FACTORS, Extras
from agent.core.cluster import ClusterState
from agent.core.disruption.assumed_memory import ASSUMED_BYTES
from agent.core.forecast.fixed_nodes import Cause
from agent.core.forecast.safe_places import MIB, certain_zone, zone_of
from agent.core.forecast.savings import OPEN_HOURS
from agent.core.forecast.unrequested import above_request, request_no_memory, use_more_memory, without_memory_request
from agent.core.lifecycle import hand_over
from agent.core.provisioning.pool_fit import may_run_in
from agent.core.scheduling.pods import is_reschedulable
from agent.manifests.yaml_text import dumped
from agent.model import names
from agent.model.messages import shell, wrapped
from agent.model.plan import Snapshot
from agent.model.reasons import count
from agent.report import fleet as f
from agent.report.advice import CLOSE, DECLARE, FIRST, STEPS, Advice, Step
from agent.report.amounts import percent
from agent.report.columns import aligned
from agent.report.fixed_nodes import comparison, counted_launches
from agent.report.json_text import Json, dollars
from agent.report.plan_notes import burstable_notes

WIDTH: Final = 100
_MOST_CAUTIONS: Final = 2
_IMPORT: Final = "kubectl get nodepools -o name | grep -q . || joinery import node | kubectl apply -f -"
_WHAT: Final = {
    DECLARE: "smaller nodes",
    "share": "share tainted workers",
    "families": "sibling families",
    "addresses": "workers with own traffic",
    "control-plane": "fewer workers",
    "graviton": "Graviton",
    "spot": "spot for stateless pods",
    CLOSE: "close at night",
}
_ASKS: Final = {
    DECLARE: "requests and spread rules",
    "share": "no taints or selectors",
    "families": "one line in each NodePool",
    "addresses": "move that traffic first",
    "control-plane": "applications beside etcd",
    "graviton": "arm64 images",
    "spot": "interruptions",
    CLOSE: f"up only {OPEN_HOURS} hours a week",
}
_BEFORE: Final = {
    "share": "Workloads that had machines of their own then compete for CPU, disk and network.",
    "addresses": "First move what arrives at these machines' own addresses, as listed below, or those requests fail.",
    "control-plane": "Applications may then run on the control plane, and take memory and disk time from etcd.",
    "graviton": "First see that every image which may run in these pools, those of DaemonSets too, exists for arm64.",
    "spot": (
        "EC2 takes a spot instance back with two minutes' notice, and a single replica is down until it runs again. "
        "EC2 may also choose a dearer type that has more capacity, so the saving is at best this. "
        f"Keep each stateful workload that comes later off spot too: {names.CAPACITY_TYPE} NotIn spot."
    ),
    CLOSE: (
        "The pools are open from 8 to 20 o'clock on weekdays, in UTC unless they have the annotation "
        "joinery.sh/time-zone. At all other times, their pods are down, unless a fixed worker has room for them. "
        "A node whose pods a PodDisruptionBudget protects may run, and cost, all night."
    ),
}
"""What somebody must know before taking a step."""
_STAYING: Final = {
    Cause.DATA: "for their data",
    Cause.PODS: "for pods that cannot move",
    Cause.TRAFFIC: "for traffic to their own addresses",
    Cause.OPEN_CONTROL_PLANE: "to keep applications off the control plane",
    Cause.RISK: "for memory or replicas",
    Cause.NO_SAVING: "because new nodes would be no cheaper",
}


class Report(msgspec.Struct, frozen=True):
    """All that `joinery cost` says about the workers."""

    snapshot: Snapshot
    fleet: f.Fleet
    advice: Advice
    extras: Mapping[str, Extras] | None
    """By node. None if disks and addresses could not be read."""
    cautions: Sequence[str] = ()
    """What is lost with the machines of the step that is shown, as clauses."""
    is_preview: bool = False
    """Whether the pools are only those that `joinery import node` would write."""

    @property
    def workers(self) -> list[f.FleetNode]:
        """All nodes but those of the control plane."""
        return [node for node in self.fleet.nodes if names.CONTROL_PLANE not in node.labels]

    @property
    def bill(self) -> dict[str, float]:
        """What the workers cost an hour: their machines and, if known, their disks and addresses."""
        bill = {"machines": sum(node.price_per_hour or 0 for node in self.workers)}
        if self.extras is not None:
            extras = [self.extras.get(node.name, Extras()) for node in self.workers]
            bill["disks"] = dollars(sum(one.disks for one in extras))
            bill["addresses"] = dollars(sum(one.addresses for one in extras))
        return bill

    @property
    def assumed(self) -> list[str]:
        """The pods on fixed workers that request no memory and are not measured."""
        facts = self.advice.first.edit.facts
        fixed = {node.name for node in self.workers} & facts.prices.keys()
        pods = without_memory_request(pod for pod in self.snapshot.pods if pod.node_name in fixed)
        return [pod.key for pod in pods if pod.key not in facts.measured.pods]


def screen(report: Report, width: int = WIDTH, *, is_verbose: bool = False) -> list[str]:
    """Return the workers' bill, the first step, the further ones, and which workers stay."""
    paragraphs = [list(_bill(report)), list(_first(report, width, is_verbose)), list(_further(report))]
    if is_verbose:
        paragraphs += _details(report)
    paragraphs.append(list(_ending(report, is_verbose)))
    return laid_out(paragraphs, width)


def laid_out(paragraphs: Sequence[Sequence[str]], width: int) -> list[str]:
    """Return the lines of these paragraphs, wrapped but for commands, with an empty line between paragraphs."""
    lines = list[str]()
    for paragraph in filter(None, paragraphs):
        lines += [""] * bool(lines)
        for line in paragraph:
            indent = line[: len(line) - len(line.lstrip())]
            is_command = line.lstrip().startswith(("joinery ", "kubectl "))
            lines += [line] if is_command else wrapped(line.lstrip(), width, indent, indent * 2)
    return lines


def monthly(per_hour: float) -> str:
    """Format what an hourly price makes in a month, in whole dollars."""
    return f"${per_hour * f.HOURS_PER_MONTH:,.0f}"


def _bill(report: Report) -> Iterator[str]:
    fleet, bill = report.fleet, report.bill
    priced = [node for node in report.workers if node.price_per_hour is not None]
    if priced:
        where = f" in {fleet.region}" if fleet.region else ""
        parts = ", ".join(f"{name} {monthly(price)}" for name, price in bill.items() if price)
        parts = f": {parts}" if report.extras is not None else ", without disks and addresses, which are not known"
        verb = "costs" if len(priced) == 1 else "cost"
        yield f"{count(len(priced), 'worker')}{where} {verb} {monthly(sum(bill.values()))} a month{parts}."
        whose = f" of {fleet.money.prices_of}" if fleet.money.prices_of else ""
        if not whose and report.extras is not None and fleet.region not in REGION_FACTORS:
            whose = ", for disks those of us-east-1"
        idle = sum(node.idle_per_hour for node in priced) / (bill["machines"] or 1)
        yield f"These are list prices{whose}. Pods request {percent(1 - idle)} of what the machines offer."
    if unpriced := len(report.workers) - len(priced):
        yield (
            f"The price of {count(unpriced, 'worker')} is not known. That takes AWS credentials that may read EC2, or "
            f"the label {names.INSTANCE_TYPE}."
        )
    if not report.workers:
        yield "The cluster has no worker."


def _first(report: Report, width: int, is_verbose: bool) -> Iterator[str]:
    step = report.advice.first
    found = step.found
    if not found.nodes:
        if any(cause in _STAYING for cause, _ in found.kept.values()):
            yield "No fixed worker can safely go for a saving as things are."
    else:
        saved = dollars(step.saving)
        condition = f"with {_edits(step)}" if step.declares else "without changing a workload"
        about = "about " * bool(report.assumed)
        yield f"Save {about}{monthly(saved)} a month ({percent(saved / sum(report.bill.values()))}) {condition}:"
        instead = counted_launches(found.launches)
        verb = "replaces" if len(found.launches) == 1 else "replace"
        lead = f"  {instead} {verb} " if instead else "  the other workers take the pods of "
        yield lead + _listed(found.nodes, width - len(lead) - len(" and 10 more"))
        yield _what_remains(report, step)
    if report.assumed:
        yield (
            f"This is an estimate: {count(len(report.assumed), 'pod')} without a memory request or metrics "
            f"{'counts' if len(report.assumed) == 1 else 'count'} as {ASSUMED_BYTES // MIB} MiB each."
        )
    if report.cautions:
        shown = report.cautions if is_verbose else report.cautions[:_MOST_CAUTIONS]
        more = len(report.cautions) - len(shown)
        yield "Before they go" + (f" (-v shows {more} more):" if more else ":")
        yield from (f"  {caution}" for caution in shown)


def _edits(step: Step) -> str:
    workloads = len(step.edit.workloads)
    return f"edits to {count(workloads, 'workload')}" if workloads else "a larger reserve of memory"


def _what_remains(report: Report, step: Step) -> str:
    snapshot, found = report.snapshot, step.found
    staying = {node.name for node in report.workers} - set(found.nodes)
    zones = {zone_of(snapshot, node) for node in snapshot.nodes if node.name in staying}
    zones = (zones | set(map(certain_zone, found.launches))) - {""}
    left = len(staying) + len(found.launches)
    text = count(left, "worker") + f" in {len(zones)} zones" * (len(zones) > 1)
    text += " remains." if left == 1 else " remain."
    moving = (pod for pod in snapshot.pods if pod.node_name in found.nodes and is_reschedulable(pod))
    cluster = ClusterState.of(snapshot)
    owners = {pod.owner_uid for pod in moving if not hand_over.is_possible(cluster, pod)} & snapshot.workloads.keys()
    if single := sum(snapshot.workloads[owner].replicas == 1 for owner in owners):
        text += f" {count(single, 'single replica')} may be down while {'it moves' if single == 1 else 'they move'}."
    return text


def _further(report: Report) -> Iterator[str]:
    first, further = report.advice.first, report.advice.further
    if not further:
        return
    yield f"Each of these steps alone would save this much{' more' * bool(first.found.nodes)}. They do not add up."
    rows = [(monthly(dollars(one.saving - first.saving)), one.name, _what(report, one), _asks(one)) for one in further]
    yield from (f"  {row}" for row in aligned(rows))
    if kept := report.advice.kept:
        yield f"No cheaper node is counted for {count(len(kept), 'node')} that Joinery may not replace. To see why:"
        yield f"  joinery explain node/{shell(min(kept))}"


def _what(report: Report, step: Step) -> str:
    if step.name == "share" and step.found.nodes:
        now = len(report.workers)
        return f"{now} workers become {now - len(step.found.nodes) + len(step.found.launches)}"
    if step.name in {"families", "graviton"} and step.found.launches:
        before = {launch.instance_type.partition(".")[0] for launch in report.advice.first.found.launches}
        before |= {node.instance_type.partition(".")[0] for node in report.workers}
        new = sorted({launch.instance_type.partition(".")[0] for launch in step.found.launches} - before)
        return _WHAT[step.name] + f" ({', '.join(new[:2])})" * bool(new)
    return _WHAT[step.name]


def _asks(step: Step) -> str:
    edits = _edits(step) if step.edit.workloads or step.declares else ""
    return "; ".join(filter(None, (_ASKS[step.name], edits)))


def _details(report: Report) -> Iterator[list[str]]:
    step = report.advice.first
    found = step.found
    if found.nodes:
        yield [
            f"Fixed nodes that can go: {', '.join(found.nodes)}",
            *comparison(report.fleet, found.nodes, found.launches),
            "These are the machines alone. Joinery does not see what else runs on them.",
            *(f"{note}." for note in burstable_notes(report.snapshot, found.launches)),
        ]
    usage = step.edit.facts.measured.pods
    pods = [pod for pod in report.snapshot.pods if pod.node_name is not None]
    unsized = [pod.key for pod in without_memory_request(pods)]
    larger = [pod.key for pod in above_request(pods, usage)]
    yield [
        *([f"{request_no_memory(unsized)}, so memory that is in use may count as idle."] if unsized else []),
        *([f"{use_more_memory(larger)}."] if larger else []),
    ]
    by_reason = defaultdict[str, list[str]](list)
    for node, (cause, why) in found.kept.items():
        if cause is not Cause.UNKNOWN:
            by_reason[why].append(node)
    if by_reason:
        yield ["Fixed nodes that stay:", *(f"  {', '.join(nodes)}: {why}" for why, nodes in by_reason.items())]


def _ending(report: Report, is_verbose: bool) -> Iterator[str]:
    first, further = report.advice.first, report.advice.further
    causes = Counter(cause for cause, _ in first.found.kept.values())
    if not is_verbose and (parts := [f"{causes[cause]} {text}" for cause, text in _STAYING.items() if causes[cause]]):
        yield f"Fixed workers that stay: {', '.join(parts)}."
    unknown = defaultdict[str, list[str]](list)
    for node in first.found.kept_for(Cause.UNKNOWN):
        unknown[first.found.kept[node][1]].append(node)
    for why, nodes in unknown.items():
        yield f"Cannot tell whether these can go: {_listed(nodes, WIDTH // 2)}: {why}."
    details = " -v shows why." * (not is_verbose and any(causes[cause] for cause in _STAYING))
    if first.found.nodes or further:
        yield f"Nothing was changed.{details} To read the commands of a step:"
        mildest = FIRST if first.found.nodes else min((step.name for step in further), key=STEPS.index)
        yield f"  joinery cost --step {mildest}"
    elif first.found.kept:
        yield f"Nothing was changed.{details}"


def _listed(nodes: Sequence[str], most_characters: int) -> str:
    """Return as many of the names as fit, and the number of the others."""
    shown = len(nodes)
    while shown > 1 and len(", ".join(nodes[:shown])) > most_characters:
        shown -= 1
    return ", ".join(nodes[:shown]) + f" and {len(nodes) - shown} more" * (shown < len(nodes))


def commands(report: Report, step: Step) -> list[str]:
    """Return the shell commands that take a step, from the cluster as it is."""
    edit, found = step.edit, step.found
    buying = sorted({launch.draft.pool for launch in found.launches})
    used = {*buying, *(claim.pool for claim in report.snapshot.claims)}
    if step.name == CLOSE:  # or the pods would move to an open pool at closing time
        used |= _pools_that_may_get_pods(step)
    lines = [_IMPORT] * report.is_preview
    lines += [f"kubectl apply -f - <<'END'\n{dumped(manifest)}END" for manifest in edit.manifests]
    kubectl = [*(command for pool, command in edit.pool_commands.items() if pool in used), *edit.commands]
    edited = (one for uid, one in report.snapshot.workloads.items() if uid in edit.workloads)
    kubectl += sorted(
        ("rollout", "status", one.kind.lower(), one.meta.name, "-n", one.meta.namespace) for one in edited
    )
    if buying and (lines or kubectl):
        kubectl.append(("wait", "--for=condition=Ready", "--timeout=2m", "nodepool", *buying))
    # kubectl fails if a taint is gone already, which must not stop a second run of the script.
    lines += [shlex.join(("kubectl", *command)) + " || true" * (command[0] == "taint") for command in kubectl]
    return lines + [f"joinery replace {shlex.join(found.nodes)}"] * bool(found.nodes)


def _pools_that_may_get_pods(step: Step) -> set[names.PoolName]:
    """Return the pools that could take a pod which runs on a node of Joinery's after the step."""
    snapshot = step.edit.snapshot
    nodes = {*step.found.nodes, *(node.name for node in snapshot.nodes if names.NODEPOOL in node.meta.labels)}
    pods = [pod for pod in snapshot.pods if pod.node_name in nodes and is_reschedulable(pod)]
    return {pool.name for pool in snapshot.pools if any(may_run_in(pod, pool) for pod in pods)}


def script(report: Report, step: Step) -> list[str]:
    """Return a step's commands as a shell script, with what somebody must know before running it."""
    found = step.found
    comments = [f"This saves {'about ' * bool(report.assumed)}{monthly(dollars(step.saving))} a month."]
    if found.nodes:
        instead = counted_launches(found.launches) or "no new node"
        comments[0] += f" {count(len(found.nodes), 'fixed worker')} can go, for {instead}."
        comments.append(_what_remains(report, step))
    if report.is_preview:
        comments.append("First install Joinery, and give it its rights: docs/from-fixed-machines.md.")
    comments += [_BEFORE[step.name]] if step.name in _BEFORE else []
    if step.edit.workloads:
        comments.append("An edit restarts a workload. If Helm or a GitOps tool owns it, make the edit there instead.")
    if step.declares:
        comments.append(
            "Joinery buys nodes by what is written down. So pods get requests for what they use now, or else for "
            f"{ASSUMED_BYTES // MIB} MiB, and replicas that are apart get a rule that keeps them so. Correct the "
            "requests where you know better. A class whose reserve changes replaces its nodes."
        )
    if step.own_saving:
        comments.append(
            f"{monthly(dollars(step.own_saving))} of the saving come from nodes that Joinery has bought, as far as "
            "nothing keeps it from replacing them."
        )
    comments += [f"Before the machines go: {caution}." for caution in report.cautions]
    if found.nodes:
        comments.append("The last command empties the workers, and prints how to give their machines back.")
    comments.append("Keep this script. If it stops halfway, run it again: a new one may lack what is left to do.")
    lines = [line for comment in comments for line in wrapped(comment, WIDTH, "# ", "#   ")]
    return [*lines, "set -e", *commands(report, step)]


def document(report: Report) -> Json:
    """Return the fields that the advice adds to the JSON of `joinery cost`."""
    first = report.advice.first
    found = first.found
    going = without_memory_request(pod for pod in report.snapshot.pods if pod.node_name in found.nodes)
    bill = {f"{name}PerHour": report.bill.get(name) for name in ("machines", "disks", "addresses")}
    return {
        "workers": {"nodes": len(report.workers), **bill},
        "fixedNodes": {
            "canGo": found.nodes,
            "perHour": dollars(found.price),
            "instead": _launches(first),
            "savingPerHour": dollars(found.saving),
            "keptBy": {node: why for node, (_, why) in found.kept.items()},
            "keptFor": {node: cause for node, (cause, _) in found.kept.items()},
            "cannotTell": found.kept_for(Cause.UNKNOWN),
            "countedByUse": [pod.key for pod in going if pod.key in first.edit.facts.measured.pods],
            "countedByAssumption": report.assumed,
            "cautions": report.cautions,
        },
        "steps": [
            {
                "name": step.name,
                "wholeSavingPerHour": dollars(step.saving),
                "canGo": step.found.nodes,
                "instead": _launches(step),
                "editedWorkloads": len(step.edit.workloads),
                "commands": commands(report, step),
            }
            for step in (first, *report.advice.further)
            if step.saving > 0
        ],
    }


def _launches(step: Step) -> list[Json]:
    return [
        {"instanceType": one.instance_type, "capacityType": one.capacity_type, "price": dollars(one.price_nano_usd)}
        for one in step.found.launches
    ]
