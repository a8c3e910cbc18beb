"""Words the troubles with things that the cluster depends on, and that can vanish or expire unnoticed."""

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Final

from agent.kube.errors import RENEW_CERTIFICATES_ADVICE
from agent.model.commands import advise_editing_manifest
from agent.report.status_document import Problem

WARNED_BEFORE: Final = timedelta(days=30)


def certificate_ends(at: datetime, now: datetime) -> Problem | None:
    """Return the trouble that the API server's certificate ends at this time, or None if that is still far off."""
    if at - now > WARNED_BEFORE:
        return None
    title = f"the API server's certificate {'ends' if at > now else 'ended'} on {at:%Y-%m-%d}"
    message = f"{title}; without it, no node or program can reach the cluster; {RENEW_CERTIFICATES_ADVICE}"
    return Problem("Cluster", "kube-apiserver", "CertificateExpiring", message, title)


def not_found(node_class: str, ids: Sequence[str]) -> Problem:
    """Return the trouble that a class names subnets or security groups by IDs that EC2 does not find."""
    title = f"EC2NodeClass {node_class} names {', '.join(ids)}, which EC2 does not find"
    message = (
        f"{title}; its nodes are launched with its other subnets and security groups; to correct its selector terms, "
        f"{advise_editing_manifest('EC2NodeClass', node_class)}"
    )
    return Problem("EC2NodeClass", node_class, "SelectorNotFound", message, title)
