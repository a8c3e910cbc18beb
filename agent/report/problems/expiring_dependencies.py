"""Describes problems with things that the cluster depends on, and that can expire or be deleted unnoticed.

These are the API server's certificate, and the subnets and security groups that an EC2NodeClass selects by ID. The
daemon's background jobs do the checks. This module builds the ``Problem`` that `joinery status` and the alerts show.

`joinery check` splits these messages at their last "; " into a finding and its fix, so the advice must come last.
"""

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Final

from agent.kube.errors import RENEW_CERTIFICATES_ADVICE
from agent.model.commands import advise_editing_manifest
from agent.report.status_document import Problem

CERTIFICATE_WARNING_PERIOD: Final = timedelta(days=30)
"""How long before the API server's certificate expires the warning begins."""


def certificate_expiry_problem(expires_at: datetime, now: datetime) -> Problem | None:
    """Return the problem that the API server's certificate expires soon or has expired, or None if it is not due."""
    if expires_at - now > CERTIFICATE_WARNING_PERIOD:
        return None
    verb = "ends" if expires_at > now else "ended"
    title = f"the API server's certificate {verb} on {expires_at:%Y-%m-%d}"
    message = (
        f"{title}; without a valid certificate, no node or program can reach the cluster; {RENEW_CERTIFICATES_ADVICE}"
    )
    return Problem("Cluster", "kube-apiserver", "CertificateExpiring", message, title)


def selector_not_found_problem(node_class: str, missing_ids: Sequence[str]) -> Problem:
    """Return the problem that an EC2NodeClass selects subnets or security groups by IDs that EC2 does not find."""
    title = f"EC2NodeClass {node_class} names {', '.join(missing_ids)}, which EC2 cannot find"
    message = (
        f"{title}; nodes are launched with the remaining subnets and security groups; to correct the selector terms, "
        f"{advise_editing_manifest('EC2NodeClass', node_class)}"
    )
    return Problem("EC2NodeClass", node_class, "SelectorNotFound", message, title)
