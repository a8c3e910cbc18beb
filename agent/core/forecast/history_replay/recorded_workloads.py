"""Makes up Services, Deployments and ReplicaSets for recorded pods, so that a replay obeys the daemon's own rules.

The daemon treats the replicas of a Service with care: it avoids downtime, keeps them apart, and does not move them
again soon after a move. Those rules need objects that the record lacks. All it has is a label with a digest of the
workload, on each pod that had a Service or belonged to a StatefulSet. So each digest gets one Service and one
Deployment here.

Pods that replace evicted ones get a second ReplicaSet, whose UID ends in ``MOVED_SUFFIX``. The daemon remembers recent
moves by ReplicaSet, so this tells it exactly which pods have moved.
"""

from collections import Counter
from datetime import datetime
from typing import Final

from msgspec.structs import replace

from agent.core.forecast.history_replay.replayed_node import MOVED_SUFFIX
from agent.core.state.backoffs import Backoffs
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.inputs.stored_state import ONGOING, MovePeriod, StateConfigMap, StoredState
from agent.model.kubernetes import Meta, Pod, Service, Workload
from agent.model.scheduling_constraints import Requirement

_MOVED_WITHOUT_WORKLOAD_UID: Final = MOVED_SUFFIX
"""The owner UID that all moved pods without a digest share."""


def workload_digest(pod: Pod) -> str:
    """Return the digest that identifies the recorded pod's workload, or "" if the pod has none."""
    return pod.meta.labels.get(names.RECORDED_WORKLOAD, "")


def simulated_owner_uid(pod: Pod, *, has_moved: bool) -> str:
    """Return the UID of the pod's made-up ReplicaSet, or "" for a pod that has no digest and has not moved."""
    digest = workload_digest(pod)
    if not has_moved:
        return digest
    return digest + MOVED_SUFFIX if digest else _MOVED_WITHOUT_WORKLOAD_UID


def with_recorded_workloads(snapshot: Snapshot, began: datetime, backoffs: Backoffs) -> Snapshot:
    """Return the snapshot with Services and workloads for its pods, and with the daemon's stored state.

    Each workload desires exactly the replicas that it has. ``began`` is the start of the replay. The pods'
    ``owner_uid`` comes from ``simulated_owner_uid``.
    """
    pods_by_digest: dict[str, list[Pod]] = {}
    for pod in snapshot.pods:
        if digest := workload_digest(pod):
            pods_by_digest.setdefault(digest, []).append(pod)

    services: list[Service] = []
    workloads: dict[str, Workload] = {}
    for digest, pods in pods_by_digest.items():
        created_at = min(pod.meta.created_at or began for pod in pods)
        meta = Meta(digest, pods[0].meta.namespace, uid=f"deployment/{digest}", created_at=created_at)
        selector = (Requirement(names.RECORDED_WORKLOAD, "In", (digest,)),)
        services.append(Service(meta, "Service", selector))
        workloads[meta.uid] = Workload(meta, "Deployment", (), replicas=len(pods))
        for owner_uid, replicas in Counter(pod.owner_uid for pod in pods).items():
            workloads[owner_uid] = Workload(
                replace(meta, uid=owner_uid), "ReplicaSet", (), replicas=replicas, owner_uid=meta.uid
            )

    # A pod counts as moved if it was created within its owner's period in ``recent_moves``: here, the whole replay.
    moved_owner_uids = [_MOVED_WITHOUT_WORKLOAD_UID, *(uid for uid in workloads if uid.endswith(MOVED_SUFFIX))]
    move_periods = dict.fromkeys(moved_owner_uids, MovePeriod(began, ONGOING))
    configmap = StateConfigMap(stored=StoredState(recent_moves=move_periods, backoffs=backoffs))
    return replace(snapshot, services=tuple(services), workloads=workloads, configmap=configmap)
