"""kube-scheduler's default spread constraints, which it applies to pods that have none of their own.

Their selector combines the selectors of the pod's Services and of its owner (a ReplicaSet, StatefulSet or
ReplicationController). A pod that has neither gets no constraint
(kubernetes.io/docs/concepts/scheduling-eviction/topology-spread-constraints).
"""

from collections.abc import Iterable, Mapping, Sequence

import msgspec

from agent.core.scheduling.selector_index import index_of
from agent.model.kubernetes import LabelSelection, Pod
from agent.model.scheduling_constraints import Selector, TopologySpread

DefaultSpread = Mapping[str, Sequence[TopologySpread]]
"""Constraints without selectors, by ``Pod.scheduler_name``."""


def with_default_spread(
    pods: Iterable[Pod], defaults: DefaultSpread, selections: Iterable[LabelSelection]
) -> tuple[Pod, ...]:
    """Return the pods, with kube-scheduler's default spread constraints filled in where they apply.

    They apply to a pod that has no constraints of its own and belongs to a Service or a controller such as a
    ReplicaSet. DaemonSet pods and static pods get none.
    """
    if not defaults:
        return tuple(pods)
    listed = tuple(selections)
    index = index_of(listed)
    by_uid = {(selection.kind, selection.meta.uid): selection for selection in listed}
    known: dict[object, tuple[TopologySpread, ...]] = {}

    def spread(pod: Pod) -> Pod:
        if pod.spread or pod.is_daemon or pod.is_mirror or pod.scheduler_name not in defaults:
            return pod
        key = (pod.scheduler_name, pod.meta.namespace, pod.owner_kind, pod.owner_uid, *pod.meta.labels.items())
        if key not in known:
            selector = _default_selector(pod, index.selecting(pod), by_uid)
            constraints = defaults[pod.scheduler_name] if selector else ()
            known[key] = tuple(msgspec.structs.replace(one, selector=selector) for one in constraints)
        return msgspec.structs.replace(pod, spread=known[key]) if known[key] else pod

    return tuple(map(spread, pods))


def _default_selector(
    pod: Pod, selecting: Sequence[LabelSelection], by_uid: Mapping[tuple[str, str], LabelSelection]
) -> Selector:
    """Return the combined selector of the pod's Services and its owner; empty if it has neither."""
    combined = [selection for selection in selecting if selection.kind == "Service"]
    if pod.owner_uid:
        owner = by_uid.get((pod.owner_kind, pod.owner_uid))
    else:  # pods and workloads in files have no UIDs
        owner = next((selection for selection in selecting if selection.kind == pod.owner_kind), None)
    if owner is not None:
        combined.append(owner)
    return tuple(dict.fromkeys(requirement for selection in combined for requirement in selection.selector))
