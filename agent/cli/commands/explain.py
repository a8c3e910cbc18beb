"""`joinery explain`: the present and the recorded past of a pod, a workload or a node, and what a NodePool may do."""

import os
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path

import click
import msgspec

from agent.cli.daemon_client import ask_own_daemon
from agent.cli.installer.folder_hosts import default_folder
from agent.cli.kubeconfig_options import with_context
from agent.cli.options import SETTINGS, SETTINGS_VARIABLE, record_option
from agent.cli.planning import plan_options
from agent.cli.planning.plan_options import Answer, Question
from agent.cli.printing import tell, terminal_width
from agent.core.disruption.effects_on_pods import workload_name
from agent.core.explanations.nodes import NodeExplained, explain_node
from agent.core.explanations.pods_and_nodepools import explain_pod, explain_pool
from agent.core.forecast.effects_on_workloads import WorkloadAnswer, answers
from agent.core.provisioning.provisioning_request_status import request_progress
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Pod
from agent.model.names import PodKey
from agent.model.plan import Plan, Snapshot
from agent.model.reasons import count
from agent.model.user_messages import printable, shell
from agent.report.formatting.json_output import API_VERSION, pretty
from agent.report.plans import explain as rendered
from agent.report.plans.explain import node_json, node_text
from agent.report.records.object_history import Past, Recorded, describe_gap
from agent.report.serving.status_client import Unanswered

EXAMPLES = """\b
Examples:
  joinery explain pod/shop/cart-7d4b9
  joinery explain deployment/cart -n shop
  joinery explain node/i-0123456789abcdef0
  joinery explain node worker-1
  joinery explain nodepool/worker-scalable
  joinery explain provreq/ml/train-1
  joinery explain pod/scan-worker-0 -f examples/worker-scalable.yaml -f examples/five-scan-workers.yaml
"""
KINDS = {
    "pod": "pod",
    "pods": "pod",
    "po": "pod",
    **dict.fromkeys(("deployment", "deployments", "deploy", "deployment.apps", "deployments.apps"), "Deployment"),
    **dict.fromkeys(("statefulset", "statefulsets", "sts", "statefulset.apps", "statefulsets.apps"), "StatefulSet"),
    **dict.fromkeys(("job", "jobs", "job.batch", "jobs.batch"), "Job"),
    **dict.fromkeys(("cronjob", "cronjobs", "cj", "cronjob.batch", "cronjobs.batch"), "CronJob"),
    "node": "node",
    "nodes": "node",
    "no": "node",
    "nodeclaim": "node",
    "nodeclaims": "node",
    "nodeclaim.karpenter.sh": "node",
    "nodeclaims.karpenter.sh": "node",
    "nodepool": "nodepool",
    "nodepools": "nodepool",
    "nodepool.karpenter.sh": "nodepool",
    "nodepools.karpenter.sh": "nodepool",
    "provreq": "request",
    "provreqs": "request",
    "provisioningrequest": "request",
    "provisioningrequests": "request",
    "provisioningrequest.autoscaling.x-k8s.io": "request",
    "provisioningrequests.autoscaling.x-k8s.io": "request",
}
"""The spellings that kubectl accepts for the kinds, in lower case. A NodeClaim stands for its node."""
WORKLOADS = frozenset({"Deployment", "StatefulSet", "Job", "CronJob"})
REMEMBERED = frozenset({"pod", "node", *WORKLOADS})
NAMESPACED = frozenset({"pod", "request", *WORKLOADS})
FORMS = "pod/NAME, pod/NAMESPACE/NAME, deployment/NAME, statefulset/NAME, node/NAME, nodepool/NAME or provreq/NAME"
_ANY_PRICE = 10**15
"""A price that exceeds that of any new nodes, so that no fixed node stays for lack of a saving."""
SHOWN = 5
"""The most names that a "did you mean" hint lists."""


