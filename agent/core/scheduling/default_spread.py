"""Fills in kube-scheduler's default topology spread constraints, which do not appear in any pod's spec.

kube-scheduler can be configured with constraints for all pods that have none of their own. Joinery adds the same
constraints to its copies of the pods, so that it plans nodes that kube-scheduler will accept.

A default constraint has no selector. kube-scheduler derives one for each pod, from the pod's Services and its owner (a
ReplicaSet, StatefulSet or ReplicationController). A pod that has neither gets no constraint. See
kubernetes.io/docs/concepts/scheduling-eviction/topology-spread-constraints.
"""

from collections.abc import Iterable, Mapping, Sequence

import msgspec

from agent.core.scheduling.selector_index import build_selector_index
from agent.model.kubernetes import ControllerSelector, Pod
from agent.model.scheduling_constraints import Requirement, Selector, TopologySpread

DefaultSpread = Mapping[str, Sequence[TopologySpread]]
"""The default constraints, which have no selectors yet, by ``Pod.scheduler_name``."""


def with_default_spread(
    pods: Iterable[Pod], defaults: DefaultSpread, services_and_owners: Iterable[ControllerSelector]
) -> tuple[Pod, ...]:
    """Return the pods, with the default spread constraints filled in where they apply.

    Pods that have their own constraints, DaemonSet pods and static pods are returned unchanged.
    """
    if not defaults:
        return tuple(pods)
    services_and_owners = tuple(services_and_owners)
    index = build_selector_index(services_and_owners)
    by_kind_and_uid = {(entry.kind, entry.meta.uid): entry for entry in services_and_owners}
    cache: dict[object, tuple[TopologySpread, ...]] = {}

    def with_defaults(pod: Pod) -> Pod:
        if pod.spread or pod.is_daemonset_pod or pod.is_mirror or pod.scheduler_name not in defaults:
            return pod
        # The replicas of a workload have the same key, so their constraints are built only once. The key must
        # cover every field of the pod that `_default_selector` and the index read.
        cache_key = (pod.scheduler_name, pod.meta.namespace, pod.owner_kind, pod.owner_uid, *pod.meta.labels.items())
        constraints = cache.get(cache_key)
        if constraints is None:
            selector = _default_selector(pod, index.selecting(pod), by_kind_and_uid)
            templates = defaults[pod.scheduler_name] if selector else ()
            constraints = tuple(msgspec.structs.replace(template, selector=selector) for template in templates)
            cache[cache_key] = constraints
        return msgspec.structs.replace(pod, spread=constraints) if constraints else pod

    return tuple(map(with_defaults, pods))


def _default_selector(
    pod: Pod, matching: Sequence[ControllerSelector], by_kind_and_uid: Mapping[tuple[str, str], ControllerSelector]
) -> Selector:
    """Return the combined selector of the pod's Services and its owner, which is empty if it has neither.

    ``matching`` are the Services and controllers whose selectors match the pod's labels.
    """
    requirements: list[Requirement] = []
    for entry in matching:
        if entry.kind == "Service":
            requirements += entry.selector

    if pod.owner_uid:
        owner = by_kind_and_uid.get((pod.owner_kind, pod.owner_uid))
    else:  # pods and workloads that were read from files have no UIDs
        owner = next((entry for entry in matching if entry.kind == pod.owner_kind), None)
    if owner is not None:
        requirements += owner.selector
    return tuple(dict.fromkeys(requirements))
