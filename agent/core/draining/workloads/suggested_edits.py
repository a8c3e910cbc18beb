"""The changes that Joinery suggests to the user when a pod blocks the removal of its node, or has downtime in it.

A ``SuggestedEdit`` is one change, and its value is the advice as it is printed. Advice that could lose data or cause
downtime begins with the condition under which it is safe. A pod often has several obstacles, so a ``SuggestedFix``
lists the edits that are needed together.

Two terms occur in the advice. In a *hand-over*, Joinery starts the replacement of a single replica before it evicts the
old pod. *Disposable* data is data that the user has allowed Joinery to lose, with the annotation joinery.sh/disposable.
"""

from collections.abc import Iterable
from enum import StrEnum
from typing import Final

from agent.model import names

_ALLOW_HAND_OVER_ADVICE: Final = f'annotate its pod template {names.HAND_OVER}: "true"'


class SuggestedEdit(StrEnum):
    """One change to a workload, its NodePool or the daemon. In the text, "it" is the workload."""

    # To move a single replica without downtime
    ADD_PROBE = "give it a readiness probe"
    ALLOW_HAND_OVER = f"if it keeps no data, {_ALLOW_HAND_OVER_ADVICE}"
    SECOND_REPLICA = "if it keeps no state, run two replicas"
    ENABLE_HAND_OVER = (
        "set handOver: true in Joinery's settings (needs Kubernetes 1.30 or later), run joinery install and restart "
        "the daemon"
    )
    GRANT_POD_PATCH = "run joinery install, which lets the daemon patch pods (needs Kubernetes 1.30 or later)"
    RELAX_AFFINITY = (
        "turn its pod affinity, anti-affinity and topologySpreadConstraints into preferences, if those rules are not "
        "essential"
    )
    CHANGE_SELECTOR = f"select it by other labels than {names.POD_TEMPLATE_HASH}"

    # To save its data, or to accept a loss of data or downtime
    MARK_DISPOSABLE = "if losing its data is acceptable, mark it as disposable"
    COPY_OR_MARK_DISPOSABLE = f"copy its data to a network volume (or, {MARK_DISPOSABLE})"
    ALLOW_DOWNTIME = (
        "if every single-replica workload in its NodePool can tolerate downtime and the loss of data outside "
        f'persistent volumes, annotate the NodePool {names.ALLOW_DOWNTIME}: "true"'
    )
    NETWORK_VOLUME = "copy its data to a network volume, and delete the local PVC and its PersistentVolume"
    COPY_DIRECTORY_OR_MARK_DISPOSABLE = (
        "copy its data to a network volume (the old hostPath directory still blocks node removal until you mark it as "
        f"disposable; joinery explain node shows how) or, {MARK_DISPOSABLE}"
    )

    # To make a pod evictable at all
    UNPIN = f"unless it has data on its node, remove {names.HOSTNAME} from its nodeSelector or node affinity"
    MAY_OVERLAP = (
        "if two simultaneous copies are safe and a short outage is acceptable, annotate its pod template "
        f'{names.SAFE_TO_EVICT}: "true"'
    )
    MARK_SAFE_TO_EVICT = f'if it may be lost, annotate it {names.SAFE_TO_EVICT}: "true"'
    ADD_CONTROLLER = f"let a Deployment create it (or, {MARK_SAFE_TO_EVICT})"

    # To make a PodDisruptionBudget allow an eviction
    MAKE_PODS_READY = "make sure that all pods of its PodDisruptionBudget exist and are ready"
    RELAX_PDB = "if one pod can be down for a while, give its PodDisruptionBudget maxUnavailable: 1 instead"
    USE_ONE_PDB = "select each pod with only one PodDisruptionBudget, which must allow an eviction"
    DISABLE_OPERATOR_PDB = (
        "if a short outage is acceptable, disable its PodDisruptionBudget in the operator's custom resource"
    )
    ADD_DATABASE_INSTANCE = f"add a database instance or, {DISABLE_OPERATOR_PDB}"


SuggestedFix = tuple[SuggestedEdit, ...]
"""A complete fix: edits that help only if all of them are made."""

_EDITS_THAT_CAN_SAVE_DATA: Final = frozenset(
    {SuggestedEdit.COPY_OR_MARK_DISPOSABLE, SuggestedEdit.COPY_DIRECTORY_OR_MARK_DISPOSABLE}
)
"""``NETWORK_VOLUME`` saves data too, but it is in all of a pod's fixes or in none, so it cannot favor one of them."""
DISPOSABLE_EDITS: Final = _EDITS_THAT_CAN_SAVE_DATA | {SuggestedEdit.MARK_DISPOSABLE}
"""The edits that are printed together with the command that marks the workload as disposable."""


def select_fixes(fixes: list[SuggestedFix]) -> list[SuggestedFix]:
    """Return the fixes that are worth suggesting.

    ``SuggestedEdit.ALLOW_DOWNTIME`` affects a whole NodePool. So a fix that needs it is suggested only if that fix can
    save the workload's data, or if there is no other.
    """
    preferred_fixes = []
    for fix in fixes:
        can_save_data = not _EDITS_THAT_CAN_SAVE_DATA.isdisjoint(fix)
        if SuggestedEdit.ALLOW_DOWNTIME not in fix or can_save_data:
            preferred_fixes.append(fix)
    return preferred_fixes or fixes


def format_fixes(fixes: Iterable[SuggestedFix]) -> str:
    """Return advice that offers the fixes as alternatives, or "" if there are none."""
    return "; or ".join(_format_fix(fix) for fix in fixes)


def _format_fix(edits: SuggestedFix) -> str:
    if len(edits) == 1:
        return edits[0].value
    quantifier = "both" if len(edits) == 2 else "all"  # noqa: PLR2004
    numbered_edits = ", and ".join(f"({number}) {edit}" for number, edit in enumerate(edits, start=1))
    return f"make {quantifier} of these changes: {numbered_edits}"