class Target(click.ParamType[tuple[str, str]]):
    """An argument of the form ``KIND/NAME``, ``KIND/NAMESPACE/NAME`` for a namespaced kind, or a node's name."""

    name = "target"

    def convert(self, value: str, param: click.Parameter | None, ctx: click.Context | None) -> tuple[str, str]:
        """Split the argument into (kind, name), where the name may include its namespace.

        Fails with a usage error if the argument is malformed.
        """
        written, *parts = value.split("/")
        kind = written.lower()
        if kind and kind not in KINDS and not parts:
            return "node", value
        if not all(parts) or kind not in KINDS or len(parts) not in ({1, 2} if KINDS[kind] in NAMESPACED else {1}):
            self.fail(f'"{value}" is not {FORMS}', param, ctx)
        return KINDS[kind], "/".join(parts)


@click.command(name="explain", epilog=EXAMPLES)
@click.argument("target", metavar="TARGET")
@click.argument("name", metavar="[NAME]", required=False)
@plan_options.options
@click.option(
    "-n", "--namespace", metavar="NAME", help="Namespace of the pod, workload or request.  [default: default]"
)
@record_option
@click.option(
    "--folder",
    type=click.Path(file_okay=False, path_type=Path),
    help="The folder for Git, which names the hosts that have the record.  [default: joinery]",
)
@click.option("-o", "--output", type=click.Choice(["text", "json"]), default="text", show_default=True)
def explain(
    *,
    target: str,
    name: str | None,
    question: Question,
    namespace: str | None,
    record: Path | None,
    folder: Path | None,
    output: str,
) -> None:
    """Explain why a pod waits or was moved, why a node stays or went, or what a NodePool buys.

    TARGET is pod/NAME, pod/NAMESPACE/NAME, deployment/NAME, statefulset/NAME, job/NAME, cronjob/NAME, node/NAME,
    nodepool/NAME, or provreq/NAME for a ProvisioningRequest. As for kubectl, a space may stand for the first slash.
    A name alone is that of a node. For a workload, the pod that is worst off is explained.

    For a pod, a workload or a node, also one that is gone, it then tells what Joinery did to it, when and why, and
    how long the workload waited or was short of pods. That comes from the daemon's record, which another computer
    fetches over SSH.

    Exit codes: 0 explained, 1 faults in the input or no such object, 64 wrong usage.
    """
    kind, name = Target().convert(target if name is None else f"{target}/{name}", None, click.get_current_context())
    if kind in NAMESPACED:
        name = _qualified_name(name, namespace)
    recorded = _read_record(question, record, folder or default_folder()) if kind in REMEMBERED else None
    try:
        answer = plan_options.plan_options(question)
    except click.ClickException:
        # The past is needed most when something is down.
        if recorded is not None and output == "text" and (found := _past_of(recorded, kind, name, None)).happenings:
            click.echo(_past_text(found), nl=False)
        raise
    if recorded is not None:
        recorded.now = answer.snapshot.now  # a saved snapshot is explained as of its own time
    past = _past_of(recorded, kind, name, answer.snapshot) if recorded is not None else None
    concerned = msgspec.structs.replace(answer, plan=_part_about(answer, kind, name))
    plan_options.print_notes(question, concerned, shows_prices=bool(answer.snapshot.pools) or kind == "node")
    try:
        text, body = _explain_present(question, answer, kind, name)
    except _Absent as absent:
        if past is None or not past.happenings:
            raise _absence_error(absent, recorded, answer.snapshot, is_bare=name == target) from None
        state = "Gone"
        sentence = absent.sentence
        # A builder has no object in the cluster, so without the daemon only the record knows that it runs.
        if kind == "node" and recorded is not None and recorded.has_running_builder(name):
            state = "Builder"
            sentence = f"instance {name} is a builder, not a node"
        text = f"{printable(sentence)}.\n"
        body = pretty({"apiVersion": API_VERSION, "kind": "Explanation", "state": state, "message": sentence})
    if output == "json":
        more = (
            {
                "recordedSince": past.since,
                "podsRecordedSince": past.pods_since,
                "recordGaps": past.gaps,
                "past": past.happenings,
            }
            if past is not None
            else {}
        )
        click.echo(pretty(msgspec.json.decode(body) | more))
    else:
        click.echo(with_context(text) + (f"\n{_past_text(past)}" if past is not None else ""), nl=False)


