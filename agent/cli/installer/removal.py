"""Implements `joinery uninstall` over SSH: removes Joinery from the control-plane hosts and from the cluster.

The order matters, because a running daemon could launch a node that nothing would ever terminate:

1. Check that the removal is safe, show what will be removed, and ask for confirmation.
2. Stop the daemons.
3. Delete Joinery's Kubernetes objects. If that turns out to be unsafe after all, start the daemons again.
4. Delete Joinery's files on the hosts.

If a run fails halfway, running the same command again finishes the removal.
"""

import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import click

from agent.cli.daemon_settings import read_settings_copy
from agent.cli.installer.git_directory_files import SETTINGS_FILE
from agent.cli.installer.hosts import REMOVE_SCRIPT, START_SCRIPT, STOP_SCRIPT, ControlPlane, run_script_on
from agent.cli.installer.over_ssh import (
    EXPECTED_ERRORS,
    confirm,
    error_with_outcome,
    inspect_control_plane,
    parse_portable_settings,
    sort_leader_last,
)
from agent.cli.kubeconfig_options import echo
from agent.kube.api import KubeApi
from agent.kube.clock import utc_now
from agent.kube.installation.install import InstallError
from agent.kube.installation.uninstall import check_can_uninstall, uninstall
from agent.kube.running_controllers import describe_active_leases
from agent.settings import Settings, defaults, read_document


def uninstall_over_ssh(
    api: KubeApi,
    destinations: Sequence[str],
    git_directory: Path,
    *,
    delete_crds: Sequence[str],
    force: bool,
    yes: bool,
) -> Settings | None:
    """Remove Joinery from these SSH destinations and from the cluster. Raises ``ClickException``.

    If ``destinations`` is empty, the hosts come from ``git_directory``, which `joinery install` has written. Returns
    the settings that Joinery had, or None if they cannot be found. ``force`` proceeds even if NodeClaims exist or a
    daemon still runs.
    """
    try:
        control_plane = inspect_control_plane(api, destinations, git_directory)
        check_can_uninstall(api, delete_crds=delete_crds, force=force)
        # An earlier, incomplete run may have deleted the cluster's copy of the settings.
        installed_settings = read_settings_copy(api) or _read_settings_from_files(control_plane, git_directory)
        settings = installed_settings or defaults()
        # Stop the leader last, so that no standby daemon takes over.
        hosts = sort_leader_last(api, control_plane, settings.namespace)

        for line in _describe_removal(control_plane, installed_settings, delete_crds):
            echo(line)
        if not (yes or confirm("Remove?")):
            echo("Nothing was changed.")
            raise click.exceptions.Exit(1)
    except (*EXPECTED_ERRORS, click.ClickException) as error:
        raise error_with_outcome(error, "Nothing was changed.") from error

    # Raised only at the end. Inside the outer ``try``, it would be reported as an incomplete removal.
    rejection: InstallError | None = None
    try:
        for host in hosts:
            run_script_on(host.destination, "stopping the daemon", STOP_SCRIPT)
        if control_plane.omitted_nodes or describe_active_leases(api, utc_now(), namespace=settings.namespace):
            # ``uninstall`` refuses while a daemon holds the Lease, so wait until it would expire. By then, a standby
            # daemon on a host that was not named has taken it over, and the Lease of a killed daemon no longer counts.
            time.sleep(settings.lease_duration_seconds)

        try:
            result_lines = uninstall(api, delete_crds=delete_crds, force=force)
        except InstallError as error:  # a node was launched in the meantime, or another daemon is running
            for host in hosts:
                run_script_on(host.destination, "starting the daemon", START_SCRIPT)
            rejection = error
        else:
            echo("\n".join(result_lines))
            for host in hosts:
                run_script_on(host.destination, "removing the files", REMOVE_SCRIPT)
                echo(f"ok  {host.destination} no longer has Joinery")
    except EXPECTED_ERRORS as error:
        raise error_with_outcome(
            error, "The removal is not complete. To finish it, run the same command again."
        ) from error
    if rejection is not None:
        raise error_with_outcome(rejection, "Nothing was removed, and the daemons are running again.") from rejection
    return installed_settings


def _read_settings_from_files(control_plane: ControlPlane, git_directory: Path) -> Settings | None:
    """Return the settings of the first host that has any, or else those in the Git directory, or else None."""
    for host in control_plane.hosts:
        if host.settings:
            return parse_portable_settings(host.settings, host.settings_file)
    path = git_directory / SETTINGS_FILE
    if not path.exists():
        return None
    return parse_portable_settings(read_document(str(path)), str(path))


def _describe_removal(
    control_plane: ControlPlane, settings: Settings | None, delete_crds: Sequence[str]
) -> Iterator[str]:
    """Yield the lines that the user sees before confirming."""
    if settings:
        yield f"Joinery will be removed from cluster {settings.cluster_name} in {settings.region}:"
    else:
        yield "Joinery will be removed:"
    for host in control_plane.hosts:
        yield f"  {host.destination} (node {host.node}): the service, its settings and secrets, and its history"
    yield "  the cluster: Joinery's namespace and roles"
    for crd in delete_crds:
        yield f"  the cluster: {crd}, with all of its objects"
    for node in control_plane.omitted_nodes:
        yield (
            f"Control plane node {node} is not included. If Joinery is installed there, add the node's USER@HOST to "
            "this command."
        )
