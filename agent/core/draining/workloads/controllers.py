"""Collects what is known about each *controller*: a direct owner of pods, such as a ReplicaSet or a Job.

The facts come from the pods, from ``Snapshot.workloads``, and from the stored *moves* (evictions by Joinery). Any of
the three may be missing. For example, a controller whose only pod was evicted may be known only by its move.
``workload_replicas`` combines the controllers into workloads.
"""

from collections import defaultdict

import msgspec

from agent.core.draining.workloads.moves import Move, find_move
from agent.core.state.failing_pods import is_crash_looping
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod, Workload


class Controller(msgspec.Struct, frozen=True):
    """A direct owner of pods."""

    uid: str
    api_object: Workload | None
    """None if it is no ReplicaSet or StatefulSet, or if it has been deleted or scaled to zero."""
    pods: list[Pod]
    """Its unfinished pods, including terminating ones. A crash-looping pod without a probe is shown as not Ready."""
    move: Move | None
    desired_count: int | None
    """How many pods it wants and can get, or None if that is unknown."""

    @property
    def is_serving(self) -> bool:
        """Whether it has a Ready pod, or had one until Joinery evicted it."""
        has_pods_to_restore = self.move is not None and self.move.ready_to_restore > 0
        return has_pods_to_restore or any(pod.ready for pod in self.pods)


def find_controllers(snapshot: Snapshot) -> list[Controller]:
    """Return every controller that has pods, wants pods, or has had a move, in a stable order."""
    pods_by_controller = _unfinished_pods_by_controller(snapshot)
    counted = _objects_with_own_count(snapshot)
    controllers: list[Controller] = []
    for uid in dict.fromkeys((*pods_by_controller, *counted, *snapshot.configmap.stored.recent_moves)):
        pods = pods_by_controller.get(uid, [])
        move = find_move(snapshot, uid, pods)
        desired_count = _attainable_count(counted[uid], pods, move) if uid in counted else None
        controllers.append(Controller(uid, snapshot.workloads.get(uid), pods, move, desired_count))
    return controllers


def _unfinished_pods_by_controller(snapshot: Snapshot) -> dict[str, list[Pod]]:
    pods_by_controller: dict[str, list[Pod]] = defaultdict(list)
    for pod in snapshot.pods:
        if not pod.owner_uid or pod.is_finished:
            continue
        # Without a probe, the kubelet reports a pod as Ready between its crashes.
        if pod.lacks_probe and pod.ready and is_crash_looping(pod, snapshot.now):
            pods_by_controller[pod.owner_uid].append(msgspec.structs.replace(pod, ready=False))
        else:
            pods_by_controller[pod.owner_uid].append(pod)
    return pods_by_controller


def _objects_with_own_count(snapshot: Snapshot) -> dict[str, Workload]:
    """Return, by UID, the ReplicaSets and StatefulSets, whose desired counts add up to those of the workloads.

    A Deployment's own count is not used, because only its ReplicaSets show the surge of a rollout. A Deployment that
    comes from a manifest file, and not from a cluster, is read as a ReplicaSet.
    """
    parent_uids = {api_object.owner_uid for api_object in snapshot.workloads.values()}
    return {
        uid: api_object
        for uid, api_object in snapshot.workloads.items()
        if api_object.kind != "Deployment" and uid not in parent_uids
    }


def _attainable_count(api_object: Workload, pods: list[Pod], move: Move | None) -> int:
    """Return the controller's replicas, less those that a ResourceQuota rejected even before the move."""
    if not api_object.is_over_quota:
        return api_object.replicas
    ready_before_move = move.ready_to_restore if move is not None else 0
    return min(api_object.replicas, max(len(pods), ready_before_move))
