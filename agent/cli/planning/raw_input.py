"""Reads the input of a command's plan: the settings, and the objects from the -f files or from the API server.

The objects are returned as YAML documents, not yet validated, so that edits can still be applied to them. Parts of the
cluster that a plan can do without, such as the pods' memory usage, only cause a note if they cannot be read.
"""

from collections.abc import Iterable

import click
import msgspec

from agent.cli.admin_kubeconfig import find_admin_kubeconfig
from agent.cli.file_arguments import expand_directories, read_documents
from agent.cli.planning.input_and_result import PlanInput, show_notes
from agent.cli.published_status import PublishedStatus, read_published_status
from agent.kube.errors import Denied, KubeError, NotFound
from agent.manifests import YamlDocument
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.names import PodKey
from agent.settings import Settings, SettingsError, defaults, override
from agent.snapshot.from_files.hpa_and_keda import apply_autoscalers
from agent.snapshot.from_files.object_store import DocumentIdentity, identify_document
from agent.snapshot.pod_templates import scale_workloads


class ClusterUnreadable(click.ClickException):
    """Raised if the live cluster cannot be read. ``reason`` is the message without the advice to use files."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"cannot read from the Kubernetes API server: {reason}; to read manifests from files, use -f")
        self.reason = reason


class RawInput(msgspec.Struct, frozen=True):
    """What was read from files or from the cluster, before validation."""

    documents: list[YamlDocument]
    errors: list[str] = []
    """A message for each error in reading the files."""
    configmap: StateConfigMap = StateConfigMap()
    """The state that the daemon stores in the cluster, such as a pause or back-offs."""
    scaled: frozenset[DocumentIdentity] = frozenset()
    """The workloads whose replicas --peak or --replicas has set. They get pods even if the files have some already."""
    used_memory: dict[PodKey, int] = {}
    """The bytes that each pod uses, according to the metrics API."""
    published: PublishedStatus = msgspec.field(default_factory=PublishedStatus)


def load_settings(plan_input: PlanInput, settings_file: str) -> tuple[Settings, bool]:
    """Return the settings to plan with, including the --set overrides, and whether they are an installed daemon's.

    For files, and for a cluster without Joinery, the defaults are used.
    """
    try:
        daemon_settings = None
        if not plan_input.files:
            from agent.cli.daemon_settings import load_settings_if_any  # noqa: PLC0415 - slow import, not needed for files

            daemon_settings = load_settings_if_any(settings_file, plan_input.kubeconfig)
        return override(daemon_settings or defaults(), plan_input.settings), daemon_settings is not None
    except SettingsError as error:
        raise click.ClickException(str(error)) from error
    except KubeError as error:
        raise ClusterUnreadable(str(error)) from error


def read_input(plan_input: PlanInput, settings: Settings) -> RawInput:
    """Read the objects to plan for: those in the files, with their replicas set, or else those of the live cluster."""
    if not plan_input.files:
        return _read_cluster(plan_input.kubeconfig, settings)

    as_written, errors = read_files(expand_directories(plan_input.files, plan_input.catalog))
    after_autoscalers, notes = apply_autoscalers(as_written, peak=plan_input.peak)
    show_notes(map(str, notes))
    if plan_input.peak and not notes:
        show_notes(["--peak changes nothing: the files have no HPA and no ScaledObject"])

    replicas_by_name: dict[str, int] = {}
    for assignment in plan_input.replicas:
        name, _, count = assignment.rpartition("=")
        replicas_by_name[name] = int(count)
    documents, unknown_names = scale_workloads(after_autoscalers, replicas_by_name)
    if unknown_names:
        raise click.UsageError(f"--replicas {min(unknown_names)}: no workload in the files has that name")

    # Scaling a document makes a new object, so comparing identities finds those that --peak or --replicas has changed.
    # ``apply_autoscalers`` makes new objects even without --peak, and those must not count.
    baseline = as_written if plan_input.peak else after_autoscalers
    scaled = frozenset(identify_document(new) for old, new in zip(baseline, documents, strict=True) if new is not old)
    return RawInput(documents, errors, scaled=scaled)


def _read_cluster(kubeconfig: str | None, settings: Settings) -> RawInput:
    """Read the live cluster's objects, and what the daemon has stored there. Raises ``ClusterUnreadable``."""
    from agent.kube.api import KubeApi  # noqa: PLC0415 - slow imports, not needed for files
    from agent.kube.list_objects import read_cluster_documents  # noqa: PLC0415
    from agent.kube.metrics_api import read_used_memory  # noqa: PLC0415
    from agent.kube.state_configmap import read_state_configmap  # noqa: PLC0415

    try:
        with KubeApi.from_kubeconfig(find_admin_kubeconfig(kubeconfig)) as api:
            denied_kinds: list[str] = []
            documents = list(read_cluster_documents(api, denied=denied_kinds))
            if denied_kinds:
                show_notes(
                    [
                        (
                            f"this plan is made without the cluster's {', '.join(denied_kinds)}, "
                            "which you have no permission to list"
                        )
                    ]
                )

            used_memory: dict[PodKey, int] = {}
            try:
                if settings.count_used_memory:
                    used_memory = read_used_memory(api)
            except NotFound:
                pass  # the cluster has no metrics API
            except KubeError as error:
                show_notes([f"ignoring the pods' current memory usage: {error}"])

            configmap = StateConfigMap()
            try:
                configmap = read_state_configmap(api, settings.namespace)
            except Denied as error:
                show_notes(
                    [
                        (
                            "the daemon's back-offs (retry delays after failures) cannot be read, so this plan might "
                            f"show launches that the daemon is delaying: {error}"
                        )
                    ]
                )

            status = read_published_status(api, settings.namespace)
            return RawInput(documents, configmap=configmap, used_memory=used_memory, published=status)
    except KubeError as error:
        raise ClusterUnreadable(str(error)) from error


def read_files(files: Iterable[str]) -> tuple[list[YamlDocument], list[str]]:
    """Return the files' documents, and an error message for each file that is unreadable, invalid or empty."""
    documents: list[YamlDocument] = []
    errors: list[str] = []
    for file in files:
        try:
            content = read_documents(file)
        except click.ClickException as error:
            errors.append(error.message)
            continue
        errors += map(str, content.errors)
        # An empty List, as kubectl prints it if nothing matches, is valid input.
        if not (content.documents or content.errors or content.has_list):
            errors.append(f"{file}: contains no objects")
        documents += content.documents
    return documents, errors
