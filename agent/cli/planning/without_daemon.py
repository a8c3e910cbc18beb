"""The fallback for commands that normally ask the daemon, such as `joinery status` and `joinery cost`.

The daemon may be down, or the command may run on another computer. This module then reads the cluster and AWS itself,
builds a snapshot (the input of a plan), and runs the daemon's decision code in this process. What only the daemon
knows, such as its current problems, comes from the status that the leading daemon publishes in a ConfigMap.

Throughout, ``daemon_error`` says why the daemon could not be asked. It is shown to the user, unless it is
``NO_DAEMON_HERE``, which is normal on any computer but the daemon's.
"""

import click
from msgspec.structs import replace

from agent.aws.bundled_instance_types import load_bundled_catalog
from agent.aws.price_table import bundled_price_table
from agent.cli.daemon_client import NO_DAEMON_HERE
from agent.cli.planning.input_and_result import PlanInput, show_notes
from agent.cli.planning.raw_input import ClusterUnreadable
from agent.cli.planning.snapshot_input import LoadedSnapshot, read_snapshot
from agent.core.decide import decide
from agent.model.inputs.snapshot import Snapshot
from agent.model.plan import Plan
from agent.report.status.document_builder import build_status_document
from agent.report.status.leader_status import merge_with_leader_status
from agent.report.status_document import StatusDocument


def read_cluster_and_plan(
    daemon_error: str, settings_file: str, kubeconfig: str | None, *, respect_pause: bool = True
) -> tuple[Snapshot, Plan]:
    """Read the cluster, print notes on what may be inaccurate, and return the snapshot with its plan.

    If ``respect_pause`` is False, the plan is made as if Joinery were not paused.
    """
    loaded = read_cluster(settings_file, kubeconfig, respect_pause=respect_pause, daemon_error=daemon_error)
    print_fallback_notes(daemon_error, loaded)
    return loaded.snapshot, decide(loaded.snapshot, tolerant=True)


def read_cluster(
    settings_file: str,
    kubeconfig: str | None,
    *,
    respect_pause: bool = True,
    daemon_error: str = "",
    use_published_prices: bool = False,
) -> LoadedSnapshot:
    """Return a snapshot of the live cluster. Raises ``ClickException`` if the cluster cannot be read.

    ``respect_pause`` and ``use_published_prices`` are passed on to ``read_snapshot``, which describes them.
    """
    live_cluster = PlanInput(files=(), catalog=None, now=None, settings=(), kubeconfig=kubeconfig, snapshot=None)
    try:
        return read_snapshot(
            live_cluster, settings_file, respect_pause=respect_pause, use_published_prices=use_published_prices
        )
    except ClusterUnreadable as error:
        # The error's full message suggests -f. Unlike `joinery plan`, these commands have no such option.
        message = error.reason
        if daemon_error and daemon_error != NO_DAEMON_HERE:
            message = (
                f"cannot query the daemon ({daemon_error}) or read the cluster ({error.reason}); check that the daemon "
                "is running, or specify a working kubeconfig with --kubeconfig"
            )
        raise click.ClickException(message) from error


def print_fallback_notes(daemon_error: str, loaded: LoadedSnapshot) -> None:
    """Print why the cluster was read instead of the daemon's snapshot, and what the result may lack."""
    show_notes([*_data_source_notes(daemon_error, loaded), *loaded.published.notes()])


def _data_source_notes(daemon_error: str, loaded: LoadedSnapshot) -> list[str]:
    """Return notes for the user on where the objects and the prices come from."""
    notes = []
    if daemon_error != NO_DAEMON_HERE:
        notes.append(f"{daemon_error}; reading the cluster instead")
    notes += loaded.notes
    if loaded.bundled_types is not None:
        bundled = load_bundled_catalog()
        notes.append(
            f"prices are list prices of {bundled.region} as of {bundled.date}, and spot instances are assumed to cost "
            "as much as on-demand"
        )
    return notes


def build_status_from_cluster(daemon_error: str, settings_file: str, kubeconfig: str | None) -> StatusDocument:
    """Return the document that `joinery status` shows, built from the cluster's objects.

    Problems and prices come from the leader's published status, so AWS credentials are not needed. If that status is
    missing or out of date, the document lists this as its first problem.
    """
    loaded = read_cluster(settings_file, kubeconfig, daemon_error=daemon_error, use_published_prices=True)
    published = loaded.published
    show_notes([*_data_source_notes(daemon_error, loaded), *published.version_note()])

    # A published status includes the leader's plan, which makes the slow consolidation search unnecessary.
    snapshot = replace(loaded.with_daemon_restrictions, consolidate=published.status is None)
    prices = loaded.prices or bundled_price_table(snapshot.cluster.region)
    document = build_status_document(snapshot, decide(snapshot, tolerant=True), prices, published.no_leader_message)
    if published.status is None:  # ``trouble`` is the document's list of problems
        return replace(document, trouble=(published.missing_status_problem(), *document.trouble))
    return merge_with_leader_status(document, published.status)
