"""Builds two snapshots, before and after the edits of --with and --without, so that the edits can be previewed.

A snapshot is the complete input of one decision. The steps are those of ``snapshot_input``, but the edits are applied
to the documents before validation. Instance types and prices come from the first source that applies: a --catalog file,
the local daemon's whole catalog, AWS, or the table that is bundled with Joinery.
"""

import os
from collections.abc import Iterable
from typing import TYPE_CHECKING

import click
import msgspec

from agent.aws.catalog_for_manifests import BundledInstanceTypes, bundled_types_for_zones
from agent.cli.file_arguments import expand_directories
from agent.cli.options import SETTINGS, SETTINGS_VARIABLE
from agent.cli.planning.input_and_result import PlanInput, ProposedEdits, show_notes
from agent.cli.planning.input_validation import validate_and_read_catalog
from agent.cli.planning.raw_input import RawInput, load_settings, read_files, read_input
from agent.cli.planning.snapshot_assembly import (
    base_snapshot,
    complete_snapshot,
    mentioned_zones,
    try_read_aws,
)
from agent.kube.clock import utc_now
from agent.manifests import YamlDocument
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.snapshot import Snapshot
from agent.model.names import PodKey
from agent.settings import Settings
from agent.snapshot.from_files.conversion import ConvertedObjects, convert_documents
from agent.snapshot.from_files.hpa_and_keda import apply_autoscalers

if TYPE_CHECKING:
    from agent.cli.planning.catalog_from_daemon import DaemonTypes


class EditedSnapshots(msgspec.Struct, frozen=True):
    """Two snapshots of a cluster, before and after the user's edits. No plan has been computed for them yet."""

    before: Snapshot
    after: Snapshot
    daemon_limits: DecisionSettings
    """The limits that the daemon would apply. For files, the snapshots' own limits are lifted."""
    bundled_types: BundledInstanceTypes | None
    """The bundled instance types and prices, if the snapshots use them. Otherwise None."""
    not_looked_up: tuple[str, ...] = ()
    """The kinds of AWS resources, such as ``subnets``, whose selectors were edited. They are treated as unchanged."""

    @property
    def displaced_pods(self) -> frozenset[PodKey]:
        """The pods that need another node because the edits delete theirs."""
        deleted_nodes = {node.name for node in self.before.nodes} - {node.name for node in self.after.nodes}
        pending = {pod.key for pod in self.after.pods if pod.node_name is None}
        return frozenset(pod.key for pod in self.before.pods if pod.node_name in deleted_nodes and pod.key in pending)


def read_edited_snapshots(plan_input: PlanInput, edits: ProposedEdits) -> EditedSnapshots:
    """Read the files or the cluster, and return two snapshots: before and after the edits.

    Both get the same time, zones and prices, so that only the edits make them differ. If the input is invalid, prints
    all errors and exits with code 1.
    """
    if plan_input.snapshot is not None:
        raise click.UsageError(
            "--with and --without edit Kubernetes manifests, which a saved snapshot does not contain: use -f instead "
            "of --snapshot"
        )
    from agent.snapshot.from_files.kubectl_apply import find_changed_ec2_selectors, simulate_edits  # noqa: PLC0415 - slow import

    settings, is_installed = load_settings(plan_input, os.environ.get(SETTINGS_VARIABLE) or SETTINGS)
    raw = read_input(plan_input, settings)
    configmap = msgspec.structs.replace(raw.configmap, paused=False)

    to_apply, file_errors = read_files(expand_directories(edits.files, plan_input.catalog, *plan_input.files))
    if missing := _first_missing_object(raw.documents, edits):
        raise click.UsageError(f"--without {missing}: there is no such object")
    to_apply, scaling_notes = apply_autoscalers(to_apply, peak=plan_input.peak)
    edited_documents, edit_notes = simulate_edits(raw.documents, to_apply, edits.removed)

    # Only the result of the edits is validated, so an edit may fix an invalid object.
    after = convert_documents(edited_documents, raw.scaled)
    edited_input = RawInput(edited_documents, errors=[*raw.errors, *file_errors])
    catalog_types = validate_and_read_catalog(after, edited_input, plan_input.catalog)
    show_notes(str(note) for note in (*scaling_notes, *edit_notes))
    _print_missing_classes(plan_input, after)
    before = convert_documents(raw.documents, raw.scaled)

    bundled = bundled_types_for_zones(mentioned_zones(before) | mentioned_zones(after), settings.region)
    live = _read_live_types(plan_input, settings, before, after, is_installed=is_installed)
    types = catalog_types if catalog_types is not None else (live or bundled)
    plan_input = _with_common_time(plan_input, before, after)

    def snapshot_of(parsed: ConvertedObjects) -> Snapshot:
        base = base_snapshot(plan_input, parsed, settings, configmap)
        snapshot = complete_snapshot(base, parsed, types, settings)
        return msgspec.structs.replace(snapshot, used_memory=raw.used_memory)

    return EditedSnapshots(
        before=snapshot_of(before),
        after=snapshot_of(after),
        daemon_limits=settings.for_decisions,
        bundled_types=bundled if types is bundled else None,
        not_looked_up=find_changed_ec2_selectors(raw.documents, to_apply),
    )


def _first_missing_object(documents: Iterable[YamlDocument], edits: ProposedEdits) -> str:
    """Return ``kind/name`` of the first object that the edits delete but that does not exist, or "" if all exist."""
    existing = {(document.kind.lower(), document.name) for document in documents}
    for kind, name in edits.removed:
        if (kind.lower(), name) not in existing:
            return f"{kind}/{name}"
    return ""


def _print_missing_classes(plan_input: PlanInput, parsed: ConvertedObjects) -> None:
    """Print a note for each NodePool that has no EC2NodeClass. For -f files, validation has a note of its own."""
    class_names = {node_class.name for node_class in parsed.classes}
    show_notes(
        f"NodePool {pool.name} cannot launch nodes, because its EC2NodeClass {pool.node_class} is neither in the "
        "cluster nor in the files; this plan assumes a default EC2NodeClass"
        for pool in parsed.pools
        if pool.node_class not in class_names and not plan_input.files
    )


def _read_live_types(
    plan_input: PlanInput, settings: Settings, before: ConvertedObjects, after: ConvertedObjects, *, is_installed: bool
) -> DaemonTypes | None:
    """Return current instance types and prices from the local daemon, or else from AWS. None if neither gives any."""
    from agent.cli.planning.catalog_from_daemon import DaemonTypes, fetch_daemon_types  # noqa: PLC0415 - imports the slow AWS client

    types = fetch_daemon_types(plan_input, before.classes)
    if types is not None:
        show_notes(types.notes(after.classes))
        return types
    if not is_installed:
        return None

    aws, notes = try_read_aws(plan_input, settings, before)
    if aws is not None:
        types = DaemonTypes.of(aws.types, before.classes, aws.classes)
        notes += types.subnet_notes(after.classes)
    show_notes(notes)
    return types


def _with_common_time(plan_input: PlanInput, before: ConvertedObjects, after: ConvertedObjects) -> PlanInput:
    """Return the input with ``now`` set: to --now, or else the latest time in the files, or else the current time."""
    now = plan_input.now
    if now is None and plan_input.files:
        timestamps = [time for time in (before.latest_timestamp, after.latest_timestamp) if time is not None]
        now = max(timestamps, default=None)
    return msgspec.structs.replace(plan_input, now=now or utc_now())
