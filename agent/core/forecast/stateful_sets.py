"""Finds the workloads that a move harms: StatefulSets with one replica, and those whose data is in an emptyDir."""

from collections import defaultdict
from collections.abc import Iterable, Mapping

from agent.core.scheduling.pods import is_active
from agent.model import names
from agent.model.kubernetes import Pod, Workload


def single_stateful_sets(pods: Iterable[Pod], workloads: Mapping[str, Workload]) -> list[str]:
    """Return ``namespace/name`` of the StatefulSets whose only replica is among these pods, sorted."""
    singles = set[str]()
    for pod in pods:
        if pod.owner_kind == "StatefulSet" and is_active(pod):
            owner = workloads.get(pod.owner_uid)
            if owner is not None and owner.replicas == 1:
                singles.add(f"{owner.meta.namespace}/{owner.meta.name}")
    return sorted(singles)


def workloads_in_empty_dir(pods: Iterable[Pod], workloads: Mapping[str, Workload]) -> dict[str, list[str]]:
    """Return, by kind, ``namespace/name`` of the workloads that lose data when one of these pods moves, sorted."""
    by_kind = defaultdict[str, set[str]](set)
    for pod in pods:
        if not has_data_in_empty_dir(pod, workloads):
            continue
        owner = topmost_owner(pod, workloads)
        if owner is not None:
            by_kind[owner.kind].add(f"{pod.meta.namespace}/{owner.meta.name}")
        else:
            # A controller names its pods after itself, with a suffix.
            by_kind[pod.owner_kind].add(pod.key.rpartition("-")[0])
    return {kind: sorted(by_kind[kind]) for kind in sorted(by_kind)}


def has_data_in_empty_dir(pod: Pod, workloads: Mapping[str, Workload]) -> bool:
    """Return whether the pod has data in an emptyDir that nobody has marked as disposable.

    A Deployment's replicas stand in for each other, so its pod counts only if it is not known to have several.
    """
    if not pod.empty_dir or not is_active(pod) or pod.meta.annotations.get(names.DISPOSABLE) == "true":
        return False
    owner = topmost_owner(pod, workloads)
    return pod.owner_kind == "StatefulSet" or owner is None or owner.replicas <= 1


def topmost_owner(pod: Pod, workloads: Mapping[str, Workload]) -> Workload | None:
    """Return the pod's Deployment, or else its own controller, or None if that is not among the workloads."""
    owner = workloads.get(pod.owner_uid)
    return workloads.get(owner.owner_uid, owner) if owner is not None else None
