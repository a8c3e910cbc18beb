"""Builds the snapshot for a plan from manifest files or from the objects of the live cluster."""

import os
from collections.abc import Iterable
from datetime import datetime
from pathlib import Path
from typing import Final, Protocol

import click
import msgspec

from agent.aws.offline import ShippedTypes, shipped_types, zones
from agent.cli.administrator import admin_kubeconfig
from agent.cli.files import expand_folders, read_documents, unusable_class_faults
from agent.cli.options import SETTINGS_VARIABLE
from agent.cli.question import Answer, Edits, Question, say
from agent.core.decide import decide
from agent.core.devices.counting import with_devices
from agent.core.provisioning.node_overlays import apply_overlays
from agent.core.scheduling.default_spread import with_default_spread
from agent.kube import paths
from agent.kube.errors import KubeError
from agent.kube.kinds import raw_items
from agent.kube.live import live_documents
from agent.kube.times import utc_now
from agent.manifests import CLUSTER, Document
from agent.manifests.catalog import parse_catalog
from agent.manifests.cluster.edits import simulate_edits
from agent.manifests.cluster.objects import Objects, objects
from agent.manifests.cluster.selections import SELECTING, selection_reader
from agent.manifests.cluster.workloads import scale_workloads
from agent.manifests.device_selectors import matches
from agent.manifests.scheduler_config import default_spread
from agent.model.ec2 import InstanceType, NodeClass
from agent.model.kubernetes import LabelSelection, Meta
from agent.model.names import ClassName, Zone
from agent.model.plan import Cluster, DecisionSettings, Snapshot
from agent.settings import DEFAULT_PATH, Settings, SettingsError, defaults, load, override

NO_BRAKE: Final = 1_000_000_000
"""A limit so high that no plan reaches it."""
SEED: Final = "plan"


class Catalogue(Protocol):
    """A source of instance types and prices."""

    def instance_types(self, node_class: NodeClass) -> tuple[InstanceType, ...]:
        """Return the instance types, with resources and offerings computed for this node class."""


class Edited(msgspec.Struct, frozen=True):
    """Two snapshots of a cluster, before and after the user's edits. No plan has been computed for them yet."""

    before: Snapshot
    after: Snapshot
    brakes: DecisionSettings
    provided: ShippedTypes | None


def plan_sources(question: Question, *, disrupt: bool) -> Answer:
    """Read the files or the cluster, and return the snapshot with its plan.

    If the input has faults, prints all of them and exits with code 1.
    """
    settings = _load_settings(question)
    # What was read stays in no variable: the text of files is larger than all that is made of it.
    read, types = _parse_or_exit(*_load_documents(question), question.catalog)
    provided = shipped_types(_zones(read), settings.region)
    snapshot = _snapshot_for_question(question, read, types if types is not None else provided, settings)
    snapshot = msgspec.structs.replace(snapshot, disrupt=disrupt)
    return Answer(snapshot, decide(snapshot, tolerant=True), settings.limits, provided if types is None else None)


def with_edits(question: Question, edits: Edits) -> Edited:
    """Read the files or the cluster, and return two snapshots: before and after the edits.

    If the input has faults, prints all of them and exits with code 1.
    """
    if question.snapshot is not None:
        raise click.UsageError("--with and --without need the objects themselves: use -f instead of --snapshot")
    from agent.cli.daemon_types import daemon_types  # noqa: PLC0415 - other plans need not wait for AWS's client

    settings = _load_settings(question)
    documents, faults = _load_documents(question)
    applied, more = _read_files(expand_folders(edits.files, question.catalog, *question.files))
    if missing := _first_missing_object(documents, edits):
        raise click.UsageError(f"--without {missing}: there is no such object")
    changed, notes = simulate_edits(documents, applied, edits.removed)
    after, types = _parse_or_exit(changed, [*faults, *more], question.catalog)
    say(str(note) for note in notes)
    before = objects(documents)
    # The same zones for both, so that nothing differs but the edits.
    provided = shipped_types(_zones(before) | _zones(after), settings.region)
    if (of_daemon := daemon_types(question, before.classes)) is not None:
        say(of_daemon.notes(after.classes))
    offered = types if types is not None else of_daemon or provided
    now = question.now or (max(filter(None, (before.newest, after.newest)), default=None) if question.files else None)
    question = msgspec.structs.replace(question, now=now or utc_now())
    old, new = (
        _snapshot_for_question(question, before, offered, settings),
        _snapshot_for_question(question, after, offered, settings),
    )
    return Edited(old, new, settings.limits, provided if offered is provided else None)


