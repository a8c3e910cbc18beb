"""Keeps consolidation from filling the room beside a local volume whose pod is away, and can return nowhere else.

No saving plans with such room. But kube-scheduler may still choose it, so while the volume's workload is known to be
scaled to zero, consolidation moves no pods that could leave too little of it. Other claims may be abandoned, and must
not stop consolidation.
"""

import re
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from agent.core.scheduling.node_fit import fits, unrequested_on
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Node, Pod, Workload
from agent.model.resources import Resources


class UnusedClaim(NamedTuple):
    """A claim of a local volume that no pod uses."""

    key: str
    node: Node


def unused_claims(cluster: ClusterState) -> list[UnusedClaim]:
    """Return the claims of local volumes that no pod uses, except disposable ones."""
    unused = list[UnusedClaim]()
    for node in cluster.snapshot.nodes:
        volumes = cluster.local_volumes.get(node.name, ())
        keys = {volume.claim_key for volume in volumes if volume.claim_key and not volume.is_disposable}
        if not keys:
            continue
        for pod in filter(is_active, cluster.pods_on.get(node.name, ())):
            keys -= {f"{pod.meta.namespace}/{name}" for name in pod.claims}
        unused += [UnusedClaim(key, node) for key in sorted(keys)]
    return unused


def claims_at_risk(cluster: ClusterState, pods: Sequence[Pod]) -> list[UnusedClaim]:
    """Return a claim for each node to which its stopped workloads could not return if these pods moved there."""
    at_risk = list[UnusedClaim]()
    for claim, spare in cluster.once(_spare_room):
        arriving = Resources.total(pod.own_requests for pod in pods if fits(cluster, pod, claim.node))
        if not arriving.fits_in(spare):
            at_risk.append(claim)
    return at_risk


def _spare_room(cluster: ClusterState) -> list[tuple[UnusedClaim, Resources]]:
    """Return, for each node with claims of stopped workloads, one such claim and the room that those do not need."""
    claim_on = dict[str, UnusedClaim]()
    requests_on = dict[str, dict[str, Resources]]()
    for claim in cluster.once(unused_claims):
        for workload in cluster.snapshot.stopped_workloads:
            if _uses(workload, claim.key):
                claim_on[claim.node.name] = claim
                requests_on.setdefault(claim.node.name, {})[workload.meta.uid] = workload.requests
    spare = list[tuple[UnusedClaim, Resources]]()
    for node, claim in claim_on.items():
        needed, room = Resources.total(requests_on[node].values()), unrequested_on(cluster, claim.node)
        if needed.fits_in(room):  # otherwise the room is taken already, and no hold would bring it back
            spare.append((claim, room - needed))
    return spare


def _uses(workload: Workload, claim_key: str) -> bool:
    namespace, _, name = claim_key.partition("/")
    if namespace != workload.meta.namespace:
        return False
    # A StatefulSet names the claims of its templates <template>-<StatefulSet>-<ordinal>.
    if workload.kind == "StatefulSet" and re.fullmatch(rf".+-{re.escape(workload.meta.name)}-\d+", name):
        return True
    return name in workload.claims


def why_room_is_kept(cluster: ClusterState, pods: Iterable[Pod], claims: Iterable[UnusedClaim]) -> str:
    """Return a sentence if one of the pods would fit beside one of the claims, else ""."""
    one_for_each_node = {claim.node.name: claim for claim in claims}
    for pod in pods:
        for key, node in one_for_each_node.values():
            if node.name != pod.node_name and fits(cluster, pod, node):
                return (
                    f"pod {pod.key} would fit on node {node.name}, whose room is kept for PersistentVolumeClaim {key} "
                    "until a pod uses that again or it is deleted"
                )
    return ""
