"""`joinery explain`: says why a pod, workload, node, NodePool or ProvisioningRequest is in its current state.

An explanation has up to two parts:

* The *present* comes from a snapshot (all objects and settings at one moment, from the cluster or from files) and
  from the plan that the daemon would make for it.
* The *past* comes from the daemon's history file, "the record". It covers pods, workloads and nodes.

Each part is printed even if the other is not available. So a pod that was deleted an hour ago is still explained.

In this module, the ``name`` or ``key`` of a namespaced object is ``namespace/name``. The record names a workload
``Kind namespace/name``, such as ``Deployment shop/cart``.
"""

import os
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple

import click
import msgspec

from agent.cli.daemon_client import request_from_daemon
from agent.cli.installer.git_directory_files import default_git_directory
from agent.cli.kubeconfig_options import format_suggested_commands
from agent.cli.options import SETTINGS, SETTINGS_VARIABLE, record_option
from agent.cli.planning import plan_options
from agent.cli.planning.plan_options import PlanInput, PlanResult
from agent.cli.printing import print_note, terminal_width
from agent.core.disruption.effects_on_pods import workload_name
from agent.core.explanations.nodes import NodeExplanation, explain_node
from agent.core.explanations.pods_and_nodepools import explain_pod, explain_pool
from agent.core.forecast.effects_on_workloads import WorkloadAssessment, assess_workloads
from agent.core.provisioning.provisioning_request_status import request_progress
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Pod
from agent.model.names import PodKey
from agent.model.plan import Plan, Snapshot
from agent.model.reasons import pluralize
from agent.model.user_messages import printable, shell_quote
from agent.report.formatting.json_output import API_VERSION, encode_indented_json
from agent.report.plans import explain as rendered
from agent.report.plans.explain import node_json, node_text
from agent.report.records.object_history import ObjectHistory, RecordedHistory, describe_gap
from agent.report.serving.status_client import DaemonUnreachable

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


class _Kind(StrEnum):
    """A kind that can be explained. The value is its name in messages, and in the snapshot and the record.

    To add a kind, also extend ``_KIND_BY_SPELLING``, the sets below it, ``_explain_present`` and ``_relevant_plan``.
    """

    POD = "pod"
    DEPLOYMENT = "Deployment"
    STATEFUL_SET = "StatefulSet"
    JOB = "Job"
    CRON_JOB = "CronJob"
    NODE = "node"
    NODEPOOL = "NodePool"
    REQUEST = "ProvisioningRequest"


_KIND_BY_SPELLING = {
    **dict.fromkeys(("pod", "pods", "po"), _Kind.POD),
    **dict.fromkeys(("deployment", "deployments", "deploy", "deployment.apps", "deployments.apps"), _Kind.DEPLOYMENT),
    **dict.fromkeys(
        ("statefulset", "statefulsets", "sts", "statefulset.apps", "statefulsets.apps"), _Kind.STATEFUL_SET
    ),
    **dict.fromkeys(("job", "jobs", "job.batch", "jobs.batch"), _Kind.JOB),
    **dict.fromkeys(("cronjob", "cronjobs", "cj", "cronjob.batch", "cronjobs.batch"), _Kind.CRON_JOB),
    **dict.fromkeys(("node", "nodes", "no"), _Kind.NODE),
    **dict.fromkeys(("nodeclaim", "nodeclaims", "nodeclaim.karpenter.sh", "nodeclaims.karpenter.sh"), _Kind.NODE),
    **dict.fromkeys(("nodepool", "nodepools", "nodepool.karpenter.sh", "nodepools.karpenter.sh"), _Kind.NODEPOOL),
    **dict.fromkeys(("provreq", "provreqs", "provisioningrequest", "provisioningrequests"), _Kind.REQUEST),
    "provisioningrequest.autoscaling.x-k8s.io": _Kind.REQUEST,
    "provisioningrequests.autoscaling.x-k8s.io": _Kind.REQUEST,
}
"""The spellings that kubectl accepts, in lower case. A NodeClaim stands for its node."""
_WORKLOAD_KINDS = frozenset({_Kind.DEPLOYMENT, _Kind.STATEFUL_SET, _Kind.JOB, _Kind.CRON_JOB})
_KINDS_WITH_HISTORY = frozenset({_Kind.POD, _Kind.NODE, *_WORKLOAD_KINDS})
_NAMESPACED_KINDS = frozenset({_Kind.POD, _Kind.REQUEST, *_WORKLOAD_KINDS})
_TARGET_FORMS = (
    "pod/NAME, pod/NAMESPACE/NAME, deployment/NAME, statefulset/NAME, node/NAME, nodepool/NAME or provreq/NAME"
)
_HUGE_PRICE = 10**15
"""A node price (in nano-dollars) above that of any replacement, so that replacing the node always saves money."""
_MAX_SUGGESTIONS = 5
"""The most names that a "did you mean" hint lists."""


