"""The work of `joinery workloads`: reads the cluster or files, and prints the answers with what they assume."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

import click
from msgspec.structs import replace

from agent.cli.admin_kubeconfig import admin_kubeconfig
from agent.cli.daemon_settings import cluster_settings, settings_in
from agent.cli.file_arguments import expand_folders
from agent.cli.fixed_workers.instances_and_usage import measure
from agent.cli.kubeconfig_options import echo
from agent.cli.leader_check import namespace_of
from agent.cli.options import SETTINGS, STDIN
from agent.cli.planning.input_and_result import say
from agent.cli.planning.snapshot_input import read_files
from agent.cli.printing import terminal_width
from agent.core.disruption.colocation_notes import workload_notes
from agent.core.draining.memory_leaks import REMEDY, describe, leaks
from agent.core.draining.workloads.pod_storage import Data
from agent.core.forecast.effects_on_workloads import WorkloadAnswer, answers
from agent.core.forecast.jobs_without_requests import job_cautions
from agent.core.forecast.low_memory_requests import low_requests
from agent.core.forecast.scaled_to_zero_workloads import IdleWorkload
from agent.core.memory_usage.workload_peaks import pods_by_workload
from agent.core.state.cluster import ClusterState
from agent.kube.api import KubeApi
from agent.kube.clock import utc_now
from agent.kube.errors import Denied, KubeError
from agent.kube.list_objects import workload_snapshot
from agent.kube.state_configmap import read_state_configmap
from agent.manifests import Document
from agent.manifests.validation.yaml_parser import TextError
from agent.migration.autoscaled_workloads import read_idle_workloads
from agent.model.plan import Cluster, DecisionSettings, Snapshot, StateConfigMap
from agent.model.reasons import count
from agent.model.user_messages import wrapped
from agent.preflight.list_formatting import listing
from agent.report.formatting.json_output import API_VERSION, Json, pretty
from agent.report.plans import low_memory_requests as low_request_text
from agent.report.plans import workloads_table
from agent.report.plans.workloads_summary import Section, screen, short_screen
from agent.snapshot.from_files.conversion import objects
from agent.snapshot.from_files.duplicate_names import with_generated_names, without_repeats
from agent.snapshot.from_files.hpa_and_keda import autoscaled
from agent.snapshot.from_files.owner_references import deployed_snapshot, in_namespace, named_namespace
from agent.snapshot.from_files.unreadable_workloads import ignored_hints, service_faults
from agent.snapshot.pod_templates import is_unusual_hook
from agent.wire import WireFault

_USUAL_WIDTH: Final = 80
_ASSUMED_EBS: Final = "a volume whose StorageClass is not in the files counts as EBS; a local one would keep its node"
_ONLY_MANIFESTS: Final = "if this is Helm's output, use helm template, and keep its warnings out: no --dry-run, no 2>&1"


def print_workloads(
    files: Sequence[str],
    namespace: str | None,
    settings: str,
    kubeconfig: str | None,
    output: str,
    *,
    is_verbose: bool = False,
) -> None:
    """Print the answer for each workload in the files, or else in the cluster."""
    if settings != SETTINGS and settings_in(settings) is None:
        raise click.ClickException(f"there is no readable file {settings}")
    is_brief = not is_verbose and output == "text"
    if files:
        snapshot, notes = _read_manifests(files, namespace, settings)
        low = []
    else:
        snapshot, idle, notes = _read_cluster(namespace, settings, kubeconfig, is_brief=is_brief)
        leaking = leaks(snapshot)
        low = [one for one in low_requests(snapshot, idle) if str(one.workload) not in leaking]
        notes += [f"{describe(key)}; {REMEDY}" for key in sorted(leaking.keys() & pods_by_workload(snapshot).keys())]
        cluster = ClusterState.of(snapshot)
        notes += job_cautions(cluster, idle or (), None)
        notes += workload_notes(cluster, has_all_namespaces=not namespace)
    found = answers(snapshot, lambda pod: not namespace or pod.meta.namespace == namespace)
    notes += _notes(snapshot, found, is_brief=is_brief)
    if not is_brief or not found:
        notes.append("no move is shown for DaemonSets, static pods and workloads without pods")
        notes += [_ASSUMED_EBS] if files and any(answer.data is Data.VOLUME for answer in found) else []
    if output == "json":
        listed = [workloads_table.document(answer) for answer in found]
        body: Json = {"apiVersion": API_VERSION, "kind": "Workloads", "workloads": listed, "notes": notes}
        is_known = bool(low or snapshot.used_memory)
        body["lowMemoryRequests"] = list(map(low_request_text.document, low)) if is_known else None
        click.echo(pretty(body).decode())
        return
    width = min(terminal_width() or _USUAL_WIDTH, workloads_table.WIDTH)
    memory = [low_request_text.section(low, width)] if low else []
    if not found:
        where = f" in namespace {namespace}" if namespace else ""
        sections = [Section("", [f"No workload{where} has a pod that could move."]), *memory]
    elif output == "wide":
        sections = [Section("", workloads_table.table(found, terminal_width())), *memory]
    else:
        sections = (screen if is_verbose else short_screen)(found, width, memory)
    echo("\n\n".join(_text(section, width) for section in sections) + "\n" * bool(notes))
    say(notes, width)


def _text(section: Section, width: int) -> str:
    heading = (click.style(line, bold=True) for line in wrapped(section.heading, width))
    return "\n".join((*heading, *section.lines))


def _read_cluster(
    namespace: str | None, settings: str, kubeconfig: str | None, *, is_brief: bool
) -> tuple[Snapshot, list[IdleWorkload] | None, list[str]]:
    """Return the cluster's snapshot, its idle workloads if they can be read, and notes on what is assumed or unread."""
    idle = None
    try:
        with KubeApi.from_kubeconfig(admin_kubeconfig(kubeconfig)) as api:
            base, assumed = cluster_settings(api, settings)
            snapshot, denied = workload_snapshot(api, base, namespace)
            snapshot, measured = _with_use(api, snapshot, namespace, settings, is_brief=is_brief)
            with suppress(KubeError):  # the last pod of a workload then tells its request
                idle = list(read_idle_workloads(api, namespace))
    except KubeError as error:
        narrower = "to read only one namespace, use -n; " if isinstance(error, Denied) and not namespace else ""
        raise click.ClickException(f"{error}; {narrower}to read manifests from files, use -f") from error
    notes = [assumed] if assumed else []
    if denied:
        notes.append(f"you may not list {', '.join(denied)}, so local volumes and the pools' rules may be missing")
    return snapshot, idle, [*notes, *measured]


