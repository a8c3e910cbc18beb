"""Finds the Git directory, and reads which cluster and which SSH hosts it is for.

`joinery install` writes an installation's files into a directory, by default joinery/, which the user commits to Git.
Later commands find the hosts and the NodePools there. The user may have switched to another kubeconfig context since,
so a comment in the settings file records the cluster's UID.

Keep slow imports out of this module: it is loaded at each start of the service.
"""

import re
from pathlib import Path
from typing import Final

import click

# The files in the Git directory.
SETTINGS_FILE: Final = "agent.yaml"
"""Joinery's settings, without secrets."""
HOSTS_FILE: Final = "hosts"
"""The SSH destinations of the control-plane nodes, separated by whitespace. # starts a comment."""
POOLS_FILE: Final = "pools.yaml"
"""The NodePools and EC2NodeClasses."""
IAM_SCRIPT_FILE: Final = "iam.sh"
"""A script that creates the IAM policies."""
IAM_TERRAFORM_FILE: Final = "iam.tf"
"""The same policies, for Terraform."""

CLUSTER_UID_PREFIX: Final = "# cluster-uid: "
"""Begins the comment line in ``SETTINGS_FILE`` that has the UID of the cluster that the directory is for."""

_DEFAULT_DIRECTORY: Final = Path("joinery")


def default_git_directory() -> Path:
    """Return joinery/, or the current directory if that looks like a Git directory and has no joinery/ in it."""
    is_inside = Path(SETTINGS_FILE).is_file() and (Path(HOSTS_FILE).is_file() or Path(IAM_SCRIPT_FILE).is_file())
    if is_inside and not _DEFAULT_DIRECTORY.is_dir():
        return Path()
    return _DEFAULT_DIRECTORY


folder_option = click.option(
    "--folder",
    default=default_git_directory,
    type=click.Path(file_okay=False, path_type=Path),
    help="The directory that the installer writes for you to commit to Git. It lists the control plane hosts.  "
    f"[default: {_DEFAULT_DIRECTORY}]",
)


def read_hosts(directory: Path) -> list[str]:
    """Return the SSH destinations in the hosts file, or [] if there is no such file. Raises ``ClickException``."""
    without_comments = re.sub(r"#.*", "", _read_if_exists(directory / HOSTS_FILE))
    return without_comments.split()


def check_same_cluster(directory: Path, cluster_uid: str) -> None:
    """Raise ``ClickException`` if the directory's settings were written for another cluster."""
    if _is_for_other_cluster(directory, cluster_uid):
        raise click.ClickException(
            f"{directory / SETTINGS_FILE} belongs to a different cluster than your kubeconfig. Switch the kubectl "
            "context, or specify this cluster's directory with --folder. If you have rebuilt that cluster, delete "
            "the file's cluster-uid line"
        )


def find_pools_file(directory: Path, cluster_uid: str) -> Path | None:
    """Return the path of pools.yaml, or None if it does not exist or the directory is for another cluster."""
    path = directory / POOLS_FILE
    if path.is_file() and not _is_for_other_cluster(directory, cluster_uid):
        return path
    return None


def _is_for_other_cluster(directory: Path, cluster_uid: str) -> bool:
    """Return whether the settings file records a different UID. False if it records none, or ``cluster_uid`` is ""."""
    settings_text = _read_if_exists(directory / SETTINGS_FILE)
    match = re.search(rf"^{re.escape(CLUSTER_UID_PREFIX)}(\S+)", settings_text, re.MULTILINE)
    if match is None or cluster_uid == "":
        return False
    return match[1] != cluster_uid


def _read_if_exists(path: Path) -> str:
    """Return the file's text, or "" if there is no such file."""
    from agent.cli.file_arguments import read_text  # noqa: PLC0415 - its imports would slow down each start of the service

    return read_text(str(path)) if path.is_file() else ""
