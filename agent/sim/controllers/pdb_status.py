"""Computes the status of PodDisruptionBudgets (PDBs) in the sandbox, Joinery's simulated cluster.

The Eviction API allows an eviction only if the PDB's ``status.disruptionsAllowed`` is positive. In a real cluster,
kube-controller-manager maintains that status, and this module stands in for it. For example, with ``maxUnavailable: 1``
and three replicas, one disruption is allowed while all three are ready, and none while one is unready or missing.

The rules are at kubernetes.io/docs/tasks/run-application/configure-pdb.
"""

import math
from collections.abc import Iterator

import msgspec

from agent import wire
from agent.core.scheduling.requirements import Requirements
from agent.kube import api_paths
from agent.model.times import rfc3339
from agent.sim.controllers.input_and_output import (
    PDBS,
    REPLICA_SETS,
    STATEFUL_SETS,
    ApiWrite,
    ClusterView,
    Manifest,
    controller_uid,
    find_condition,
    is_active,
    is_condition_true,
    is_status_outdated,
    object_path,
)
from agent.sim.machines.environment import PODS


def reconcile_pdbs(view: ClusterView) -> Iterator[ApiWrite]:
    """Yield a status patch for each PDB whose status is out of date."""
    for pdb in view.items(PDBS):
        status = _compute_status(view, pdb)
        if is_status_outdated(pdb, status):
            yield ApiWrite("patch", PDBS, api_paths.status(object_path(PDBS, pdb)), {"status": status})


def _compute_status(view: ClusterView, pdb: Manifest) -> Manifest:
    pods = list(_selected_pods(view, pdb))
    expected_pods = _count_expected_pods(view, pods)
    current_healthy = sum(is_condition_true(pod, "Ready") for pod in pods)
    desired_healthy = _count_desired_healthy(pdb["spec"], expected_pods)
    # Like the real controller, allow nothing while no pod is expected.
    disruptions_allowed = max(0, current_healthy - desired_healthy) if expected_pods else 0
    return {
        "currentHealthy": current_healthy,
        "desiredHealthy": desired_healthy,
        # This field lists evicted pods that are not terminating yet, and None removes it. The sandbox has no such
        # pods, because its API server updates the PDB and deletes the pod in one step.
        "disruptedPods": None,
        "expectedPods": expected_pods,
        "disruptionsAllowed": disruptions_allowed,
        "observedGeneration": pdb["metadata"].get("generation", 1),
        "conditions": [_disruption_allowed_condition(view, pdb, disruptions_allowed)],
    }


def _selected_pods(view: ClusterView, pdb: Manifest) -> Iterator[Manifest]:
    """Yield the pods that the PDB selects, except terminating and finished ones."""
    selector = wire.pod_disruption_budget(msgspec.json.encode(pdb)).selector
    if selector is None:
        return  # a missing selector selects no pod, whereas an empty one selects all
    requirements = Requirements.of(selector)
    namespace = pdb["metadata"]["namespace"]
    for pod in view.items(PODS):
        metadata = pod["metadata"]
        if metadata["namespace"] != namespace or not is_active(pod):
            continue
        if requirements.admits(metadata.get("labels") or {}):
            yield pod


def _count_expected_pods(view: ClusterView, pods: list[Manifest]) -> int:
    """Return the desired replicas of these pods' ReplicaSets and StatefulSets, plus one for each other pod.

    A missing replica thus counts as unhealthy.
    """
    workloads = (*view.items(REPLICA_SETS), *view.items(STATEFUL_SETS))
    replicas_by_uid = {
        workload["metadata"]["uid"]: int(workload["spec"].get("replicas") or 0) for workload in workloads
    }
    owner_uids = [controller_uid(pod) for pod in pods]
    workload_uids = {uid for uid in owner_uids if uid in replicas_by_uid}
    other_pod_count = sum(uid not in replicas_by_uid for uid in owner_uids)
    return sum(replicas_by_uid[uid] for uid in workload_uids) + other_pod_count


def _count_desired_healthy(spec: Manifest, expected_pods: int) -> int:
    """Return how many of the expected pods the PDB requires to be healthy."""
    if spec.get("maxUnavailable") is not None:
        return max(0, expected_pods - _to_pod_count(spec["maxUnavailable"], expected_pods))
    return _to_pod_count(spec.get("minAvailable", 1), expected_pods)


def _to_pod_count(count_or_percent: object, expected_pods: int) -> int:
    """Convert a value such as ``2`` or ``"50%"`` to a number of pods. Like the real controller, this rounds up."""
    text = str(count_or_percent)
    if not text.endswith("%"):
        return int(text)
    percent = int(text.removesuffix("%"))
    return math.ceil(expected_pods * percent / 100)


def _disruption_allowed_condition(view: ClusterView, pdb: Manifest, disruptions_allowed: int) -> Manifest:
    status = "True" if disruptions_allowed else "False"
    current = find_condition(pdb, "DisruptionAllowed")
    if current is not None and current["status"] == status:
        return dict(current)  # a new lastTransitionTime would make the status look outdated in every round
    return {
        "type": "DisruptionAllowed",
        "status": status,
        "reason": "SufficientPods" if disruptions_allowed else "InsufficientPods",
        "message": "",
        "lastTransitionTime": rfc3339(view.now),
    }