class ObjectArgument(click.ParamType[tuple[_Kind, str]]):
    """An argument of the form ``KIND/NAME``, ``KIND/NAMESPACE/NAME`` for a namespaced kind, or a node's name."""

    name = "target"

    def convert(self, value: str, param: click.Parameter | None, ctx: click.Context | None) -> tuple[_Kind, str]:
        """Split the argument into (kind, name), where the name may include its namespace.

        Fails with a usage error if the argument is malformed.
        """
        spelling, *name_parts = value.split("/")
        kind = _KIND_BY_SPELLING.get(spelling.lower())
        if spelling and kind is None and not name_parts:
            return _Kind.NODE, value
        allowed_part_counts = {1, 2} if kind in _NAMESPACED_KINDS else {1}
        if kind is None or not all(name_parts) or len(name_parts) not in allowed_part_counts:
            self.fail(f'"{value}" is not {_TARGET_FORMS}', param, ctx)
        return kind, "/".join(name_parts)


@click.command(name="explain", epilog=EXAMPLES)
@click.argument("target", metavar="TARGET")
@click.argument("name", metavar="[NAME]", required=False)
@plan_options.add_input_options
@click.option(
    "-n", "--namespace", metavar="NAME", help="Namespace of the pod, workload or request.  [default: default]"
)
@record_option
@click.option(
    "--folder",
    type=click.Path(file_okay=False, path_type=Path),
    help="The directory written by `joinery install`. The history is fetched from the hosts that it lists.  "
    "[default: joinery]",
)
@click.option("-o", "--output", type=click.Choice(["text", "json"]), default="text", show_default=True)
def explain(
    *,
    target: str,
    name: str | None,
    plan_input: PlanInput,
    namespace: str | None,
    record: Path | None,
    folder: Path | None,
    output: str,
) -> None:
    """Explain why a pod is pending or was evicted, why a node is kept or removed, or what a NodePool launches.

    TARGET is pod/NAME, pod/NAMESPACE/NAME, deployment/NAME, statefulset/NAME, job/NAME, cronjob/NAME, node/NAME,
    nodepool/NAME, or provreq/NAME for a ProvisioningRequest. As with kubectl, you can use a space instead of the first
    slash. A name without a kind refers to a node. For a workload, the pod in the worst state is explained.

    For a pod, workload or node, even a deleted one, the command also shows what Joinery did to it, when and why, and
    how long the workload was pending or had reduced availability. This comes from the daemon's history, which is
    fetched over SSH if you are on another computer.

    Exit codes: 0 success, 1 invalid input or no such object, 64 usage error.
    """
    kind, object_name = _parse_target(target if name is None else f"{target}/{name}", namespace)
    history = (
        _read_history(plan_input, record, folder or default_git_directory()) if kind in _KINDS_WITH_HISTORY else None
    )

    try:
        result = plan_options.load_and_plan(plan_input)
    except click.ClickException:
        # The past is needed most when something is down, so print it before the error.
        if history is not None and output == "text":
            recorded_past = _past_of(history, kind, object_name, snapshot=None)
            if recorded_past.events:
                click.echo(_past_text(recorded_past), nl=False)
        raise

    past: ObjectHistory | None = None
    if history is not None:
        history.now = result.snapshot.now  # a saved snapshot is explained as of its own time
        past = _past_of(history, kind, object_name, result.snapshot)
    # Only the notes use the reduced plan. The explanation needs the whole one.
    result_for_notes = msgspec.structs.replace(result, plan=_relevant_plan(result, kind, object_name))
    plan_options.print_notes(
        plan_input, result_for_notes, shows_prices=bool(result.snapshot.pools) or kind is _Kind.NODE
    )

    try:
        explanation = _explain_present(plan_input, result, kind, object_name)
    except _Absent as absent:
        if past is None or not past.events:
            raise _absence_error(absent, history, result.snapshot, is_bare_name=object_name == target) from None
        explanation = _explain_absence(absent, history)
    _print_explanation(explanation, past, output)


