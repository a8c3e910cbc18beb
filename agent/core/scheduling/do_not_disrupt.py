"""Annotations that protect pods and nodes from disruption (marks), both Karpenter's and Cluster Autoscaler's."""

from collections.abc import Iterator, Mapping
from typing import Final

from agent.model import names
from agent.model.kubernetes import Meta, Pod

KEEPS_POD: Final = {names.DO_NOT_DISRUPT: "true", names.DO_NOT_EVICT: "true", names.SAFE_TO_EVICT: "false"}
KEEPS_NODE: Final = {
    names.DO_NOT_DISRUPT: "true",
    names.DO_NOT_CONSOLIDATE: "true",
    names.SCALE_DOWN_DISABLED: "true",
}
"""For each annotation, the value that protects the object. Case is ignored."""
_VALUES: Final = KEEPS_POD | KEEPS_NODE
_KEEPS_DAEMON: Final = {key: value for key, value in KEEPS_POD.items() if key != names.SAFE_TO_EVICT}


def kept_by(meta: Meta, marks: Mapping[str, str]) -> str | None:
    """Return the name of the first annotation that protects the object from disruption, or None.

    ``marks`` maps each protecting annotation to the value that it must have.
    """
    said = meta.annotations
    return next((key for key, value in marks.items() if key in said and said[key].lower() == value), None)


def mark_of(pod: Pod) -> str | None:
    """Return the annotation that keeps a pod on its node, or None.

    As with Cluster Autoscaler, ``safe-to-evict`` has no effect on the pods of DaemonSets and on static pods.
    """
    return kept_by(pod.meta, _KEEPS_DAEMON if pod.is_daemon or pod.is_mirror else KEEPS_POD)


def may_be_lost(meta: Meta) -> bool:
    """Return whether the pod is annotated ``safe-to-evict: "true"``, so it may go even if nothing creates it again."""
    return meta.annotations.get(names.SAFE_TO_EVICT, "").lower() == "true"


def ineffective_mark_warnings(meta: Meta, marks: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning for each protection mark, such as do-not-disrupt, that has no effect on this object.

    That happens if it is set as a label instead of an annotation, or is meant for another kind of object. The keys of
    ``marks`` are the annotations that work for this kind.
    """
    if meta.labels.keys().isdisjoint(_VALUES) and meta.annotations.keys() <= marks.keys():
        return
    for key, value in _VALUES.items():
        as_label = meta.labels.get(key, "").lower() == value and key not in meta.annotations
        elsewhere = key not in marks and meta.annotations.get(key, "").lower() == value
        if as_label or elsewhere:
            what = f"the label {key}" if as_label else f"the annotation {key}"
            yield f'{what} does not keep it; the annotation {names.DO_NOT_DISRUPT}: "true" does'