@dataclass
class _Absent(Exception):  # noqa: N818 - a state, not a fault
    """The cluster has no such object, or the workload has no pods."""

    kind: str
    name: str
    known: Sequence[str]
    """The names of the cluster's objects of that kind."""

    @property
    def sentence(self) -> str:
        return f"{self.kind} {self.name} {'has no pods' if self.name in self.known else 'is gone'}"


def _explain_present(question: Question, answer: Answer, kind: str, name: str) -> tuple[str, bytes]:
    """Return the text and the JSON for the object as it is now. Raises ``_Absent``."""
    snapshot, plan, width = answer.snapshot, answer.plan, terminal_width()
    if kind == "pod":
        if (pod := explain_pod(snapshot, plan, PodKey(name))) is None:
            raise _Absent("pod", name, [p.key for p in snapshot.pods])
        move = _move_of(question, snapshot, {name}) if pod.state == "Running" else None
        return rendered.pod_text(pod, width, move), rendered.pod_json(pod, move)
    if kind in WORKLOADS:
        return _explain_workload(question, answer, kind, name, width)
    if kind == "request":
        every = request_progress(ClusterState.of(snapshot), plan.placements, plan.refusals)
        if (progress := next((one for one in every if one.request.key == name), None)) is None:
            raise _Absent("ProvisioningRequest", name, [one.request.key for one in every])
        asked = (progress, snapshot, plan)
        return rendered.fitted(rendered.request_text(*asked), width), rendered.request_json(*asked)
    if kind == "node":
        if (node := explain_node(snapshot, plan, name)) is None:
            raise _Absent("node", name, [*(n.name for n in snapshot.nodes), *(c.name for c in snapshot.claims)])
        if node.state == "Fixed":
            node = _with_obstacle(snapshot, node)
        return rendered.fitted(node_text(node), width), node_json(node)
    if (pool := explain_pool(snapshot, plan, name)) is None:
        raise _Absent("NodePool", name, [p.name for p in snapshot.pools])
    return rendered.fitted(rendered.pool_text(pool), width), rendered.pool_json(pool)


def _read_record(question: Question, record: Path | None, folder: Path) -> Recorded | None:
    """Return what the daemon has recorded. Returns None for files, and with a note if the record is out of reach.

    Raises ``ClickException`` only if a ``record`` that the user names cannot be read.
    """
    if record is None and (question.files or question.snapshot):
        return None
    from agent.cli import record_files  # noqa: PLC0415 - slow imports, not needed for files
    from agent.report.records.cost_history import history_path  # noqa: PLC0415

    settings = os.environ.get(SETTINGS_VARIABLE) or SETTINGS
    try:
        if record is None and question.kubeconfig and os.access(settings, os.R_OK):
            ask_own_daemon("/api/v1/cluster", settings, question.kubeconfig)  # or the record may be another cluster's
        path = record or history_path(
            record_files.settings_with_records(settings, folder, question.kubeconfig, only_history=True)
        )
        try:
            recorded, torn = Recorded.read(path)
        except OSError as error:
            raise record_files.unreadable(path, error) from error
    except (click.ClickException, Unanswered) as error:
        if record is not None:
            raise
        tell(f"note: its past is not known here: {error}")
        return None
    record_files.say_torn(path, torn)
    return recorded


def _past_of(recorded: Recorded, kind: str, name: str, snapshot: Snapshot | None) -> Past:
    """Return the object's past. The snapshot adds what the record lacks of an object that still exists."""
    if kind == "node":
        claims = snapshot.claims if snapshot is not None else ()
        return recorded.of_node(name, *(claim.name for claim in claims if claim.node_name == name))
    if kind in WORKLOADS:
        return recorded.of_workload(f"{kind} {name}")
    if snapshot is None or (pod := next((pod for pod in snapshot.pods if pod.key == name), None)) is None:
        return recorded.of_pod(name)
    return recorded.of_pod(name, str(workload_name(ClusterState.of(snapshot), pod)), pod.meta.created_at)


