"""Implements `joinery workloads`, which predicts what happens to each workload when its node is removed.

The workloads come from the live cluster, or with -f from manifests. Either source is turned into a *snapshot* of
Kubernetes objects, from which ``agent.core.forecast`` makes a forecast for each workload.

Neither source shows everything: the user may lack permissions, and files say nothing about actual memory use. So each
step also collects *notes* on what it had to assume, and these are printed below the result. One such assumption is
whether the daemon may do *hand-overs*, in which a Deployment's only pod keeps serving until its replacement is ready.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

import click
from msgspec.structs import replace

from agent.cli.admin_kubeconfig import find_admin_kubeconfig
from agent.cli.daemon_settings import build_empty_snapshot, read_decision_settings
from agent.cli.file_arguments import expand_directories
from agent.cli.fixed_workers.instances_and_usage import measure_pod_usage
from agent.cli.kubeconfig_options import echo
from agent.cli.leader_check import find_daemon_namespace
from agent.cli.options import SETTINGS, STDIN
from agent.cli.planning.input_and_result import show_notes
from agent.cli.planning.raw_input import read_files
from agent.cli.printing import terminal_width
from agent.core.disruption.colocation_notes import workload_notes
from agent.core.draining.memory_leaks import LEAK_FIX, describe_leak, find_leaks
from agent.core.draining.workloads.pod_storage import DataLocation
from agent.core.forecast.effects_on_workloads import WorkloadAssessment, assess_workloads
from agent.core.forecast.jobs_without_requests import warn_of_unsized_jobs
from agent.core.forecast.low_memory_requests import LowRequest, find_low_requests
from agent.core.forecast.scaled_to_zero_workloads import IdleWorkload
from agent.core.memory_usage.workload_peaks import pods_by_workload
from agent.core.state.cluster import ClusterState
from agent.kube.api import KubeApi
from agent.kube.clock import utc_now
from agent.kube.errors import Denied, KubeError
from agent.kube.list_objects import read_workload_snapshot
from agent.kube.state_configmap import read_state_configmap
from agent.manifests import YamlDocument
from agent.manifests.validation.yaml_parser import YamlSyntaxError
from agent.migration.autoscaled_workloads import read_idle_workloads
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.snapshot import ClusterIdentity, Snapshot
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.messages.instructions import wrap_message
from agent.model.names import PodKey
from agent.model.reasons import pluralize
from agent.preflight.list_formatting import format_name_list
from agent.report.formatting.json_output import API_VERSION, Json, encode_indented_json
from agent.report.plans import low_memory_requests as low_request_text
from agent.report.plans import workloads_table
from agent.report.plans.workloads_summary import Section, short_screen, verbose_screen
from agent.snapshot.from_files.conversion import convert_documents
from agent.snapshot.from_files.duplicate_names import drop_duplicate_objects, with_generated_names
from agent.snapshot.from_files.hpa_and_keda import apply_autoscalers
from agent.snapshot.from_files.owner_references import deployed_snapshot, in_namespace, named_namespace
from agent.snapshot.from_files.unreadable_workloads import find_service_errors, ignored_hints
from agent.snapshot.pod_templates import is_non_install_helm_hook
from agent.wire import WireDecodeError

_DEFAULT_WIDTH: Final = 80
_ASSUMED_EBS_NOTE: Final = (
    "a volume whose StorageClass is not in the files is assumed to be EBS; a local volume would block the removal of "
    "its node"
)
_HELM_OUTPUT_HINT: Final = (
    "if this is Helm's output, use helm template instead of --dry-run, and omit 2>&1, which mixes warnings into the "
    "YAML"
)


def print_workloads(
    files: Sequence[str],
    namespace: str | None,
    settings_path: str,
    kubeconfig: str | None,
    output: str,
    *,
    is_verbose: bool = False,
) -> None:
    """Print the forecast for each workload in the files, or in the cluster if there are no files.

    ``output`` is "text", "wide" or "json". Without a ``namespace``, all namespaces are included.
    """
    if settings_path != SETTINGS and read_decision_settings(settings_path) is None:
        raise click.ClickException(f"there is no readable file {settings_path}")
    is_brief = not is_verbose and output == "text"  # the default output, which has fewer and shorter notes

    low_memory_requests: list[LowRequest] = []
    if files:
        snapshot, notes = _read_manifests(files, namespace, settings_path)
    else:
        snapshot, idle_workloads, notes = _read_cluster(namespace, settings_path, kubeconfig, is_brief=is_brief)
        low_memory_requests, usage_notes = _analyze_running_pods(snapshot, idle_workloads, namespace)
        notes += usage_notes

    forecasts = assess_workloads(snapshot, lambda pod: not namespace or pod.meta.namespace == namespace)
    notes += _forecast_caveats(snapshot, forecasts, is_brief=is_brief)
    if not is_brief or not forecasts:
        notes.append("DaemonSets, static pods and workloads without pods are not listed")
        if files and any(forecast.data is DataLocation.VOLUME for forecast in forecasts):
            notes.append(_ASSUMED_EBS_NOTE)

    if output == "json":
        _print_json(snapshot, forecasts, low_memory_requests, notes)
        return

    width = min(terminal_width() or _DEFAULT_WIDTH, workloads_table.WIDTH)
    memory_sections = [low_request_text.section(low_memory_requests, width)] if low_memory_requests else []
    if not forecasts:
        scope = f" in namespace {namespace}" if namespace else ""
        sections = [Section("", [f"No workload{scope} has a pod that could be rescheduled."]), *memory_sections]
    elif output == "wide":
        sections = [Section("", workloads_table.table(forecasts, terminal_width())), *memory_sections]
    elif is_verbose:
        sections = verbose_screen(forecasts, width, memory_sections)
    else:
        sections = short_screen(forecasts, width, memory_sections)

    text = "\n\n".join(_section_text(section, width) for section in sections)
    echo(text + "\n" if notes else text)
    show_notes(notes, width)


def _analyze_running_pods(
    snapshot: Snapshot, idle_workloads: list[IdleWorkload] | None, namespace: str | None
) -> tuple[list[LowRequest], list[str]]:
    """Return the workloads that request too little memory, and notes on memory leaks, Jobs and co-located replicas."""
    leaking = find_leaks(snapshot)  # by workload key
    # A workload that leaks memory gets a note instead, because no request would be high enough.
    too_low = [entry for entry in find_low_requests(snapshot, idle_workloads) if str(entry.workload) not in leaking]
    leaking_with_pods = sorted(leaking.keys() & pods_by_workload(snapshot).keys())
    notes = [f"{describe_leak(key)}; {LEAK_FIX}" for key in leaking_with_pods]

    cluster = ClusterState.of(snapshot)
    notes += warn_of_unsized_jobs(cluster, idle_workloads, None)
    notes += workload_notes(cluster, has_all_namespaces=not namespace)
    return too_low, notes


def _print_json(
    snapshot: Snapshot, forecasts: Sequence[WorkloadAssessment], low_memory_requests: list[LowRequest], notes: list[str]
) -> None:
    workloads = [workloads_table.document(forecast) for forecast in forecasts]
    body: Json = {"apiVersion": API_VERSION, "kind": "Workloads", "workloads": workloads, "notes": notes}
    # null means that memory use is unknown, while [] means that no request is too low.
    is_memory_use_known = bool(low_memory_requests or snapshot.used_memory)
    low_request_entries = [low_request_text.document(entry) for entry in low_memory_requests]
    body["lowMemoryRequests"] = low_request_entries if is_memory_use_known else None
    click.echo(encode_indented_json(body).decode())


def _section_text(section: Section, width: int) -> str:
    heading_lines = [click.style(line, bold=True) for line in wrap_message(section.heading, width)]
    return "\n".join([*heading_lines, *section.lines])


def _read_cluster(
    namespace: str | None, settings_path: str, kubeconfig: str | None, *, is_brief: bool
) -> tuple[Snapshot, list[IdleWorkload] | None, list[str]]:
    """Return the cluster's snapshot, its workloads that are scaled to zero (None if unreadable), and notes."""
    idle_workloads = None
    try:
        with KubeApi.from_kubeconfig(find_admin_kubeconfig(kubeconfig)) as api:
            empty_snapshot, assumed_settings_note = build_empty_snapshot(api, settings_path)
            snapshot, forbidden_kinds = read_workload_snapshot(api, empty_snapshot, namespace)
            snapshot, memory_notes = _with_memory_use(api, snapshot, namespace, settings_path, is_brief=is_brief)
            # If these cannot be read, the memory request of a workload without pods is taken from its last pod.
            with suppress(KubeError):
                idle_workloads = list(read_idle_workloads(api, namespace))
    except KubeError as error:
        hint = "to read only one namespace, use -n; " if isinstance(error, Denied) and not namespace else ""
        raise click.ClickException(
            f"cannot read the cluster's workloads: {error}; {hint}to read manifests from files, use -f"
        ) from error

    notes = [assumed_settings_note] if assumed_settings_note else []
    if forbidden_kinds:
        kinds = ", ".join(forbidden_kinds)
        notes.append(
            f"you have no permission to list {kinds}, so this report might overlook local volumes and NodePool rules"
        )
    return snapshot, idle_workloads, [*notes, *memory_notes]