def _parse_target(argument: str, namespace: str | None) -> tuple[_Kind, str]:
    """Return the kind and the name of the object to explain. Raises ``UsageError``."""
    kind, name = ObjectArgument().convert(argument, None, click.get_current_context())
    if kind in _NAMESPACED_KINDS:
        return kind, _qualified_name(name, namespace)
    return kind, name


class _Explanation(NamedTuple):
    """The present state of an object, in both output formats."""

    text: str
    json: bytes


@dataclass
class _Absent(Exception):  # noqa: N818 - a state, not an error
    """The cluster has no such object, or the workload has no pods."""

    kind: _Kind
    name: str
    existing_names: Sequence[str]
    """The names of the cluster's objects of that kind. They include ``name`` only for a workload without pods."""

    @property
    def message(self) -> str:
        state = "has no pods" if self.name in self.existing_names else "no longer exists"
        return f"{self.kind} {self.name} {state}"


def _print_explanation(explanation: _Explanation, past: ObjectHistory | None, output: str) -> None:
    if output == "json":
        document = msgspec.json.decode(explanation.json)
        if past is not None:
            document |= {
                "recordedSince": past.since,
                "podsRecordedSince": past.pods_since,
                "recordGaps": past.gaps,
                "past": past.events,
            }
        click.echo(encode_indented_json(document))
        return
    text = format_suggested_commands(explanation.text)
    if past is not None:
        text += f"\n{_past_text(past)}"
    click.echo(text, nl=False)


def _explain_present(plan_input: PlanInput, result: PlanResult, kind: _Kind, name: str) -> _Explanation:
    """Explain the object as it is now. Raises ``_Absent``."""
    width = terminal_width()
    match kind:
        case _Kind.POD:
            return _explain_single_pod(plan_input, result, name, width)
        case _Kind.DEPLOYMENT | _Kind.STATEFUL_SET | _Kind.JOB | _Kind.CRON_JOB:
            return _explain_workload(plan_input, result, kind, name, width)
        case _Kind.REQUEST:
            return _explain_request(result.snapshot, result.plan, name, width)
        case _Kind.NODE:
            return _explain_node_or_claim(result.snapshot, result.plan, name, width)
        case _Kind.NODEPOOL:
            return _explain_nodepool(result.snapshot, result.plan, name, width)


def _explain_single_pod(plan_input: PlanInput, result: PlanResult, key: str, width: int | None) -> _Explanation:
    snapshot = result.snapshot
    explained = explain_pod(snapshot, result.plan, PodKey(key))
    if explained is None:
        raise _Absent(_Kind.POD, key, [pod.key for pod in snapshot.pods])
    effects = _disruption_effects(plan_input, snapshot, {key}) if explained.state == "Running" else None
    return _Explanation(rendered.pod_text(explained, width, effects), rendered.pod_json(explained, effects))


def _explain_workload(
    plan_input: PlanInput, result: PlanResult, kind: _Kind, key: str, width: int | None
) -> _Explanation:
    """Explain the workload's pod that is worst off, and what disruptions do to its pods."""
    snapshot = result.snapshot
    pods_by_workload = _pods_by_workload(snapshot, kind)
    pods = pods_by_workload.get(key)
    if not pods:
        raise _Absent(kind, key, list(pods_by_workload))

    # Worst is an unschedulable pod, then one without a node, then one that is not ready.
    unschedulable = {failure.pod for failure in result.plan.scheduling_failures}
    worst_pod = min(pods, key=lambda pod: (pod.key not in unschedulable, pod.node_name is not None, pod.ready, pod.key))
    explained = explain_pod(snapshot, result.plan, worst_pod.key)
    assert explained is not None
    effects = _disruption_effects(plan_input, snapshot, {pod.key for pod in pods})

    pending_count = sum(pod.node_name is None for pod in pods)
    has_bound_pod = pending_count < len(pods)
    text = rendered.pod_text(explained, width, effects if has_bound_pod else None)
    if len(pods) > 1:
        heading = f"{kind} {key} has {pluralize(len(pods), 'pod')}"
        if pending_count:
            heading += f", {pending_count} without a node"
        text = f"{printable(heading)}.\n{text}"
    return _Explanation(text, rendered.pod_json(explained, effects))


