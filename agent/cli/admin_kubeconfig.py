"""Finds the user's own kubeconfig, for commands that must not run with the daemon's permissions.

The daemon's kubeconfig is never a fallback here: it deliberately lacks the permissions to install Joinery, to pause it,
or to approve anything on the user's behalf.
"""

import os
from collections.abc import Sequence
from pathlib import Path

from agent.cli.kubeconfig_options import DEFAULT_KUBECONFIGS, cluster_options
from agent.kube.errors import KubeError

# Each decorator adds --kubeconfig and --context to a command. The two differ only in their help text.
kubeconfig_option = cluster_options(
    f"An administrator's kubeconfig.  [default: $KUBECONFIG, {', '.join(DEFAULT_KUBECONFIGS)}]",
    default_path=lambda _arguments: find_admin_kubeconfig(None),
)
reader_kubeconfig_option = cluster_options(
    "A kubeconfig with read access to the cluster. The command uses a Joinery daemon only if the daemon belongs to "
    "this cluster.",
    default_path=lambda _arguments: find_admin_kubeconfig(None),
)


def find_admin_kubeconfig(explicit_path: str | None, default_paths: Sequence[str] = DEFAULT_KUBECONFIGS) -> str:
    """Return ``explicit_path`` if it is given, else $KUBECONFIG, else the first of ``default_paths`` that exists.

    Raises:
        KubeError: no kubeconfig was named or found.
    """
    chosen_path = explicit_path or os.environ.get("KUBECONFIG")
    if chosen_path:
        return chosen_path
    for default_path in default_paths:
        path = Path(default_path).expanduser()
        if os.access(path, os.F_OK):
            return str(path)
    raise KubeError(
        f"no kubeconfig: $KUBECONFIG is not set, and there is neither {' nor '.join(default_paths)}; specify one with "
        "--kubeconfig"
    )
