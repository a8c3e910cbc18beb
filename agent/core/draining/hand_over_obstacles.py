"""Finds what prevents a pod's hand-over, and the edits that would allow it.

In a hand-over (``hand_overs``), a Deployment's only pod serves until its replacement is ready, so the two
run side by side for a moment. Not every workload allows that. An "obstacle" is a reason why the pod is evicted instead.
Consolidation is optional, so it has more obstacles than other drains.

The checks form three layers, and each includes the one before: ``_obstacles_to_second_pod``, ``obstacles``, and
``consolidation_obstacles``. A new check applies to all later layers.
"""

from collections.abc import Iterable, Iterator
from datetime import timedelta
from typing import Final

from agent.core.draining.workloads.disposable_pods import always_allows_hand_over, is_disposable
from agent.core.draining.workloads.downtime_causes import PDB_CAUSES, DowntimeCause, find_pdb_cause
from agent.core.draining.workloads.pod_storage import sign_of_data
from agent.core.draining.workloads.replica_roles import workload_wants_one_replica
from agent.core.draining.workloads.service_endpoints import services_of
from agent.core.draining.workloads.suggested_edits import SuggestedEdit, SuggestedFix
from agent.core.scheduling.eviction_rules import find_pdbs_of
from agent.core.scheduling.pod_classification import is_expendable
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Pod, Workload

MAX_AGE_FOR_CONSOLIDATION: Final = timedelta(days=1)
"""Consolidation hands over only a younger pod. It was restarted lately anyway, so it has little state in memory."""
_AVOIDED_BY_SECOND_REPLICA: Final = frozenset(
    {DowntimeCause.HAND_OVER_OFF, DowntimeCause.NO_PROBE, DowntimeCause.OLD_POD}
)
"""A second replica is advised only if all the pod's obstacles are among these. With any other, it may be unsafe."""


def first_obstacle(cluster: ClusterState, pod: Pod) -> DowntimeCause | None:
    """Return the first of the pod's ``obstacles``, or None if a drain that has time would hand it over."""
    return next(obstacles(cluster, pod), None)


def obstacles(cluster: ClusterState, pod: Pod) -> Iterator[DowntimeCause]:
    """Yield every reason why a drain would evict the pod instead of handing it over. Messages name the first."""
    settings = cluster.snapshot.settings
    deployment = deployment_of(cluster, pod)
    if not workload_wants_one_replica(cluster, pod):
        # A drain hands over only single replicas, even if a Service selects just one of several, such as a primary.
        yield DowntimeCause.ONLY_SERVING_REPLICA
    if deployment is None or not deployment.replicas:
        yield DowntimeCause.NOT_A_DEPLOYMENT
        return
    if not services_of(cluster, pod):
        yield DowntimeCause.NO_SERVICE
    yield from _obstacles_to_second_pod(cluster, pod, deployment)
    if not settings.hand_over_seconds:
        yield DowntimeCause.HAND_OVER_SECONDS_ZERO
    if not settings.hand_over:
        # A data store gets a cause of its own, so that no message advises a second replica for it.
        yield DowntimeCause.HAND_OVER_OFF_WITH_DATA if sign_of_data(cluster, pod) else DowntimeCause.HAND_OVER_OFF
    was_released_before = names.HANDED_OVER in pod.meta.annotations  # that hand-over is in progress, or has failed
    if not pod.ready or was_released_before:
        yield DowntimeCause.UNREADY
    if (pdb_obstacle := find_pdb_cause(cluster, pod)) is not None:
        yield pdb_obstacle


def _obstacles_to_second_pod(cluster: ClusterState, pod: Pod, deployment: Workload) -> Iterator[DowntimeCause]:
    """Yield every reason why a second pod of the Deployment cannot serve beside this one."""
    if pod.meta.annotations.get(names.HAND_OVER) == "false":
        yield DowntimeCause.OPTED_OUT
    if pod.claims or pod.device_claims or pod.writes_to_network_volume:
        yield DowntimeCause.VOLUME
    if not deployment.may_surge:
        yield DowntimeCause.RECREATE

    topology_keys = {term.topology_key for term in pod.anti_affinity}
    topology_keys |= {constraint.topology_key for constraint in pod.spread if constraint.hard}
    # A rule about single nodes does no harm, since the replacement goes to another node anyway.
    if pod.gang or pod.affinity or topology_keys - {names.HOSTNAME}:
        yield DowntimeCause.AFFINITY
    if is_expendable(cluster.snapshot, pod):
        yield DowntimeCause.EXPENDABLE  # its priority is so low that no node is launched for its replacement

    # A hand-over removes the old pod's label pod-template-hash, so a Service or a PDB that selects by it loses the pod.
    selectors = [service.selector for service in services_of(cluster, pod)]
    selectors += [pdb.selector or () for pdb in find_pdbs_of(cluster, pod)]
    for selector in selectors:
        if any(requirement.key == names.POD_TEMPLATE_HASH for requirement in selector):
            yield DowntimeCause.HASH_SELECTOR
    if not cluster.snapshot.may_patch_pods:
        yield DowntimeCause.NO_PERMISSION