def _with_memory_use(
    api: KubeApi, snapshot: Snapshot, namespace: str | None, settings_path: str, *, is_brief: bool
) -> tuple[Snapshot, list[str]]:
    """Return the snapshot with the pods' current memory use and the peaks that the daemon has recorded, and notes."""
    used_node_names = {pod.node_name for pod in snapshot.pods}
    used_nodes = [node for node in snapshot.nodes if node.name in used_node_names]
    usage = measure_pod_usage(api, snapshot, used_nodes, namespace)

    configmap = StateConfigMap()
    with suppress(KubeError, click.ClickException):  # a note below says that the peaks are missing
        configmap = read_state_configmap(api, find_daemon_namespace(api, settings_path))
    if namespace:
        # A key has the form "<kind> <namespace>/<name>".
        peaks = {key: daily_peaks for key, daily_peaks in configmap.peak_memory.items() if f" {namespace}/" in key}
        configmap = replace(configmap, peak_memory=peaks)

    notes = []
    if usage.note and snapshot.pods:
        notes.append(usage.brief if is_brief and usage.brief else usage.note)
    if usage.pods and not configmap.peak_memory:
        notes.append("pod memory usage was sampled only once, just now, so run this command at peak load")
    return replace(snapshot, used_memory=usage.pods, configmap=configmap), notes


