"""Says whether a pod may be evicted, by its PodDisruptionBudgets (PDBs) and its do-not-disrupt annotations.

Joinery has to know the Eviction API's answer before it disrupts a node, so it repeats that API's rules here. There are
three checks:

* ``may_be_evicted``: no annotation protects the pod now, and no PDB blocks it permanently.
* ``pdbs_blocking_eviction``: which PDBs block one pod now.
* ``find_violated_pdb``: whether the PDBs allow evicting several pods now, together.
"""

from collections.abc import Collection, Iterable, Mapping
from datetime import datetime, timedelta

from agent.core.scheduling.do_not_disrupt import find_pod_protection
from agent.core.scheduling.pod_classification import is_active
from agent.core.scheduling.requirements import selector_matches
from agent.core.scheduling.selector_index import SelectorIndex, build_selector_index
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.durations import parse_duration_or_none
from agent.model.kubernetes import Pod, PodDisruptionBudget


def may_be_evicted(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether no annotation protects the pod now, and no PDB blocks its eviction permanently."""
    if protected_until(pod, cluster.snapshot.now) is not None:
        return False
    pdbs = find_pdbs_of(cluster, pod)
    if len(pdbs) > 1:  # the Eviction API always rejects such a pod
        return False
    return not any(pdb.blocks and not _is_exempt_as_unready(pdb, pod) for pdb in pdbs)


def protected_until(pod: Pod, now: datetime) -> datetime | None:
    """Return until when an annotation protects the pod from disruption, or None if it is not protected now.

    ``datetime.max`` means forever. Only active pods are protected.
    """
    if not pod.meta.annotations or not is_active(pod):
        return None
    forever = datetime.max.replace(tzinfo=now.tzinfo)
    if find_pod_protection(pod) is not None:
        return forever

    # do-not-disrupt may also be a Go duration, which counts from the pod's start. An invalid value protects nothing.
    seconds = parse_duration_or_none(pod.meta.annotations.get(names.DO_NOT_DISRUPT))
    if not seconds:
        return None
    if pod.started_at is None:
        return forever
    try:
        until = pod.started_at + timedelta(seconds=seconds)
    except OverflowError:
        return forever
    return until if until > now else None


def find_pdbs_of(cluster: ClusterState, pod: Pod) -> list[PodDisruptionBudget]:
    """Return the PDBs that the Eviction API checks for the pod. It checks none if the pod's phase is Pending."""
    if pod.phase == "Pending" or pod.meta.namespace not in cluster.pdbs_by_namespace:
        return []
    return list(cluster.once_without_nodes(_pdb_index).selecting(pod))


def _pdb_index(cluster: ClusterState) -> SelectorIndex[PodDisruptionBudget]:
    return build_selector_index(cluster.snapshot.pdbs)


def pods_selected_by_pdb(cluster: ClusterState, pdb_key: str) -> list[Pod]:
    """Return all pods that the PDB with this ``namespace/name`` selects, whatever their phase."""
    return cluster.once(_all_pods_by_pdb).get(pdb_key, [])


def _all_pods_by_pdb(cluster: ClusterState) -> dict[str, list[Pod]]:
    return group_pods_by_pdb(cluster.snapshot.pdbs, cluster.snapshot.pods)


def group_pods_by_pdb(pdbs: Iterable[PodDisruptionBudget], pods: Iterable[Pod]) -> dict[str, list[Pod]]:
    """Return the pods that each PDB selects, by the PDB's key. A PDB without pods is left out."""
    index = build_selector_index(pdbs)
    selected_pods: dict[str, list[Pod]] = {}
    for pod in pods:
        for pdb in index.selecting(pod):
            selected_pods.setdefault(pdb.key, []).append(pod)
    return selected_pods


def pdb_selects(pdb: PodDisruptionBudget, pod: Pod) -> bool:
    """Return whether the PDB's selector matches the pod's labels. The caller must compare the namespaces."""
    return pdb.selector is not None and selector_matches(pdb.selector, pod.meta.labels)


def pdbs_blocking_eviction(cluster: ClusterState, pod: Pod) -> list[PodDisruptionBudget]:
    """Return the PDBs that prevent the pod's eviction now."""
    pdbs = find_pdbs_of(cluster, pod)
    if len(pdbs) > 1:  # the Eviction API always rejects such a pod
        return pdbs
    return [pdb for pdb in pdbs if not pdb_allows_evicting(pdb, [pod])]


def pdb_allows_evicting(pdb: PodDisruptionBudget, pods: Collection[Pod]) -> bool:
    """Return whether the PDB allows evicting all these pods at once, in addition to those that are already down.

    The PDB must select the pods. A pod that is listed twice counts once. Every check of a PDB's allowed disruptions
    should use this function.
    """
    counted_pods = {pod.key for pod in pods if not _is_exempt_as_unready(pdb, pod)}
    return len(counted_pods) <= pdb.disruptions_allowed


def pods_counted_by_pdbs(cluster: ClusterState, pods: Iterable[Pod]) -> dict[str, list[Pod]]:
    """Return those of the pods whose eviction would count against a PDB, by the PDB's key."""
    counted_pods: dict[str, list[Pod]] = {}
    for pod in pods:
        if not is_active(pod):
            continue
        for pdb in find_pdbs_of(cluster, pod):
            if not _is_exempt_as_unready(pdb, pod):
                counted_pods.setdefault(pdb.key, []).append(pod)
    return counted_pods


def find_violated_pdb(
    cluster: ClusterState, pods: Iterable[Pod], also_evicted: Mapping[str, list[Pod]] | None = None
) -> tuple[PodDisruptionBudget, list[Pod]] | None:
    """Return a PDB that evicting all these pods at once would violate, with the pods that it would lose, or None.

    ``also_evicted`` are other pods that are evicted at the same time, in the form that ``pods_counted_by_pdbs``
    returns.
    """
    also_evicted = also_evicted or {}
    for pdb_key, counted_pods in pods_counted_by_pdbs(cluster, pods).items():
        # Every counted pod has this PDB, so any of them serves to look it up.
        pdb = next(pdb for pdb in find_pdbs_of(cluster, counted_pods[0]) if pdb.key == pdb_key)
        lost_pods = [*counted_pods, *also_evicted.get(pdb_key, ())]
        if not pdb_allows_evicting(pdb, lost_pods):
            return pdb, lost_pods
    return None


def pdbs_with_unseen_evictions(cluster: ClusterState) -> set[str]:
    """Return the keys of the PDBs that have already counted an eviction which their pods do not show yet.

    The API server updates the PDB first, and the pod up to seconds later. The watch of pods may lag too.
    """
    pdb_keys: set[str] = set()
    for pdb in cluster.snapshot.pdbs:
        ready_count = sum(pod.ready and is_active(pod) for pod in pods_selected_by_pdb(cluster, pdb.key))
        if pdb.healthy is not None and pdb.healthy < ready_count:
            pdb_keys.add(pdb.key)
    return pdb_keys


def _is_exempt_as_unready(pdb: PodDisruptionBudget, pod: Pod) -> bool:
    """Return whether the pod is not ready, and the PDB lets unready pods be evicted now without counting them.

    Source: kubernetes.io/docs/tasks/run-application/configure-pdb/#unhealthy-pod-eviction-policy
    """
    return not pod.ready and (pdb.always_allow_unhealthy or pdb.is_met)