def can_run_twice(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the pod belongs to a Deployment, of any size, that allows a replacement to run beside it."""
    deployment = deployment_of(cluster, pod)
    return deployment is not None and not any(_obstacles_to_second_pod(cluster, pod, deployment))


def first_consolidation_obstacle(cluster: ClusterState, pod: Pod) -> DowntimeCause | None:
    """Return the first of the pod's ``consolidation_obstacles``, or None if consolidation may hand it over."""
    return next(consolidation_obstacles(cluster, pod), None)


def consolidation_obstacles(cluster: ClusterState, pod: Pod) -> Iterator[DowntimeCause]:
    """Yield every reason why consolidation does not hand the pod over.

    Consolidation is optional, so it is stricter than other drains. Even a hand-over has risks: the replacement starts
    with empty memory and empty directories, and for a moment both pods answer requests.
    """
    yield from obstacles(cluster, pod)
    if always_allows_hand_over(pod):
        return  # the user has accepted these risks with an annotation
    if lacks_probe(cluster, pod):
        yield DowntimeCause.NO_PROBE
    if _is_old(cluster, pod) and not is_disposable(cluster, pod):  # disposable: the user allows the loss of its data
        yield DowntimeCause.OLD_POD


def _is_old(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the pod has reached ``MAX_AGE_FOR_CONSOLIDATION``, or its age is unknown."""
    claim = cluster.claim_of(pod.node_name or "")
    age_taken_at = cluster.snapshot.now
    if claim is not None and claim.is_being_removed:
        # A consolidation that has begun is not canceled because a pod passes the age limit while its new node boots.
        age_taken_at = claim.changed_at("DisruptionReason") or age_taken_at
    return pod.meta.created_at is None or age_taken_at - pod.meta.created_at >= MAX_AGE_FOR_CONSOLIDATION


def lacks_probe(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the pod has no readiness probe of its own."""
    # Check its template too, because the probe of an injected proxy says nothing about the server.
    owner = cluster.snapshot.workloads.get(pod.owner_uid)
    return pod.lacks_probe or (owner is not None and owner.lacks_probe)


def fixes_for_obstacles(causes: Iterable[DowntimeCause]) -> list[SuggestedFix]:
    """Return the alternative fixes that let a pod with these obstacles move without an outage.

    Each fix is a tuple of edits that are needed together. The result is ``[]`` if some obstacle has no edit. It is
    ``[()]`` if there is nothing to edit, as when the only obstacle is a PodDisruptionBudget, which gets its own advice.
    """
    non_pdb_causes = [cause for cause in causes if cause not in PDB_CAUSES]
    if not all(cause.edit for cause in non_pdb_causes):
        return []
    edits = dict.fromkeys(cause.edit for cause in non_pdb_causes if cause.edit)  # without duplicates, in order
    if SuggestedEdit.ADD_PROBE in edits or SuggestedEdit.RELAX_AFFINITY in edits:
        # ALLOW_HAND_OVER is the edit for the cause OLD_POD. Editing the template replaces the old pod anyway.
        edits.pop(SuggestedEdit.ALLOW_HAND_OVER, None)
    if SuggestedEdit.ENABLE_HAND_OVER in edits:
        edits.pop(SuggestedEdit.GRANT_POD_PATCH, None)  # both run `joinery install`

    fix = tuple(edits)
    if DowntimeCause.HAND_OVER_OFF in non_pdb_causes and _AVOIDED_BY_SECOND_REPLICA.issuperset(non_pdb_causes):
        return [(SuggestedEdit.SECOND_REPLICA,), fix]
    return [fix]


def deployment_of(cluster: ClusterState, pod: Pod) -> Workload | None:
    """Return the Deployment of the pod's ReplicaSet, or None. A pod that is being handed over has no ReplicaSet."""
    workloads = cluster.snapshot.workloads
    replica_set = workloads.get(pod.owner_uid)
    owner = workloads.get(replica_set.owner_uid) if replica_set is not None else None
    return owner if owner is not None and owner.kind == "Deployment" else None