def _read_manifests(files: Sequence[str], namespace: str | None, settings_path: str) -> tuple[Snapshot, list[str]]:
    """Return a snapshot in which the files' workloads are deployed, and notes. Exits with code 1 on invalid files."""
    documents, parse_errors = read_files(expand_directories(files))
    if namespace:
        documents = list(in_namespace(documents, namespace))
    unique_documents, duplicate_notes = drop_duplicate_objects(list(with_generated_names(documents)))
    documents, _ = apply_autoscalers(list(unique_documents), peak=False)
    converted = convert_documents(documents)

    validation_errors = [*converted.errors, *find_service_errors(documents)]
    if parse_errors or validation_errors:
        click.echo("\n".join([*parse_errors, *map(str, validation_errors)]), err=True)
        # Helm's warnings, mixed into its output, either break the YAML or parse as a document that is no object.
        has_broken_stdin = bool(parse_errors) and STDIN in files
        has_non_object = any(error.path == "apiVersion" and not error.name for error in converted.errors)
        show_notes([_HELM_OUTPUT_HINT] if has_broken_stdin or has_non_object else [])
        raise click.exceptions.Exit(1)

    settings = read_decision_settings(settings_path)
    now = converted.latest_timestamp or utc_now()
    empty_snapshot = Snapshot(now, ClusterIdentity("", ""), settings or DecisionSettings(hand_over=True))
    try:
        snapshot = deployed_snapshot(empty_snapshot, documents, converted)
    except (WireDecodeError, YamlSyntaxError) as error:
        raise click.ClickException(f"a workload cannot be read: {error}") from error

    notes = [] if settings else ["this assumes a new installation's settings, with hand-overs"]
    notes += [str(note) for note in duplicate_notes]
    notes += [str(note) for note in converted.notes if note.path]
    notes += ignored_hints(converted.ignored)
    notes += _notes_on_file_limits(documents, snapshot)
    return snapshot, notes