def _explain_request(snapshot: Snapshot, plan: Plan, key: str, width: int | None) -> _Explanation:
    all_progress = request_progress(ClusterState.of(snapshot), plan.placements, plan.scheduling_failures)
    for progress in all_progress:
        if progress.request.key == key:
            text = rendered.wrap_long_lines(rendered.request_text(progress, snapshot, plan), width)
            return _Explanation(text, rendered.request_json(progress, snapshot, plan))
    raise _Absent(_Kind.REQUEST, key, [progress.request.key for progress in all_progress])


def _explain_node_or_claim(snapshot: Snapshot, plan: Plan, name: str, width: int | None) -> _Explanation:
    explained = explain_node(snapshot, plan, name)
    if explained is None:
        node_names = [node.name for node in snapshot.nodes]
        claim_names = [claim.name for claim in snapshot.claims]
        raise _Absent(_Kind.NODE, name, [*node_names, *claim_names])
    if explained.state == "Fixed":
        explained = _with_removal_blocker(snapshot, explained)
    return _Explanation(rendered.wrap_long_lines(node_text(explained), width), node_json(explained))


def _explain_nodepool(snapshot: Snapshot, plan: Plan, name: str, width: int | None) -> _Explanation:
    explained = explain_pool(snapshot, plan, name)
    if explained is None:
        raise _Absent(_Kind.NODEPOOL, name, [pool.name for pool in snapshot.pools])
    return _Explanation(rendered.wrap_long_lines(rendered.pool_text(explained), width), rendered.pool_json(explained))


def _explain_absence(absent: _Absent, history: RecordedHistory | None) -> _Explanation:
    """Explain an object that is in the record, but not in the cluster."""
    state = "Gone"
    message = absent.message
    # A builder is an instance that bakes an AMI. It has no object in the cluster, so without the daemon only the
    # record knows that it runs.
    if absent.kind is _Kind.NODE and history is not None and history.has_running_builder(absent.name):
        state = "Builder"
        message = f"instance {absent.name} is a builder (a temporary instance that bakes an AMI), not a node"
    document = {"apiVersion": API_VERSION, "kind": "Explanation", "state": state, "message": message}
    return _Explanation(f"{printable(message)}.\n", encode_indented_json(document))


def _with_removal_blocker(snapshot: Snapshot, explained: NodeExplanation) -> NodeExplanation:
    """Add to the explanation of a fixed node (one that Joinery did not launch) what would block its removal.

    This runs the same search as `joinery cost`, but ignores whether the removal would save money.
    """
    from agent.cli.fixed_workers.cost_inputs import cost_inputs_from_snapshot  # noqa: PLC0415 - slow import, needed only for fixed nodes
    from agent.core.forecast.fixed_workers.keep_reasons import KeepCause  # noqa: PLC0415
    from agent.core.forecast.fixed_workers.removable_workers import find_removable_workers  # noqa: PLC0415

    is_being_replaced = any(
        node.name == explained.node and names.REPLACE_LABEL in node.meta.labels for node in snapshot.nodes
    )
    if is_being_replaced:
        return explained
    search_result = find_removable_workers(
        snapshot, cost_inputs_from_snapshot(snapshot, {explained.node: _HUGE_PRICE}).facts
    )
    cause, blocker = search_result.keep_reasons.get(explained.node, (KeepCause.UNKNOWN, ""))
    if cause in {KeepCause.UNKNOWN, KeepCause.CPU}:  # only `joinery cost` measures CPU use
        addition = "To see whether you can safely remove it to save money: `joinery cost -v`"
    else:
        addition = f"You cannot safely remove it now either: {blocker}"
    return msgspec.structs.replace(explained, message=f"{explained.message}. {addition}")


def _pods_by_workload(snapshot: Snapshot, kind: _Kind) -> dict[str, list[Pod]]:
    """Return the active pods of each workload of this kind, by ``namespace/name``. A list may be empty."""
    cluster = ClusterState.of(snapshot)
    pods_by_workload: dict[str, list[Pod]] = {}
    for workload in snapshot.workloads.values():
        if workload.kind == kind:
            pods_by_workload[f"{workload.meta.namespace}/{workload.meta.name}"] = []
    # A Job that has an owner, such as a CronJob, counts as that owner.
    for job in snapshot.jobs.values():
        if kind == (job.owner_kind or "Job"):
            pods_by_workload[f"{job.meta.namespace}/{job.owner_name or job.meta.name}"] = []

    for pod in filter(is_active, snapshot.pods):
        owner = workload_name(cluster, pod)
        # In files, a Deployment is read as the ReplicaSet that it would create.
        is_deployment_from_file = owner.kind == "ReplicaSet" and not pod.owner_uid
        owner_kind = "Deployment" if is_deployment_from_file else owner.kind
        if owner_kind == kind:
            pods_by_workload.setdefault(owner.key, []).append(pod)
    return pods_by_workload


