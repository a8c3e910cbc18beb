"""Reads the annotations with which users protect pods and nodes from disruption.

Joinery honors Karpenter's annotations, such as ``karpenter.sh/do-not-disrupt``, and Cluster Autoscaler's, such as
``safe-to-evict``. Their values are compared without regard to case.

An annotation in the wrong place silently protects nothing, so this module also builds warnings for that.
``do-not-disrupt`` with a duration as its value is handled by ``eviction_rules.protected_until``.
"""

from collections.abc import Iterator, Mapping
from typing import Final

from agent.model import names
from agent.model.kubernetes import Meta, Pod

POD_PROTECTIONS: Final = {
    names.DO_NOT_DISRUPT: "true",
    names.DO_NOT_EVICT: "true",
    names.SAFE_TO_EVICT: "false",
}
"""The annotations that protect a pod, each with the value that it must have."""
NODE_PROTECTIONS: Final = {
    names.DO_NOT_DISRUPT: "true",
    names.DO_NOT_CONSOLIDATE: "true",
    names.SCALE_DOWN_DISABLED: "true",
}
"""The annotations that protect a Node or NodeClaim, each with the value that it must have."""
_ALL_PROTECTIONS: Final = POD_PROTECTIONS | NODE_PROTECTIONS
_DAEMONSET_POD_PROTECTIONS: Final = {key: value for key, value in POD_PROTECTIONS.items() if key != names.SAFE_TO_EVICT}
"""As in Cluster Autoscaler, ``safe-to-evict`` has no effect on DaemonSet pods and static pods."""


def find_protecting_annotation(meta: Meta, protections: Mapping[str, str]) -> str | None:
    """Return the key of the first annotation that protects the object from disruption, or None.

    ``protections`` are the annotations to look for, such as ``POD_PROTECTIONS`` or ``NODE_PROTECTIONS``.
    """
    annotations = meta.annotations
    for key, protecting_value in protections.items():
        if key in annotations and annotations[key].lower() == protecting_value:
            return key
    return None


def find_pod_protection(pod: Pod) -> str | None:
    """Return the key of the annotation that protects the pod from eviction, or None."""
    protections = _DAEMONSET_POD_PROTECTIONS if pod.is_daemonset_pod or pod.is_mirror else POD_PROTECTIONS
    return find_protecting_annotation(pod.meta, protections)


def is_annotated_safe_to_evict(meta: Meta) -> bool:
    """Return whether a pod has ``safe-to-evict: "true"``, which allows its eviction even if nothing recreates it."""
    return meta.annotations.get(names.SAFE_TO_EVICT, "").lower() == "true"


def ineffective_protection_warnings(meta: Meta, protections: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning for each protection that is set as a label, or is meant for another kind of object.

    ``protections`` are the annotations that do work for this kind of object.
    """
    # A shortcut for objects that have no label or annotation that could be a mistake.
    if meta.labels.keys().isdisjoint(_ALL_PROTECTIONS) and meta.annotations.keys() <= protections.keys():
        return
    for key, protecting_value in _ALL_PROTECTIONS.items():
        is_only_a_label = meta.labels.get(key, "").lower() == protecting_value and key not in meta.annotations
        is_for_other_kind = key not in protections and meta.annotations.get(key, "").lower() == protecting_value
        if is_only_a_label or is_for_other_kind:
            mistake = f"the label {key}" if is_only_a_label else f"the annotation {key}"
            yield f'{mistake} does not protect it from disruption; use the annotation {names.DO_NOT_DISRUPT}: "true"'