def _notes_on_file_limits(documents: Sequence[YamlDocument], snapshot: Snapshot) -> Iterator[str]:
    """Yield notes on what the forecast cannot know, because it was made from files."""
    pod_keys = _pods_with_unknown_volumes(snapshot)
    if pod_keys:
        yield (
            f"the files lack the PersistentVolumes of {format_name_list(pod_keys)}, so data on a node's disk is not "
            "detected; to check the live cluster, use this command without -f"
        )

    namespaces: set[str] = set()
    for document in documents:
        # None if the namespace does not matter for this kind, and "" if the object names none.
        namespace = named_namespace(document)
        if namespace is not None and not is_non_install_helm_hook(document.obj):
            namespaces.add(namespace)
    # An object without a namespace is put into "default", so that combination is harmless.
    namespaces.discard("default")
    if "" in namespaces and len(namespaces) > 1:
        yield "some objects have no namespace, so a Service may seem to have no pods; set their namespace with -n"

    yield (
        "this report is based only on the given files, which do not show memory usage, pods created by operators, "
        "injected sidecars, or objects in other files"
    )


def _pods_with_unknown_volumes(snapshot: Snapshot) -> list[PodKey]:
    """Return the scheduled pods that use a PersistentVolumeClaim whose PersistentVolume is not in the snapshot."""
    volume_names = {volume.meta.name for volume in snapshot.volumes}
    known_pvcs = {(pvc.meta.namespace, pvc.meta.name) for pvc in snapshot.volume_claims if pvc.volume in volume_names}
    pod_keys = []
    for pod in snapshot.pods:
        if pod.node_name and any((pod.meta.namespace, pvc_name) not in known_pvcs for pvc_name in pod.claims):
            pod_keys.append(pod.key)
    return pod_keys


def _forecast_caveats(snapshot: Snapshot, forecasts: Sequence[WorkloadAssessment], *, is_brief: bool) -> Iterator[str]:
    """Yield notes on the workloads whose forecast does not apply yet."""
    if not is_brief:
        # A fixed worker is a node that Joinery did not launch.
        fixed_workers = {node.name for node in snapshot.nodes if node.is_fixed}
        workload_count = 0
        for forecast in forecasts:
            if all(pod.node_name in fixed_workers for pod in forecast.pods):
                workload_count += 1
        if workload_count:
            yield (
                "Joinery never drains a fixed node (one that it did not launch) by itself, so the result for "
                f"{pluralize(workload_count, 'workload')} applies only after the pods move to Joinery's nodes"
            )

    unready_workloads = []
    for forecast in forecasts:
        is_long_running = forecast.pods[0].restart_policy == "Always"
        # A pod without a UID was generated from a template, and has no real readiness.
        if is_long_running and any(pod.meta.uid and not pod.ready for pod in forecast.pods):
            unready_workloads.append(forecast.workload.key)
    if unready_workloads:
        yield f"pods of {format_name_list(unready_workloads)} are not ready; this report assumes that they become ready"