def _disruption_effects(
    plan_input: PlanInput, snapshot: Snapshot, pod_keys: Collection[str]
) -> WorkloadAssessment | None:
    """Return what consolidation and drift would do to these pods of one workload.

    Returns None if a drain does not evict the pods, as with a DaemonSet. Also returns None if the input is files,
    whose snapshot has no Deployments.
    """
    if plan_input.files:
        return None
    # The effects depend on the setting handOver, which lets a pod's replacement start before the pod is evicted. For a
    # live cluster, look up the daemon's value, unless the user has overridden it.
    overrides_hand_over = any(override.startswith("handOver=") for override in plan_input.settings)
    if not plan_input.snapshot and not overrides_hand_over:
        from agent.cli.daemon_settings import with_cluster_hand_over_setting  # noqa: PLC0415 - slow import, not needed for files

        snapshot = with_cluster_hand_over_setting(snapshot, _settings_path(), plan_input.kubeconfig)
    effects = assess_workloads(snapshot, lambda pod: pod.key in pod_keys)
    return next(iter(effects), None)  # there is one entry per workload


def _relevant_plan(result: PlanResult, kind: _Kind, name: str) -> Plan:
    """Return the part of the plan that concerns the explained object, so that no note is about another one."""
    plan = result.plan
    if kind is _Kind.REQUEST:
        return plan
    pod_keys: set[str] = set()
    if kind is _Kind.POD:
        pod_keys = {name}
    elif kind in _WORKLOAD_KINDS:
        pod_keys = {pod.key for pod in _pods_by_workload(result.snapshot, kind).get(name, ())}

    launches = [launch for launch in plan.launches if launch.draft.pool == name or not pod_keys.isdisjoint(launch.pods)]
    placements = [placement for placement in plan.placements if placement.pod in pod_keys]
    failures = [failure for failure in plan.scheduling_failures if failure.pod in pod_keys or kind is _Kind.NODEPOOL]
    notices = []
    for notice in plan.notices:
        subject = "/".join(part for part in (notice.namespace, notice.name) if part)
        if subject == name or subject in pod_keys:
            notices.append(notice)
    return msgspec.structs.replace(
        plan,
        actions=tuple(launches),
        placements=tuple(placements),
        scheduling_failures=tuple(failures),
        notices=tuple(notices),
    )


def _settings_path() -> str:
    """Return the path of the daemon's settings file. Unlike most commands, this one has no --settings for it."""
    return os.environ.get(SETTINGS_VARIABLE) or SETTINGS


def _read_history(plan_input: PlanInput, record: Path | None, folder: Path) -> RecordedHistory | None:
    """Return the content of the file ``record``, or else of the daemon's history file.

    Returns None if the file is empty, or if the input is not the live cluster and no ``record`` is named. An unreadable
    ``record`` raises ``ClickException``. If the daemon's file is unreadable, prints a note and returns None.
    """
    if record is None and (plan_input.files or plan_input.snapshot):
        return None
    from agent.cli import record_files  # noqa: PLC0415 - slow imports, not needed for files
    from agent.report.records.history_record import history_path  # noqa: PLC0415

    settings_path = _settings_path()
    try:
        path = record
        if path is None:
            if plan_input.kubeconfig and os.access(settings_path, os.R_OK):
                # This raises unless the local daemon, and so its record, belongs to the kubeconfig's cluster.
                request_from_daemon("/api/v1/cluster", settings_path, plan_input.kubeconfig)
            settings = record_files.settings_with_records(
                settings_path, folder, plan_input.kubeconfig, only_history=True
            )
            path = history_path(settings)
        try:
            history, damaged_line_count = RecordedHistory.read(path)
        except OSError as error:
            raise record_files.unreadable_record_error(path, error) from error
    except (click.ClickException, DaemonUnreachable) as error:
        if record is not None:
            raise
        print_note(f"note: its history is not available here: {error}")
        return None
    record_files.note_damaged_lines(path, damaged_line_count)
    return history


