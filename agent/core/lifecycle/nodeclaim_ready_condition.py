"""Derives a NodeClaim's Ready condition, which `kubectl wait` and Argo CD read, from its other conditions.

As in Karpenter, Ready is True once Launched, Registered and Initialized are all True. Until then it is Unknown, and its
reason names the first step that is missing.
"""

from collections.abc import Iterable
from datetime import datetime
from typing import Final

from msgspec.structs import replace

from agent.model.kubernetes import Condition

INFORMATIONAL_CONDITIONS: Final = frozenset({"Ready", "Drifted", "Consolidatable"})
"""The condition types that are derived for users and their tools. The others record the NodeClaim's progress."""
_READY_WHILE_MISSING: Final = {
    "Launched": Condition("Ready", "Unknown", "NotLaunched", "no instance is launched yet"),
    "Registered": Condition("Ready", "Unknown", "NodeNotFound", "its node has not joined yet"),
    "Initialized": Condition("Ready", "Unknown", "NodeNotReady", "its node is not ready for pods yet"),
}
"""The conditions that Ready depends on, in lifecycle order, each with the value of Ready while it is not True."""


def derive_ready_condition(conditions: Iterable[Condition]) -> Condition:
    """Return the Ready condition that follows from a NodeClaim's other conditions. It has no transition time yet."""
    true_types = {condition.type for condition in conditions if condition.status == "True"}
    for required_type, unknown_condition in _READY_WHILE_MISSING.items():
        if required_type not in true_types:
            return unknown_condition
    return Condition("Ready", "True", "Ready")


def with_ready_condition(conditions: tuple[Condition, ...], generation: int, now: datetime) -> tuple[Condition, ...]:
    """Return a NodeClaim's conditions with Ready recomputed, and placed last.

    Every condition gets ``generation`` as its observedGeneration. That is correct even for old conditions, because a
    NodeClaim's spec never changes; only its deletion raises the generation.
    """
    new_ready = derive_ready_condition(conditions)
    old_ready = next((condition for condition in conditions if condition.type == "Ready"), None)
    if old_ready is not None and old_ready.status == new_ready.status:
        last_transition = old_ready.last_transition
    else:
        last_transition = now

    updated = [condition for condition in conditions if condition.type != "Ready"]
    updated.append(replace(new_ready, last_transition=last_transition))
    return tuple(replace(condition, observed_generation=generation) for condition in updated)
