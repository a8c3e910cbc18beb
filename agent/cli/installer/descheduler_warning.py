"""Tells whoever installs or upgrades Joinery about a descheduler that needs an edit."""

from agent.cli.printing import show
from agent.kube.api import KubeApi
from agent.kube.errors import KubeError
from agent.migration.descheduler import conflicts, packing_conflicts
from agent.model.user_messages import Message


def warn_about_deschedulers(api: KubeApi, daemon_namespace: str) -> None:
    """Print each conflict with its edit. It never stops the installer, which users also run to lower the cap."""
    try:
        all_conflicts = [*conflicts(api, daemon_namespace), *packing_conflicts(api)]
    except KubeError as error:
        show([Message.of(f"it is not known whether a descheduler runs: {error}", level="unknown")], err=True)
        return
    show((Message.of(conflict.message, advice=conflict.remedy, level="warn") for conflict in all_conflicts), err=True)