def _past_text(past: Past) -> str:
    """Return the past for the screen. That of a pod ends with the command for its workload."""
    kind, _, key = past.workload.partition(" ")
    more = f"For all its pods: `joinery explain {shell(f'{kind.lower()}/{key}')}`\n" if kind in WORKLOADS else ""
    return rendered.fitted(past.text(), terminal_width()) + with_context(more)


def _absence_error(
    absent: _Absent, recorded: Recorded | None, snapshot: Snapshot, *, is_bare: bool
) -> click.ClickException:
    """Return the error for an object that neither the cluster nor the record has."""
    if absent.name in absent.known:
        return click.ClickException(f"{absent.sentence} to explain")
    if is_bare:
        pods = {*(pod.key for pod in snapshot.pods), *(recorded.names("pod") if recorded is not None else ())}
        if meant := min((key for key in pods if key.partition("/")[2] == absent.name), default=""):
            return click.ClickException(f"there is no node {absent.name} (did you mean pod/{meant}?)")
    remembered = recorded.names(absent.kind) if recorded is not None else ()
    message = _not_found_error(absent.kind, absent.name, sorted({*absent.known, *remembered})).message
    if recorded is not None:
        message += f"; the record goes back to {recorded.since:%Y-%m-%d %H:%M} UTC"
        if gaps := recorded.gaps():
            earlier = f"has {count(len(gaps) - 1, 'earlier gap')} and " if len(gaps) > 1 else ""
            message += f", but {earlier}{describe_gap(gaps[-1])}"
    return click.ClickException(message + f"; for another kind, write {FORMS}" * is_bare)


def _part_about(answer: Answer, kind: str, name: str) -> Plan:
    """Return the part of the plan that concerns the explained object, so that no note is about another one."""
    pods = {name} if kind == "pod" else set()
    if kind in WORKLOADS:
        pods = {pod.key for pod in _pods_by_workload(answer.snapshot, kind).get(name, ())}
    plan, named = answer.plan, {name, *pods}
    if kind == "request":
        return plan
    return msgspec.structs.replace(
        plan,
        actions=tuple(one for one in plan.launches if one.draft.pool == name or not pods.isdisjoint(one.pods)),
        placements=tuple(one for one in plan.placements if one.pod in pods),
        refusals=tuple(one for one in plan.refusals if one.pod in pods or kind == "nodepool"),
        notices=tuple(one for one in plan.notices if "/".join(filter(None, (one.namespace, one.name))) in named),
    )


def _with_obstacle(snapshot: Snapshot, explained: NodeExplained) -> NodeExplained:
    """Add to a fixed node's explanation what keeps it from going, whatever it costs, as `joinery cost` finds that."""
    from agent.cli.fixed_workers.cost_inputs import known_from  # noqa: PLC0415 - slow import, needed only for fixed nodes
    from agent.core.forecast.fixed_workers.removable_workers import Cause, replaceable  # noqa: PLC0415

    if any(node.name == explained.node and names.REPLACE in node.meta.labels for node in snapshot.nodes):
        return explained
    found = replaceable(snapshot, known_from(snapshot, {explained.node: _ANY_PRICE}).facts)
    cause, why = found.kept.get(explained.node, (Cause.UNKNOWN, ""))
    more = f"Nor can it go as things are: {why}"
    if cause in {Cause.UNKNOWN, Cause.CPU}:  # only `joinery cost` measures the use of CPU
        more = "To see whether it can safely go to save money: `joinery cost -v`"
    return msgspec.structs.replace(explained, message=f"{explained.message}. {more}")


