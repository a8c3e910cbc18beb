"""Checks that no descheduler takes Services down beside Joinery, or undoes its packing."""

from collections.abc import Iterator
from typing import Final

from agent.migration.descheduler import conflicts, packing_conflicts
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding

CHECK: Final = "descheduler"


def check_descheduler(site: CheckContext) -> Iterator[Finding]:
    """Fail for a policy that harms moves or may not be read, and warn of one that wastes nodes or is not found."""
    for conflict in (*conflicts(site.api, site.settings.namespace), *packing_conflicts(site.api)):
        yield Finding(CHECK, "fail" if conflict.needs_action else "warn", conflict.message, conflict.remedy)