def _with_use(
    api: KubeApi, snapshot: Snapshot, namespace: str | None, settings: str, *, is_brief: bool
) -> tuple[Snapshot, list[str]]:
    """Return the snapshot with the memory that pods use and the daemon's peaks, and notes on what is not measured."""
    used_nodes = {pod.node_name for pod in snapshot.pods}
    use = measure(api, snapshot, [node for node in snapshot.nodes if node.name in used_nodes], namespace)
    configmap = StateConfigMap()
    with suppress(KubeError, click.ClickException):  # without the peaks, a note says what the figures cover
        configmap = read_state_configmap(api, namespace_of(api, settings))
    if namespace:
        peaks = {key: days for key, days in configmap.peak_memory.items() if f" {namespace}/" in key}
        configmap = replace(configmap, peak_memory=peaks)
    notes = [use.brief if is_brief and use.brief else use.note] if use.note and snapshot.pods else []
    if use.pods and not configmap.peak_memory:
        notes.append("the memory that pods use was read once, just now, so run this at a busy hour")
    return replace(snapshot, used_memory=use.pods, configmap=configmap), notes


def _read_manifests(files: Sequence[str], namespace: str | None, settings: str) -> tuple[Snapshot, list[str]]:
    """Return the files' snapshot, and notes on what they do not show. Exits with code 1 if they have faults."""
    documents, faults = read_files(expand_folders(files))
    if namespace:
        documents = list(in_namespace(documents, namespace))
    distinct, repeated = without_repeats(list(with_generated_names(documents)))
    documents, _ = autoscaled(list(distinct), peak=False)
    read = objects(documents)
    has_other_text = bool(faults and STDIN in files) or any(
        fault.path == "apiVersion" and not fault.name for fault in read.faults
    )
    if faults := [*faults, *map(str, (*read.faults, *service_faults(documents)))]:
        click.echo("\n".join(faults), err=True)
        say([_ONLY_MANIFESTS] * has_other_text)
        raise click.exceptions.Exit(1)
    loaded = settings_in(settings)
    base = Snapshot(read.newest or utc_now(), Cluster("", ""), loaded or DecisionSettings(hand_over=True))
    try:
        snapshot = deployed_snapshot(base, documents, read)
    except (WireFault, TextError) as error:
        raise click.ClickException(f"a workload cannot be read: {error}") from error
    notes = [] if loaded else ["this assumes a new installation's settings, with hand-overs"]
    notes += map(str, (*repeated, *(note for note in read.notes if note.path)))
    return snapshot, [*notes, *ignored_hints(read.ignored), *_unknown_in_files(documents, snapshot)]


def _unknown_in_files(documents: Sequence[Document], snapshot: Snapshot) -> Iterator[str]:
    volumes = {volume.meta.name for volume in snapshot.volumes}
    claims = {(claim.meta.namespace, claim.meta.name) for claim in snapshot.volume_claims if claim.volume in volumes}
    running = (pod for pod in snapshot.pods if pod.node_name)
    if unseen := [pod.key for pod in running if any((pod.meta.namespace, one) not in claims for one in pod.claims)]:
        yield (
            f"the files lack the volumes of {listing(unseen)}, so data on a node's disk is not seen; "
            "use this command without -f"
        )
    installed = (one for one in documents if named_namespace(one) is not None and not is_unusual_hook(one.obj))
    namespaces = set(map(named_namespace, installed)) - {"default"}
    if "" in namespaces and len(namespaces) > 1:
        yield "some objects name no namespace, so a Service may seem to lack its pods; name theirs with -n"
    yield "files do not show the memory that pods use, operators' pods, injected sidecars, or other files' objects"


def _notes(snapshot: Snapshot, found: Sequence[WorkloadAnswer], *, is_brief: bool) -> Iterator[str]:
    """Yield notes on the workloads whose answer does not hold yet."""
    fixed = {node.name for node in snapshot.nodes if node.is_fixed}
    if not is_brief and (on_fixed := sum(all(pod.node_name in fixed for pod in one.pods) for one in found)):
        yield (
            f"Joinery never drains a fixed node by itself, so the answer for {count(on_fixed, 'workload')} holds only "
            "after a move to its own nodes"
        )
    servers = (one for one in found if one.pods[0].restart_policy == "Always")
    if unready := [one.workload.key for one in servers if any(pod.meta.uid and not pod.ready for pod in one.pods)]:
        yield f"pods of {listing(unready)} are not ready; this assumes they will be"
