"""Warns, during an installation or upgrade, about a Kubernetes descheduler that would work against Joinery.

Both programs evict pods, and some descheduler policies conflict with Joinery's decisions.
``agent.migration.descheduler`` finds those policies, and the edit that fixes each.
"""

from agent.cli.printing import print_messages
from agent.kube.api import KubeApi
from agent.kube.errors import KubeError
from agent.migration.descheduler import find_descheduler_conflicts, find_packing_conflicts
from agent.model.user_messages import UserMessage


def warn_about_deschedulers(api: KubeApi, daemon_namespace: str) -> None:
    """Print a warning for each conflict, with its fix, to standard error.

    Neither a conflict nor an API error stops the installer, because users also run it to lower the spending cap.
    """
    try:
        all_conflicts = [*find_descheduler_conflicts(api, daemon_namespace), *find_packing_conflicts(api)]
    except KubeError as error:
        print_messages(
            [UserMessage.of(f"cannot check whether a descheduler is running: {error}", level="unknown")], err=True
        )
        return
    warnings = (UserMessage.of(conflict.message, advice=conflict.fix, level="warn") for conflict in all_conflicts)
    print_messages(warnings, err=True)