def _explain_workload(question: Question, answer: Answer, kind: str, key: str, width: int | None) -> tuple[str, bytes]:
    """Return the text and the JSON for the workload's pod that is worst off, and for what moves do to its pods."""
    snapshot = answer.snapshot
    by_workload = _pods_by_workload(snapshot, kind)
    if not (pods := by_workload.get(key)):
        raise _Absent(kind, key, list(by_workload))
    refused = {refusal.pod for refusal in answer.plan.refusals}
    worst = min(pods, key=lambda pod: (pod.key not in refused, pod.node_name is not None, pod.ready, pod.key))
    explained = explain_pod(snapshot, answer.plan, worst.key)
    assert explained is not None
    move = _move_of(question, snapshot, {pod.key for pod in pods})
    waiting = sum(pod.node_name is None for pod in pods)
    lead = f"{kind} {key} has {count(len(pods), 'pod')}" + f", {waiting} without a node" * bool(waiting)
    text = rendered.pod_text(explained, width, move if waiting < len(pods) else None)
    return f"{printable(lead)}.\n" * (len(pods) > 1) + text, rendered.pod_json(explained, move)


def _pods_by_workload(snapshot: Snapshot, kind: str) -> dict[str, list[Pod]]:
    """Return the active pods of each workload of this kind, by ``namespace/name``."""
    cluster = ClusterState.of(snapshot)
    found: dict[str, list[Pod]] = {
        f"{one.meta.namespace}/{one.meta.name}": [] for one in snapshot.workloads.values() if one.kind == kind
    }
    for job in snapshot.jobs.values():
        if kind == (job.owner_kind or "Job"):
            found[f"{job.meta.namespace}/{job.owner_name or job.meta.name}"] = []
    for pod in filter(is_active, snapshot.pods):
        name = workload_name(cluster, pod)
        # In files, a Deployment is read as the ReplicaSet that it would create.
        if kind == ("Deployment" if name.kind == "ReplicaSet" and not pod.owner_uid else name.kind):
            found.setdefault(name.key, []).append(pod)
    return found


def _move_of(question: Question, snapshot: Snapshot, keys: Collection[str]) -> WorkloadAnswer | None:
    """Return what moves do to the pods, or None if they go with their node. A plan of files knows no Deployments."""
    if question.files:
        return None
    if not question.snapshot and not any(one.startswith("handOver=") for one in question.settings):
        from agent.cli.daemon_settings import with_cluster_settings  # noqa: PLC0415 - see plan_options

        snapshot = with_cluster_settings(snapshot, os.environ.get(SETTINGS_VARIABLE) or SETTINGS, question.kubeconfig)
    return next(iter(answers(snapshot, lambda pod: pod.key in keys)), None)


def _qualified_name(name: str, namespace: str | None) -> str:
    """Return a name as ``NAMESPACE/NAME``.

    If ``name`` has no namespace, ``namespace`` is used, or "default" if that is None. Raises ``UsageError`` if both
    give a namespace and they differ.
    """
    said, slash, own = name.rpartition("/")
    if slash and namespace not in (None, said):
        raise click.UsageError(f"{name} names the namespace {said}, but --namespace says {namespace}")
    return name if slash else f"{namespace or 'default'}/{own}"


def _not_found_error(kind: str, name: str, known: Sequence[str]) -> click.ClickException:
    """Return the error for an object that does not exist, with a "did you mean" hint from the ``known`` names.

    The hint lists the first of these that finds anything: the same name in other namespaces, names that start with
    ``NAME-`` (a workload's pods), a similarly spelt name.
    """
    same = sorted(other for other in known if "/" in other and other.rpartition("/")[2] == name.rpartition("/")[2])
    same = same or sorted(other for other in known if other.startswith(f"{name}-"))
    if len(same) > 1:
        more = f" and {len(same) - SHOWN} more" if len(same) > SHOWN else ""
        hint = f" (did you mean one of {', '.join(same[:SHOWN])}{more}?)"
    else:
        from agent.manifests.validation.did_you_mean import similar  # noqa: PLC0415 - see plan_options

        meant = same[0] if same else similar(name, known)
        hint = f" (did you mean {meant}?)" if meant else ""
    return click.ClickException(f"there is no {kind} {name}{hint}")
