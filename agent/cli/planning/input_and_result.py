"""Shared parts of planning on the command line: the input and the result, asking the daemon, and printing notes.

A snapshot is the complete input of one decision (Kubernetes objects, EC2 instances, prices and settings), and the plan
is its result. ``plan_options`` and ``snapshot_input`` both produce them, and both need what is defined here.

Keep slow imports out: even `joinery plan --snapshot`, which needs no client, loads this module.
"""

import os
from collections.abc import Iterable
from datetime import datetime
from pathlib import Path

import msgspec

from agent.aws.catalog_for_manifests import BundledInstanceTypes
from agent.cli.daemon_client import request_from_daemon
from agent.cli.once_per_command import once_per_command
from agent.cli.options import SETTINGS, SETTINGS_VARIABLE
from agent.cli.printing import print_messages
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.snapshot import Snapshot
from agent.model.plan import Plan
from agent.model.user_messages import UserMessage
from agent.report.plans import snapshot_file
from agent.report.serving.status_client import DaemonUnreachable


class PlanInput(msgspec.Struct, frozen=True):
    """The input to plan for, as given by the options that `joinery plan` and `joinery explain` share.

    Each field must be named like its click parameter in ``plan_options``. A new field that changes the input must also
    be listed in ``fetch_from_daemon`` and ``plan_options._replay_snapshot``, or those sources silently ignore it.
    """

    files: tuple[str, ...]
    """Manifest files; empty for the live cluster."""
    catalog: str | None
    """The path of an InstanceTypeCatalog file, which replaces all other instance types and prices."""
    now: datetime | None
    """The time to plan for. None means the latest time in the files, or else the current time."""
    settings: tuple[str, ...]
    """The values of --set, each as KEY=VALUE. This is not the path of a settings file."""
    kubeconfig: str | None
    snapshot: str | None
    """The path of a saved snapshot, which replaces all other input."""
    replicas: tuple[str, ...] = ()
    """Overrides of workloads' pod counts, each as NAME=N."""
    peak: bool = False
    """Whether to plan for the maximum replicas of each autoscaled workload."""

    @property
    def is_live_cluster(self) -> bool:
        """Whether the objects come from the cluster or its daemon, not from files or a saved snapshot."""
        return not self.files and self.snapshot is None


class ProposedEdits(msgspec.Struct, frozen=True):
    """Changes to preview, as given by --with and --without."""

    files: tuple[str, ...] = ()
    """Manifest files to apply."""
    removed: tuple[tuple[str, str], ...] = ()
    """The kind and name of each object to delete."""


class PlanResult(msgspec.Struct, frozen=True):
    """A snapshot and the plan for it."""

    snapshot: Snapshot
    plan: Plan
    daemon_limits: DecisionSettings
    """The limits that the daemon would apply. In a plan for files, the snapshot's own limits are lifted."""
    bundled_types: BundledInstanceTypes | None
    """The instance types and prices that are bundled with Joinery, if the plan used them. Otherwise None."""


def fetch_daemon_snapshot(plan_input: PlanInput) -> Snapshot | None:
    """Fetch the local daemon's last snapshot, changed so that Joinery is not paused and consolidation runs.

    Planning from this snapshot gives the same prices and reasons that the daemon reports. Returns None if
    ``fetch_from_daemon`` does, or if the response cannot be decoded.
    """
    response = fetch_from_daemon(plan_input, "/api/v1/snapshot")
    if response is None:
        return None
    try:
        snapshot = snapshot_file.decode(response)
    except snapshot_file.UnreadableSnapshot:
        return None
    # During a pause, show what would happen after it. The NodePools' conditions still show the pause.
    configmap = msgspec.structs.replace(snapshot.configmap, paused=False)
    return msgspec.structs.replace(snapshot, configmap=configmap, consolidate=True)


def fetch_from_daemon(plan_input: PlanInput, path: str) -> bytes | None:
    """Request a URL path from the local daemon and return the response body.

    Returns None if no daemon responds or there is no settings file. Also returns None if an option such as -f or
    --kubeconfig asks for other input than the daemon has.
    """
    settings_file = os.environ.get(SETTINGS_VARIABLE) or SETTINGS
    other_input = (
        plan_input.files,
        plan_input.catalog,
        plan_input.now,
        plan_input.settings,
        plan_input.kubeconfig,
        plan_input.replicas,
        plan_input.peak,
    )
    if any(other_input) or not Path(settings_file).is_file():
        return None
    try:
        return request_from_daemon(path, settings_file, None)
    except DaemonUnreachable:
        return None


def show_notes(notes: Iterable[str], width: int | None = None) -> None:
    """Print notes for the user to standard error, skipping any that an earlier call in this command has printed.

    ``width`` is the line width. Only commands that wrap their output even in a pipe need to pass it.
    """
    already_printed = once_per_command("notes", set[str])  # one set for the whole command
    new_notes = [note for note in notes if note not in already_printed]
    already_printed.update(new_notes)
    print_messages((_format_note(note) for note in new_notes), err=True, width=width)


def _format_note(note: str) -> UserMessage:
    """Return the note split into steps if it suggests a command to run, and otherwise as one paragraph."""
    message = UserMessage.of(note)
    return message if message.steps else UserMessage(note)