def _first_missing_object(documents: Iterable[Document], edits: Edits) -> str:
    """Check that every object that the edits delete exists.

    Returns ``kind/name`` of the first missing object, or "" if all exist.
    """
    there = {(document.kind.lower(), document.name) for document in documents}
    return next((f"{kind}/{name}" for kind, name in edits.removed if (kind.lower(), name) not in there), "")


def _zones(read: Objects) -> frozenset[Zone]:
    return zones(read.pools, read.classes, (*read.nodes, *read.claims), read.volumes)


def _snapshot_for_question(
    question: Question, read: Objects, types: Catalogue | tuple[InstanceType, ...], settings: Settings
) -> Snapshot:
    """Build the snapshot to plan for, with the default spread constraints applied to its pods.

    For a live cluster, all limits of the daemon apply. For files, the default caps on nodes and launches are lifted.
    """
    now = question.now or (read.newest if question.files else None) or utc_now()
    snapshot = _build_snapshot(spread_by_default(read, question, settings), types, settings, now)
    if question.files:
        return snapshot
    # One cycle of the daemon, with the brakes that it has; what a node is called proves nothing here either.
    return msgspec.structs.replace(snapshot, limits=msgspec.structs.replace(settings.limits, node_name="private-dns"))


def _load_settings(question: Question) -> Settings:
    """Return the settings to plan with, including the --set overrides.

    For a live cluster, they come from the daemon's settings file if it exists. Otherwise the defaults are used.
    """
    path = os.environ.get(SETTINGS_VARIABLE) or DEFAULT_PATH
    try:
        base = load(path) if not question.files and Path(path).is_file() else defaults()
        return override(base, question.settings)
    except SettingsError as error:
        raise click.ClickException(str(error)) from error


def _load_documents(question: Question) -> tuple[list[Document], list[str]]:
    """Read the objects to plan for, and return (documents, fault messages).

    The documents come from the files, with --replicas applied. Without files, they come from the live cluster.
    """
    if question.replicas and not question.files:
        raise click.UsageError("--replicas is about workloads in files: add -f")
    if not question.files:
        from agent.kube.api import KubeApi  # noqa: PLC0415 - a plan of files need not wait for a client's import

        try:
            with KubeApi.from_kubeconfig(admin_kubeconfig(question.kubeconfig)) as api:
                return list(live_documents(api)), []
        except KubeError as error:
            raise click.ClickException(f"{error}; to read manifests from files, use -f") from error
    documents, faults = _read_files(expand_folders(question.files, question.catalog))
    wanted = {name: int(count) for name, _, count in (text.rpartition("=") for text in question.replicas)}
    scaled_documents, missing = scale_workloads(documents, wanted)
    if missing:
        raise click.UsageError(f"--replicas {min(missing)}: no workload in the files has that name")
    return scaled_documents, faults


def _read_files(files: Iterable[str]) -> tuple[list[Document], list[str]]:
    """Read the files and return (documents, fault messages). An unreadable, invalid or empty file is a fault."""
    documents: list[Document] = []
    faults: list[str] = []
    for file in files:
        try:
            read = read_documents(file)
        except click.ClickException as error:
            faults.append(error.message)
            continue
        faults += [str(fault) for fault in read.faults]
        if not (read.documents or read.faults or read.lists):
            faults.append(f"{file}: contains no objects")
        documents += read.documents
    return documents, faults


