"""The condition Ready of a NodeClaim, which `kubectl wait` and Argo CD read.

As in Karpenter, a claim is Ready once it is Launched, Registered and Initialized, and Unknown until then.
"""

from collections.abc import Iterable
from datetime import datetime
from typing import Final

import msgspec

from agent.model.kubernetes import Condition

INFORMING: Final = frozenset({"Ready", "Drifted", "Consolidatable"})
"""Conditions that are derived for people and their tools. The others record the steps of a claim."""
_STEPS: Final = {
    "Launched": Condition("Ready", "Unknown", "NotLaunched", "no instance is launched yet"),
    "Registered": Condition("Ready", "Unknown", "NodeNotFound", "its node has not joined yet"),
    "Initialized": Condition("Ready", "Unknown", "NodeNotReady", "its node is not ready for pods yet"),
}
"""The steps of a claim in their order, each with what Ready says while it is missing."""


def ready(conditions: Iterable[Condition]) -> Condition:
    """Return the condition Ready that follows from the other conditions of a claim."""
    done = {c.type for c in conditions if c.status == "True"}
    return next((waiting for step, waiting in _STEPS.items() if step not in done), Condition("Ready", "True", "Ready"))


def with_ready(conditions: tuple[Condition, ...], generation: int, now: datetime) -> tuple[Condition, ...]:
    """Return a claim's conditions with the Ready condition recomputed.

    Every condition gets ``generation`` as its observedGeneration. That is correct because a claim's spec never changes;
    only deletion raises the generation.
    """
    wanted = ready(conditions)
    held = next((c for c in conditions if c.type == "Ready"), None)
    since = held.last_transition if held is not None and held.status == wanted.status else now
    listed = (*(c for c in conditions if c.type != "Ready"), msgspec.structs.replace(wanted, last_transition=since))
    return tuple(msgspec.structs.replace(c, observed_generation=generation) for c in listed)
