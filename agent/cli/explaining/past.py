"""Finds what happened to a pod, workload or node, even a deleted one, for `joinery explain`.

The past comes from the daemon's history file, "the record". The ``name`` of a namespaced object is ``namespace/name``.
The record names a workload ``Kind namespace/name``, such as ``Deployment shop/cart``.
"""

import os
from pathlib import Path

import click

from agent.cli.daemon_client import request_from_daemon
from agent.cli.explaining.target import WORKLOAD_KINDS, Kind
from agent.cli.kubeconfig_options import format_suggested_commands
from agent.cli.options import SETTINGS, SETTINGS_VARIABLE
from agent.cli.planning.plan_options import PlanInput
from agent.cli.printing import print_note, terminal_width
from agent.core.draining.workloads.workload_names import workload_name
from agent.core.state.cluster import ClusterState
from agent.model.inputs.snapshot import Snapshot
from agent.model.messages.quoting import shell_quote
from agent.report.plans import explain as rendered
from agent.report.records.object_history import ObjectHistory, RecordedHistory
from agent.report.serving.status_client import DaemonUnreachable


def read_history(plan_input: PlanInput, record: Path | None, folder: Path) -> RecordedHistory | None:
    """Return the content of the file ``record``, or else of the daemon's history file.

    Returns None if the file is empty, or if the input is not the live cluster and no ``record`` is named. An unreadable
    ``record`` raises ``ClickException``. If the daemon's file is unreadable, prints a note and returns None.
    """
    if record is None and (plan_input.files or plan_input.snapshot):
        return None
    from agent.cli import record_files  # noqa: PLC0415 - slow imports, not needed for files
    from agent.report.records.history_record import history_path  # noqa: PLC0415

    settings_path = os.environ.get(SETTINGS_VARIABLE) or SETTINGS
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
        print_note(f"note: this object's history is not available here: {error}")
        return None
    record_files.note_damaged_lines(path, damaged_line_count)
    return history


def past_of(history: RecordedHistory, kind: Kind, name: str, snapshot: Snapshot | None) -> ObjectHistory:
    """Return the object's past. If the object still exists, the snapshot helps to find more of it."""
    if kind is Kind.NODE:
        claims = snapshot.claims if snapshot is not None else ()
        claim_names = [claim.name for claim in claims if claim.node_name == name]
        return history.of_node(name, *claim_names)
    if kind in WORKLOAD_KINDS:
        return history.of_workload(f"{kind} {name}")

    if snapshot is not None:
        for pod in snapshot.pods:
            if pod.key == name:
                # The workload and the creation time identify the evicted pod that this one replaces.
                workload = str(workload_name(ClusterState.of(snapshot), pod))
                return history.of_pod(name, workload, pod.meta.created_at)
    return history.of_pod(name)


def past_text(past: ObjectHistory) -> str:
    """Return the past as text. For a pod, it ends with the command that explains the pod's whole workload."""
    workload_kind, _, workload_key = past.workload.partition(" ")
    hint = ""
    if workload_kind in WORKLOAD_KINDS:
        target = f"{workload_kind.lower()}/{workload_key}"
        hint = f"For all its pods: `joinery explain {shell_quote(target)}`\n"
    return rendered.wrap_long_lines(past.text(), terminal_width()) + format_suggested_commands(hint)
