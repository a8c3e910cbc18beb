"""The changes that Joinery suggests to the user when a pod blocks the removal of its node, or has downtime in it.

An ``Edit`` is one change, and its value is the advice as it is printed. Advice that could lose data or cause downtime
begins with the condition under which it is safe. A pod often has several obstacles, so a ``Remedy`` lists the edits
that are needed together.

Two terms occur in the advice. In a *hand-over*, Joinery starts the replacement of a single replica before it evicts the
old pod. *Disposable* data is data that the user has allowed Joinery to lose, with the annotation joinery.sh/disposable.
"""

from collections.abc import Iterable
from enum import StrEnum
from typing import Final

from agent.model import names

_ALLOW_HAND_OVER_ADVICE: Final = f'annotate its pod template {names.HAND_OVER}: "true"'


class Edit(StrEnum):
    """One change to a workload, its NodePool or the daemon. In the text, "it" is the workload."""

    # To move a single replica without downtime
    PROBE = "give it a readiness probe"
    OPT_IN = f"if it keeps no data, {_ALLOW_HAND_OVER_ADVICE}"
    SECOND_REPLICA = "if it keeps no state, run two replicas"
    TURN_ON = "set handOver: true (from Kubernetes 1.30 on), run joinery install and restart the daemon"
    GRANT = "let the daemon patch pods (from Kubernetes 1.30 on) by running joinery install"
    PREFER = "make its pod affinity and its rules about zones preferences, if it can do without them"
    SELECT = f"select it by other labels than {names.POD_TEMPLATE_HASH}"

    # To save its data, or to accept a loss of data or downtime
    GIVE_UP = "if its data may be lost, mark it as disposable"
    KEEP_OR_GIVE_UP = f"copy its data to a network volume or, {GIVE_UP}"
    ALLOW_DOWNTIME = (
        "if consolidation may interrupt all single replicas of its NodePool and erase what these keep outside a "
        f'persistent volume, annotate the pool {names.ALLOW_DOWNTIME}: "true"'
    )
    NETWORK_VOLUME = "copy its data to a network volume, and delete the local claim and its PersistentVolume"
    KEEP_OR_GIVE_FOLDER_UP = (
        "copy its data to a network volume (the old folder then keeps the node until you give it up, as joinery "
        f"explain node shows) or, {GIVE_UP}"
    )

    # To make a pod evictable at all
    UNPIN = f"unless it has data on its node, do not select {names.HOSTNAME}"
    MAY_OVERLAP = (
        f'if it may run twice and be down for a while, annotate its pod template {names.SAFE_TO_EVICT}: "true"'
    )
    EVICTABLE = f'if it may be lost, annotate it {names.SAFE_TO_EVICT}: "true"'
    CONTROLLER = f"let a Deployment create it or, {EVICTABLE}"

    # To make a PodDisruptionBudget allow an eviction
    READY = "see that all pods of its PodDisruptionBudget exist and are ready"
    OPEN_BUDGET = "if it can spare a pod for a while, give its PodDisruptionBudget maxUnavailable: 1 instead"
    ONE_BUDGET = "let only one budget select each pod, and let that allow an eviction"
    NO_BUDGET = "if it may be down for a while, turn its budget off in the operator's own resource"
    INSTANCE = f"add an instance or, {NO_BUDGET}"


Remedy = tuple[Edit, ...]
"""A complete fix: edits that help only if all of them are made."""

_EDITS_THAT_CAN_SAVE_DATA: Final = frozenset({Edit.KEEP_OR_GIVE_UP, Edit.KEEP_OR_GIVE_FOLDER_UP})
GIVING_UP: Final = _EDITS_THAT_CAN_SAVE_DATA | {Edit.GIVE_UP}
"""The edits that are printed together with the command that marks the workload as disposable."""


def offered(fixes: list[Remedy]) -> list[Remedy]:
    """Return the fixes that are worth suggesting.

    ``Edit.ALLOW_DOWNTIME`` affects a whole NodePool. So a fix that needs it is suggested only if that fix can save the
    workload's data, or if there is no other.
    """
    preferred_fixes = []
    for fix in fixes:
        can_save_data = not _EDITS_THAT_CAN_SAVE_DATA.isdisjoint(fix)
        if Edit.ALLOW_DOWNTIME not in fix or can_save_data:
            preferred_fixes.append(fix)
    return preferred_fixes or fixes


def worded(fixes: Iterable[Remedy]) -> str:
    """Return advice that offers the fixes as alternatives, or "" if there are none."""
    return "; or ".join(_format_fix(fix) for fix in fixes)


def _format_fix(edits: Remedy) -> str:
    if len(edits) == 1:
        return edits[0].value
    quantifier = "both" if len(edits) == 2 else "all these"  # noqa: PLR2004
    numbered_edits = ", ".join(f"({number}) {edit}" for number, edit in enumerate(edits, start=1))
    return f"make {quantifier} edits: {numbered_edits}"
