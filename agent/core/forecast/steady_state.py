"""Builds the *steady state* of a cluster, in which all rollouts have ended and all pods are ready.

What a disruption does to a workload depends on how many of its replicas are ready. An assessment of the real snapshot
would therefore change with every rollout or restart, so ``effects_on_workloads`` uses this one instead.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from agent.core.disruption_blockers.pdb_status import with_pdb_status
from agent.core.draining.hand_overs.released_pods import is_released
from agent.core.draining.workloads.workload_replicas import topmost_owner
from agent.core.scheduling.eviction_rules import group_pods_by_pdb
from agent.core.scheduling.pod_classification import is_active
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod
from agent.model.names import NodeName

_MAX_SIMULATED_PODS: Final = 100
"""The most missing pods that are made up for a workload, so that a typo in its replicas cannot exhaust the memory."""


def steady_state(snapshot: Snapshot) -> Snapshot:
    """Return the snapshot with each workload at its desired number of replicas, and with all pods ready.

    Pods that no drain would evict, such as those of DaemonSets, are left out.
    """
    pods = [_running(pod) for pod in _pods_at_desired_replicas(snapshot)]

    actual_pods_by_pdb = group_pods_by_pdb(snapshot.pdbs, snapshot.pods)
    steady_pods_by_pdb = group_pods_by_pdb(snapshot.pdbs, pods)
    pdbs = []
    for pdb in snapshot.pdbs:
        actual_pods = actual_pods_by_pdb.get(pdb.key, [])
        steady_pods = steady_pods_by_pdb.get(pdb.key, [])
        has_own_status = pdb.is_counted
        # For the same pods, the PDB's own status is more accurate than a computed one.
        if has_own_status and _are_steady_already(actual_pods, steady_pods):
            pdbs.append(pdb)
        else:
            pdbs.append(with_pdb_status(pdb, steady_pods))
    return replace(snapshot, pods=tuple(pods), pdbs=tuple(pdbs))


def _are_steady_already(actual_pods: Sequence[Pod], steady_pods: Sequence[Pod]) -> bool:
    """Return whether all actual pods are ready, and none is surplus or missing."""
    return len(actual_pods) == len(steady_pods) and all(pod.ready and is_active(pod) for pod in actual_pods)


def is_evicted_by_drain(pod: Pod) -> bool:
    """Return whether a drain would evict the pod.

    A *released* pod was taken out of its ReplicaSet so that a replacement starts early. Only the replacement counts.
    """
    return is_active(pod) and not pod.is_tied_to_node and not is_released(pod)


def _pods_at_desired_replicas(snapshot: Snapshot) -> list[Pod]:
    """Return the pods that a drain would evict, without each workload's surplus pods and with its missing ones."""
    pods: list[Pod] = []
    pods_by_owner_uid: dict[str, list[Pod]] = defaultdict(list)
    for pod in filter(is_evicted_by_drain, snapshot.pods):
        owner = topmost_owner(pod, snapshot.workloads)
        if owner is not None and owner.meta.uid:
            pods_by_owner_uid[owner.meta.uid].append(pod)
        else:
            pods.append(pod)  # Without a known owner, there is no desired number.

    for owner_uid, replicas in pods_by_owner_uid.items():
        # A workload that is scaled to zero keeps one pod, so that it can still be assessed.
        desired_count = max(1, snapshot.workloads[owner_uid].replicas)
        ready_first = sorted(replicas, key=lambda pod: not pod.ready)
        pods += ready_first[:desired_count]

        template = replicas[0]
        total_count = min(desired_count, len(replicas) + _MAX_SIMULATED_PODS)
        for index in range(len(replicas), total_count):
            meta = replace(template.meta, name=f"{owner_uid}-{index}")
            pods.append(replace(template, meta=meta, node_name=None))
    return pods


def _running(pod: Pod) -> Pod:
    """Return the pod as a ready one. If it has no node, it gets a made-up node to itself."""
    return replace(pod, phase="Running", ready=True, node_name=pod.node_name or NodeName(pod.key))