def _parse_or_exit(
    documents: list[Document], faults: list[str], catalog: str | None
) -> tuple[Objects, tuple[InstanceType, ...] | None]:
    """Parse the documents and the catalogue file, and return (objects, instance types).

    The instance types are None if there is no catalogue. ``faults`` are the messages collected so far; new ones are
    appended. If there are any, they are printed and the command exits with code 1. Faults in objects from the live
    cluster are only printed as notes.
    """
    read = objects(documents)
    say(str(fault) for fault in read.faults if fault.source == CLUSTER)
    faults += [str(fault) for fault in read.faults if fault.source != CLUSTER]
    faults += map(str, unusable_class_faults(document for document in documents if document.source != CLUSTER))
    types: tuple[InstanceType, ...] | None = None
    if catalog is not None:
        try:
            listed = parse_catalog(read_documents(catalog), catalog)
        except click.ClickException as error:
            faults.append(error.message)
        else:
            types = listed.types
            faults += [str(fault) for fault in listed.faults]
    say(str(note) for note in read.notes)
    for fault in faults:
        click.echo(fault, err=True)
    if faults:
        raise click.exceptions.Exit(1)
    return read, types


def _build_snapshot(
    read: Objects, types: Catalogue | tuple[InstanceType, ...], settings: Settings, now: datetime
) -> Snapshot:
    """Build a snapshot from the objects, with each class's instance types corrected by the NodeOverlays."""
    known = {c.name: c for c in read.classes}
    wanted = sorted({p.node_class for p in read.pools} | {c.node_class for c in read.claims} | known.keys())
    made: dict[ClassName, tuple[InstanceType, ...]] = {}
    for name in wanted:
        node_class = known.get(name) or NodeClass(Meta(name), "")
        made[name] = types if isinstance(types, tuple) else types.instance_types(node_class)
    corrected = apply_overlays(made, read.pools, read.overlays)
    snapshot = Snapshot(
        now=now,
        cluster=Cluster(settings.cluster_name, "", settings.region),
        limits=_limits(settings),
        seed=SEED,
        pods=read.pods,
        nodes=read.nodes,
        claims=read.claims,
        pools=read.pools,
        classes=read.classes,
        instance_types=corrected.instance_types,
        overlays=corrected.overlays,
        buffers=read.buffers,
        requests=read.requests,
        machines=(),
        machines_at=now,
        pdbs=read.pdbs,
        daemonsets=read.daemonsets,
        jobs={job.meta.uid: job for job in read.jobs if job.meta.uid},
        min_counts=read.min_counts,
        attachments=read.attachments,
        volumes=read.volumes,
        volume_claims=read.volume_claims,
        storage_classes=read.storage_classes,
        attach_limits=read.attach_limits,
        namespaces=read.namespaces,
    )
    return snapshot if read.devices is None else with_devices(snapshot, read.devices, matches)


def _limits(settings: Settings) -> DecisionSettings:
    """Return the limits for a plan from files.

    The caps on nodes and on launches per minute are lifted unless set explicitly, so that the plan shows every launch.
    Nodes need not be named after their instance IDs: they were matched with their claims when the files were read.
    """
    free = {name: NO_BRAKE for name in ("max_nodes", "launches_per_minute") if name not in settings.model_fields_set}
    return msgspec.structs.replace(settings.limits, node_name="private-dns", **free)


def spread_by_default(read: Objects, question: Question, settings: Settings) -> Objects:
    """Return a copy of the objects whose pods carry the default topology spread constraints from the settings.

    For a live cluster, this also lists its Services and workloads, because the constraints use their selectors.
    """
    defaults = default_spread(settings.default_spread_constraints)
    if not defaults:
        return read
    selections = (*read.selections, *(() if question.files else _list_live_selections(question)))
    return msgspec.structs.replace(read, pods=with_default_spread(read.pods, defaults, selections))


def _list_live_selections(question: Question) -> list[LabelSelection]:
    """List the pod selectors of the live cluster's Services and workloads. Raises ``ClickException`` on failure."""
    from agent.kube.api import KubeApi  # noqa: PLC0415 - a plan of files need not wait for a client's import

    try:
        with KubeApi.from_kubeconfig(admin_kubeconfig(question.kubeconfig)) as api:
            return [
                selection_reader(version, kind)(item)
                for version, kind, plural in SELECTING
                for item in raw_items(api, paths.path_of(version, plural))
            ]
    except KubeError as error:
        raise click.ClickException(str(error)) from error
