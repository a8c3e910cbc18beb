"""Finds an administrator's kubeconfig, for the commands that must not use the daemon's rights."""

import os
from collections.abc import Sequence
from pathlib import Path

from agent.cli.kubeconfig_options import PLACES, cluster_options
from agent.kube.errors import KubeError

kubeconfig_option = cluster_options(
    f"An administrator's kubeconfig.  [default: $KUBECONFIG, {', '.join(PLACES)}]", lambda _: admin_kubeconfig(None)
)
reader_kubeconfig_option = cluster_options(
    "A kubeconfig that may read the cluster. Only that cluster's daemon is asked.", lambda _: admin_kubeconfig(None)
)


def admin_kubeconfig(named: str | None, places: Sequence[str] = PLACES) -> str:
    """Return the path of an administrator's kubeconfig.

    That is ``named`` if given, else $KUBECONFIG, else the first existing file in ``places``. The daemon's own
    kubeconfig is never used: it has no right to install, pause or allow anything.

    Raises:
        KubeError: no kubeconfig was named or found.
    """
    if chosen := named or os.environ.get("KUBECONFIG"):
        return chosen
    for place in places:
        if os.access(path := Path(place).expanduser(), os.F_OK):
            return str(path)
    raise KubeError(
        f"no kubeconfig: $KUBECONFIG is not set, and there is neither {' nor '.join(places)}; name one with "
        "--kubeconfig"
    )
