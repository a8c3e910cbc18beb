"""Gives recorded servers a Service and a Deployment again, so that a replay holds them to the daemon's own rules."""

from collections import Counter
from datetime import datetime

from msgspec.structs import replace

from agent.core.disruption_blockers.recently_moved_pods import ONGOING
from agent.core.forecast.history_replay.replayed_node import MOVED
from agent.core.state.backoffs import Backoffs
from agent.model import names
from agent.model.kubernetes import Meta, Pod, Service, Workload
from agent.model.plan import Snapshot, StateConfigMap, StoredState
from agent.model.scheduling_constraints import Requirement


def recorded_workload(pod: Pod) -> str:
    """Return the digest of a recorded server's workload, or "" for any other pod."""
    return pod.meta.labels.get(names.RECORDED_WORKLOAD, "")


def recorded_owner(pod: Pod, *, has_moved: bool) -> str:
    """Return the UID of the pod's ReplicaSet. Moved pods have their own, by which they are known as just moved."""
    return recorded_workload(pod) + (MOVED if has_moved else "")


def with_recorded_workloads(snapshot: Snapshot, began: datetime, backoffs: Backoffs) -> Snapshot:
    """Return the snapshot with the Services and workloads of its pods. Each wants the replicas that it has."""
    by_workload = dict[str, list[Pod]]()
    for pod in filter(recorded_workload, snapshot.pods):
        by_workload.setdefault(recorded_workload(pod), []).append(pod)
    services = list[Service]()
    workloads = dict[str, Workload]()
    for name, pods in by_workload.items():
        created_at = min(pod.meta.created_at or began for pod in pods)
        meta = Meta(name, pods[0].meta.namespace, uid=f"deployment/{name}", created_at=created_at)
        services.append(Service(meta, "Service", (Requirement(names.RECORDED_WORKLOAD, "In", (name,)),)))
        workloads[meta.uid] = Workload(meta, "Deployment", (), len(pods))
        for uid, replicas in Counter(pod.owner_uid for pod in pods).items():
            workloads[uid] = Workload(replace(meta, uid=uid), "ReplicaSet", (), replicas, meta.uid)
    moved = {uid: (began, ONGOING) for uid in (MOVED, *workloads) if uid.endswith(MOVED)}
    configmap = StateConfigMap(stored=StoredState(moved=moved, backoffs=backoffs))
    return replace(snapshot, services=tuple(services), workloads=workloads, configmap=configmap)
