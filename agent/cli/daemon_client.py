"""Sends HTTP requests to the daemon, and makes sure that it belongs to the cluster that the user means.

The daemon's address comes from its settings file, but the cluster comes from a kubeconfig. With another kubeconfig, or
with a tunnel at the default address, a command could show the state of the wrong cluster. So if the user has chosen a
kubeconfig, its cluster's UID is compared with the one that the daemon reports.
"""

import os
from functools import cache
from pathlib import Path

from agent.cli.options import SETTINGS
from agent.kube.kubeconfigs.context import context_of
from agent.report.serving.status_client import DaemonUnreachable, query_daemon, read_listen_address

NO_DAEMON_HERE = "this is not the daemon's host"
"""Callers compare the text of a ``DaemonUnreachable`` with this one, and then fall back without telling the user."""
_LOCAL_ADMIN_KUBECONFIG = "/etc/kubernetes/admin.conf"
"""kubeadm's kubeconfig on a control-plane node. It belongs to the same cluster as the daemon on that node."""


def request_from_daemon(url_path: str, settings_path: str, kubeconfig: str | None, address: str | None = None) -> bytes:
    """Request ``url_path`` from the daemon, and return the response's body.

    Args:
        url_path: Such as "/api/v1/leader".
        settings_path: The settings file, which has the daemon's address. ``SETTINGS``, the default path, counts as
            not chosen by the user.
        kubeconfig: If given, the daemon must belong to this kubeconfig's cluster. None may fall back on $KUBECONFIG.
        address: Overrides the address in the settings.

    Raises:
        DaemonUnreachable: no daemon responds, it is or may be another cluster's, or the named settings cannot be read.
    """
    uses_default_daemon = address is None and settings_path == SETTINGS
    is_other_computer = uses_default_daemon and not os.access(SETTINGS, os.F_OK)
    # $KUBECONFIG counts as a choice of cluster only if the user has not chosen a daemon by its address or settings.
    if uses_default_daemon and os.environ.get("KUBECONFIG") != _LOCAL_ADMIN_KUBECONFIG:
        kubeconfig = kubeconfig or os.environ.get("KUBECONFIG")

    if address is None and settings_path != SETTINGS and not _is_readable_file(settings_path):
        raise DaemonUnreachable(
            f"there is no readable file {settings_path}, so this command cannot look up the daemon's address; check "
            "the path of the settings file"
        )
    # Another computer may have a tunnel at the default address. That is tried only if no kubeconfig was chosen.
    if is_other_computer and kubeconfig:
        raise DaemonUnreachable(NO_DAEMON_HERE)

    address = address or read_listen_address(settings_path)
    try:
        body = query_daemon(address, url_path)
    except DaemonUnreachable:
        if is_other_computer:
            raise DaemonUnreachable(NO_DAEMON_HERE) from None
        raise
    if kubeconfig:
        _check_same_cluster(address, kubeconfig)
    return body


def _is_readable_file(path: str) -> bool:
    return Path(path).is_file() and os.access(path, os.R_OK)


def _check_same_cluster(address: str, kubeconfig: str) -> None:
    """Raise ``DaemonUnreachable`` unless the daemon at this address belongs to the kubeconfig's cluster."""
    context = context_of(kubeconfig)
    description = f"context {context} of {kubeconfig}" if context else kubeconfig
    daemon_cluster_uid = query_daemon(address, "/api/v1/cluster").decode(errors="replace")
    if daemon_cluster_uid != _cluster_uid(kubeconfig, description):
        raise DaemonUnreachable(
            f"the daemon at {address} belongs to a different cluster than {description}; choose the daemon's cluster "
            "with --kubeconfig or --context"
        )


@cache
def _cluster_uid(kubeconfig: str, description: str) -> str:
    """Return the UID of the namespace kube-system, which identifies a cluster. Raises ``DaemonUnreachable``.

    ``description`` names the kubeconfig in the error. It also keeps the cached results of different contexts apart.
    """
    from agent.kube.api import KubeApi  # noqa: PLC0415 - slow imports, not needed without a kubeconfig
    from agent.kube.errors import KubeError  # noqa: PLC0415
    from agent.kube.raw_objects import uid_of_cluster  # noqa: PLC0415

    try:
        with KubeApi.from_kubeconfig(kubeconfig, throttle_retry_seconds=0) as api:
            return uid_of_cluster(api)
    except KubeError as error:
        raise DaemonUnreachable(
            f"cannot verify that the daemon manages the cluster in {description}, because a request to that cluster's "
            f"API server failed: {error}"
        ) from error
