"""Checks that no descheduler (kubernetes-sigs/descheduler) works against Joinery.

With its Helm chart's default policy, a descheduler evicts pods from nodes that Joinery has cordoned, before their
replacements are ready. It can also undo Joinery's bin packing, so that nodes are launched and removed again and again.
``agent.migration.descheduler`` analyzes the policies and words the messages.
"""

from collections.abc import Iterator
from typing import Final

from agent.migration.descheduler import find_descheduler_conflicts, find_packing_conflicts
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding

CHECK: Final = "descheduler"


def check_descheduler(context: CheckContext) -> Iterator[Finding]:
    """Yield a finding for each conflict with a descheduler, and nothing if there is none.

    It is a failure if the policy evicts pods too early, or if permission to read the policy is missing. It is a warning
    if the policy only wastes nodes, or is not found.
    """
    eviction_conflicts = find_descheduler_conflicts(context.api, context.settings.namespace)
    for conflict in (*eviction_conflicts, *find_packing_conflicts(context.api)):
        yield Finding(CHECK, "fail" if conflict.needs_action else "warn", conflict.message, conflict.fix)