def _past_of(history: RecordedHistory, kind: _Kind, name: str, snapshot: Snapshot | None) -> ObjectHistory:
    """Return the object's past. If the object still exists, the snapshot helps to find more of it."""
    if kind is _Kind.NODE:
        claims = snapshot.claims if snapshot is not None else ()
        claim_names = [claim.name for claim in claims if claim.node_name == name]
        return history.of_node(name, *claim_names)
    if kind in _WORKLOAD_KINDS:
        return history.of_workload(f"{kind} {name}")

    if snapshot is not None:
        for pod in snapshot.pods:
            if pod.key == name:
                # The workload and the creation time identify the evicted pod that this one replaces.
                workload = str(workload_name(ClusterState.of(snapshot), pod))
                return history.of_pod(name, workload, pod.meta.created_at)
    return history.of_pod(name)


def _past_text(past: ObjectHistory) -> str:
    """Return the past as text. For a pod, it ends with the command that explains the pod's whole workload."""
    workload_kind, _, workload_key = past.workload.partition(" ")
    hint = ""
    if workload_kind in _WORKLOAD_KINDS:
        target = f"{workload_kind.lower()}/{workload_key}"
        hint = f"For all its pods: `joinery explain {shell_quote(target)}`\n"
    return rendered.wrap_long_lines(past.text(), terminal_width()) + format_suggested_commands(hint)


def _absence_error(
    absent: _Absent, history: RecordedHistory | None, snapshot: Snapshot, *, is_bare_name: bool
) -> click.ClickException:
    """Return the error for an object that neither the cluster nor the record has.

    ``is_bare_name`` means that the user gave no kind, so the name was taken for a node's.
    """
    if absent.name in absent.existing_names:  # a workload without pods
        return click.ClickException(f"{absent.message} to explain")
    if is_bare_name:
        pod_keys: set[str] = {pod.key for pod in snapshot.pods}
        if history is not None:
            pod_keys.update(history.names(_Kind.POD))
        if matching_keys := [key for key in pod_keys if key.partition("/")[2] == absent.name]:
            return click.ClickException(f"there is no node {absent.name} (did you mean pod/{min(matching_keys)}?)")

    recorded_names = history.names(absent.kind) if history is not None else ()
    known_names = sorted({*absent.existing_names, *recorded_names})
    message = f"there is no {absent.kind} {absent.name}{_did_you_mean(absent.name, known_names)}"
    if history is not None:
        message += f"; the record goes back to {history.since:%Y-%m-%d %H:%M} UTC"
        if gaps := history.gaps():
            earlier_gaps = f"has {pluralize(len(gaps) - 1, 'earlier gap')} and " if len(gaps) > 1 else ""
            message += f", but {earlier_gaps}{describe_gap(gaps[-1])}"
    if is_bare_name:
        message += f"; for another kind, write {_TARGET_FORMS}"
    return click.ClickException(message)


def _did_you_mean(name: str, known_names: Sequence[str]) -> str:
    """Return a hint such as " (did you mean shop/cart?)", or "" if no known name is close.

    The hint lists the first of these that finds anything: the same name in other namespaces, names that start with
    ``NAME-`` (a workload's pods), a similarly spelled name.
    """
    short_name = name.rpartition("/")[2]
    candidates = sorted(other for other in known_names if "/" in other and other.rpartition("/")[2] == short_name)
    if not candidates:
        candidates = sorted(other for other in known_names if other.startswith(f"{name}-"))
    if len(candidates) > 1:
        omitted_count = len(candidates) - _MAX_SUGGESTIONS
        more = f" and {omitted_count} more" if omitted_count > 0 else ""
        return f" (did you mean one of {', '.join(candidates[:_MAX_SUGGESTIONS])}{more}?)"

    from agent.manifests.validation.did_you_mean import suggest_word  # noqa: PLC0415 - slow import, needed only for errors

    suggestion = candidates[0] if candidates else suggest_word(name, known_names)
    return f" (did you mean {suggestion}?)" if suggestion else ""


def _qualified_name(name: str, namespace: str | None) -> str:
    """Return a name as ``NAMESPACE/NAME``.

    If ``name`` has no namespace, ``namespace`` is used, or "default" if that is None. Raises ``UsageError`` if both
    give a namespace and they differ.
    """
    namespace_in_name, slash, _ = name.rpartition("/")
    if not slash:
        return f"{namespace or 'default'}/{name}"
    if namespace is not None and namespace != namespace_in_name:
        raise click.UsageError(f"{name} specifies the namespace {namespace_in_name}, but --namespace is {namespace}")
    return name
