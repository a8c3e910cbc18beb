"""Gives `joinery replace` access to the cluster and to the daemon, if there is one.

The command may run on the daemon's host, on another computer, or before Joinery is installed. So there may be no
settings, no leader, and no daemon to ask for a snapshot (the cluster's objects, instances and prices at one moment).
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import click

from agent.cli.admin_kubeconfig import find_admin_kubeconfig
from agent.cli.daemon_client import NO_DAEMON_HERE, request_from_daemon
from agent.cli.daemon_settings import load_settings_if_any, with_cluster_hand_over_setting
from agent.cli.planning.without_daemon import read_cluster_and_plan
from agent.kube.api import KubeApi
from agent.kube.clock import utc_now
from agent.kube.errors import KubeError
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.report.plans import snapshot_file
from agent.report.problems import missing_leader
from agent.report.serving.status_client import DaemonUnreachable
from agent.settings import Settings, SettingsError


class ClusterAccess(NamedTuple):
    """An administrator's API client, and the options that lead to the daemon."""

    api: KubeApi
    settings_path: str
    """The path of the daemon's settings file, which need not exist."""
    kubeconfig: str | None

    def current_snapshot(self) -> Snapshot:
        """Return the daemon's snapshot, which has its prices. If the daemon does not answer, read the cluster."""
        fallback_reason = NO_DAEMON_HERE
        if Path(self.settings_path).is_file():
            try:
                return self._fetch_daemon_snapshot()
            except (DaemonUnreachable, snapshot_file.UnreadableSnapshot) as error:
                fallback_reason = str(error)
        snapshot, _ = read_cluster_and_plan(
            fallback_reason, self.settings_path, find_admin_kubeconfig(self.kubeconfig), respect_pause=False
        )
        # The setting handOver allows patching pods. It is not added without NodePools: Joinery may not be installed
        # yet, and this command, which then does the drain itself, must not patch pods without the user's consent.
        if snapshot.pools:
            snapshot = with_cluster_hand_over_setting(snapshot, self.settings_path, self.kubeconfig)
        return snapshot

    def daemon_snapshot(self) -> Snapshot | None:
        """Return the daemon's snapshot, or None if no daemon on this computer responds."""
        with suppress(DaemonUnreachable, snapshot_file.UnreadableSnapshot):
            return self._fetch_daemon_snapshot() if Path(self.settings_path).is_file() else None
        return None

    def _fetch_daemon_snapshot(self) -> Snapshot:
        return snapshot_file.decode(
            request_from_daemon("/api/v1/snapshot", self.settings_path, find_admin_kubeconfig(self.kubeconfig))
        )

    def daemon_settings(self) -> Settings | None:
        """Return the daemon's settings from this computer or from the cluster, or None if neither has them."""
        try:
            return load_settings_if_any(self.settings_path, self.kubeconfig)
        except SettingsError as error:
            raise click.ClickException(str(error)) from error


@contextmanager
def connect(settings_path: str, kubeconfig: str | None) -> Iterator[ClusterAccess]:
    """Open an administrator's API client, and turn its errors within the block into a ``ClickException``."""
    try:
        with KubeApi.from_kubeconfig(find_admin_kubeconfig(kubeconfig)) as api:
            yield ClusterAccess(api, settings_path, kubeconfig)
    except KubeError as error:
        raise click.ClickException(str(error)) from error


def describe_missing_leader(api: KubeApi, settings: Settings | None) -> str:
    """Return a message such as "no daemon has been the leader yet", or "" if a daemon is the leader."""
    namespace = settings.namespace if settings is not None else names.NAMESPACE
    return missing_leader.read_no_leader_message(api, namespace, utc_now())
