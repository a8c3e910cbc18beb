"""Reads the cluster's current state for `joinery cost`, from a daemon or else from the API server.

The state is a snapshot: the cluster's objects, instances and prices at one moment. The command must also work before
Joinery is installed. If the cluster has no NodePools yet, the snapshot is a *preview*: it assumes those that
`joinery import node` would write.
"""

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import msgspec

from agent.cli.daemon_client import request_from_daemon
from agent.cli.fixed_workers.imported_pools_preview import ImportPreview, preview_imported_pools, with_default_hand_over
from agent.cli.fixed_workers.instances_and_usage import with_fixed_instances
from agent.cli.planning.input_and_result import show_notes
from agent.cli.planning.without_daemon import print_fallback_notes, read_cluster
from agent.model.inputs.snapshot import Snapshot
from agent.report.plans import snapshot_file
from agent.report.serving.status_client import DaemonUnreachable
from agent.report.status_document import StatusDocument


class CostSourceOptions(NamedTuple):
    """The command's options that say where its input comes from."""

    address: str | None
    """The address of a daemon to ask. None for the daemon on this computer, if there is one."""
    settings: str
    """The path of the daemon's settings file, which need not exist."""
    kubeconfig: str | None
    region: str
    """The AWS region, or "" to detect it."""
    find_pools_file: Callable[[str], Path | None] = lambda _: None
    """Takes a cluster's UID, and returns the path of the user's pools.yaml for that cluster, if there is one."""


class CurrentState(NamedTuple):
    """The cluster as it is now. At most one of the optional fields is set."""

    snapshot: Snapshot
    preview: ImportPreview | None = None
    """Set if the cluster has no NodePools, so that the snapshot has assumed ones."""
    published_status: StatusDocument | None = None
    """The status that the leading daemon has published. Set only if the API server was read, without a preview."""


def read_current_state(sources: CostSourceOptions) -> CurrentState:
    """Read the cluster's state from the daemon, or else from the API server."""
    address = sources.address
    settings_file = sources.settings
    kubeconfig = sources.kubeconfig
    region = sources.region
    # Both are set only if the daemon cannot be asked.
    daemon_error = ""
    loaded = None
    try:
        snapshot = snapshot_file.decode(request_from_daemon("/api/v1/snapshot", settings_file, kubeconfig, address))
    except (DaemonUnreachable, snapshot_file.UnreadableSnapshot) as error:
        daemon_error = str(error)
        loaded = read_cluster(settings_file, kubeconfig, daemon_error=daemon_error)
        snapshot = loaded.snapshot
    if not daemon_error and address is not None:
        # Add nothing from this computer, whose kubeconfig may point to another cluster than that daemon's.
        return CurrentState(snapshot)

    if not snapshot.pools and not snapshot.claims:
        # Before an installation it is normal that no daemon responds, so mention it only if one was expected.
        if daemon_error and (address or Path(settings_file).is_file()):
            show_notes([f"{daemon_error}; reading the cluster instead"])
        has_no_settings = bool(daemon_error) and not snapshot.cluster.name  # only settings name the cluster
        if has_no_settings:
            snapshot = with_default_hand_over(snapshot, kubeconfig)
        preview = preview_imported_pools(snapshot, settings_file, kubeconfig, region)
        return CurrentState(preview.snapshot, preview=preview)

    published_status = None
    if loaded is not None:
        print_fallback_notes(daemon_error, loaded)
        if loaded.published.status:
            published_status = loaded.published.status.fleet
    snapshot = with_fixed_instances(snapshot, settings_file, kubeconfig, region)
    return CurrentState(snapshot, published_status=published_status)


def read_daemon_status(sources: CostSourceOptions, fallback: StatusDocument | None) -> StatusDocument | None:
    """Ask the daemon for its status. Returns ``fallback`` if it does not respond or cannot be understood."""
    try:
        response = request_from_daemon("/api/v1/status", sources.settings, sources.kubeconfig, sources.address)
        return msgspec.json.decode(response, type=StatusDocument)
    except DaemonUnreachable, msgspec.MsgspecError:
        return fallback
