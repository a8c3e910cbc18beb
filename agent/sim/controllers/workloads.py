"""The controllers for Deployments, ReplicaSets, DaemonSets and StatefulSets in the sandbox.

The sandbox, Joinery's simulated cluster, has no kube-controller-manager. But an evicted pod must be recreated there as
in a real cluster, so this module has simplified versions of these four controllers.

Each is a pure function from a view of the cluster to the API writes that come next. ``loop`` sends the writes, and runs
all controllers again in the next *round*, so a rollout takes several rounds.

Not implemented: volumes, maxSurge and maxUnavailable, minReadySeconds, and the rollout of a changed DaemonSet. The real
rules are at kubernetes.io/docs/concepts/workloads/controllers.
"""

import hashlib
from collections import Counter
from collections.abc import Iterator
from typing import Final

import msgspec

from agent import wire
from agent.core.scheduling.node_affinity import required_node_alternatives
from agent.core.scheduling.taints import DAEMONSET_TOLERATIONS, tolerates
from agent.kube import api_paths
from agent.model.kubernetes import Node
from agent.model.times import rfc3339
from agent.sim.controllers.input_and_output import (
    DAEMON_SETS,
    DEPLOYMENTS,
    REPLICA_SETS,
    STATEFUL_SETS,
    ApiWrite,
    ClusterView,
    Manifest,
    collection_path,
    controller_uid,
    find_condition,
    is_active,
    is_condition_true,
    is_status_outdated,
    is_terminating,
    object_path,
    owner_reference,
)
from agent.sim.machines.environment import NODES, PODS

_TEMPLATE_HASH_LABEL: Final = "pod-template-hash"
"""Tells apart the ReplicaSets of one Deployment, and their pods."""
_REVISION_LABEL: Final = "controller-revision-hash"
"""Names the template from which a StatefulSet's pod was created."""
_MAX_PODS_PER_ROUND: Final = 500
"""The most pods that one ReplicaSet creates in one round."""


# Deployments


def reconcile_deployments(view: ClusterView) -> Iterator[ApiWrite]:
    """Yield the writes that create and scale each Deployment's ReplicaSets, and update its status.

    There is one ReplicaSet for each template that the Deployment has had. The current one gets all replicas at once,
    and the older ones are scaled down as its pods become ready.
    """
    for deployment in view.items(DEPLOYMENTS):
        if is_terminating(deployment):
            continue
        owned_sets = list(view.owned_by(REPLICA_SETS, deployment))
        current_name = _revision_name(deployment)
        current_set = next((owned for owned in owned_sets if owned["metadata"]["name"] == current_name), None)
        if current_set is None:
            yield _create_replica_set(deployment, current_name)
            continue  # the older ReplicaSets and the status follow in the next round

        yield from _scale_replica_sets(deployment, owned_sets, current_set)
        status = _deployment_status(view, deployment, owned_sets, current_set)
        if is_status_outdated(deployment, status):
            yield _patch_status(DEPLOYMENTS, deployment, status)


def _create_replica_set(deployment: Manifest, name: str) -> ApiWrite:
    """Return the write that creates the ReplicaSet for the current template. ``name`` is from ``_revision_name``."""
    namespace = deployment["metadata"]["namespace"]
    _, _, template_hash = name.rpartition("-")
    hash_label = {_TEMPLATE_HASH_LABEL: template_hash}

    # These are copies, because the Deployment belongs to the watch cache.
    selector = dict(deployment["spec"]["selector"])
    selector["matchLabels"] = (selector.get("matchLabels") or {}) | hash_label
    template = dict(deployment["spec"]["template"])
    labels = (template.get("metadata", {}).get("labels") or {}) | hash_label
    template["metadata"] = (template.get("metadata") or {}) | {"labels": labels}

    body = {
        "apiVersion": "apps/v1",
        "kind": "ReplicaSet",
        "metadata": {
            "name": name,
            "namespace": namespace,
            "labels": labels,
            "ownerReferences": [owner_reference(deployment, "apps/v1", "Deployment")],
        },
        "spec": {"replicas": _desired_replicas(deployment), "selector": selector, "template": template},
    }
    return ApiWrite("create", REPLICA_SETS, collection_path(REPLICA_SETS, namespace), body)


def _scale_replica_sets(deployment: Manifest, owned_sets: list[Manifest], current_set: Manifest) -> Iterator[ApiWrite]:
    """Yield patches that give the current ReplicaSet all replicas, and shrink the older ones as its pods become ready.

    For example, if 3 of the 5 new pods are ready, each older ReplicaSet keeps at most 2 replicas.
    """
    desired = _desired_replicas(deployment)
    ready = int(current_set.get("status", {}).get("readyReplicas") or 0)
    not_yet_ready = max(0, desired - ready)
    for replica_set in owned_sets:
        replicas = _desired_replicas(replica_set)
        target = desired if replica_set is current_set else min(not_yet_ready, replicas)
        if replicas != target:
            patch = {"spec": {"replicas": target}}
            yield ApiWrite("patch", REPLICA_SETS, object_path(REPLICA_SETS, replica_set), patch)


def _deployment_status(
    view: ClusterView, deployment: Manifest, owned_sets: list[Manifest], current_set: Manifest
) -> Manifest:
    set_uids = {replica_set["metadata"]["uid"] for replica_set in owned_sets}
    pods = [pod for pod in view.items(PODS) if is_active(pod) and controller_uid(pod) in set_uids]
    desired = _desired_replicas(deployment)

    status = _replica_counts(deployment, pods)
    del status["fullyLabeledReplicas"]  # only a ReplicaSet has this field
    available = status["availableReplicas"]
    status["updatedReplicas"] = sum(is_active(pod) for pod in view.owned_by(PODS, current_set))
    status["unavailableReplicas"] = max(0, desired - available)
    status["conditions"] = [_available_condition(view, deployment, is_available=available >= desired)]
    return status


def _available_condition(view: ClusterView, deployment: Manifest, *, is_available: bool) -> Manifest:
    status = "True" if is_available else "False"
    current = find_condition(deployment, "Available")
    if current is not None and current["status"] == status:
        return dict(current)  # new timestamps would make the status look outdated in every round
    timestamp = rfc3339(view.now)
    return {
        "type": "Available",
        "status": status,
        "reason": "MinimumReplicasAvailable" if is_available else "MinimumReplicasUnavailable",
        "lastTransitionTime": timestamp,
        "lastUpdateTime": timestamp,
    }


# ReplicaSets


def reconcile_replica_sets(view: ClusterView) -> Iterator[ApiWrite]:
    """Yield the writes that create or delete pods until each ReplicaSet has its replicas, and update its status."""
    for replica_set in view.items(REPLICA_SETS):
        if is_terminating(replica_set):
            continue
        pods = [pod for pod in view.owned_by(PODS, replica_set) if is_active(pod)]
        desired = _desired_replicas(replica_set)

        missing_count = max(0, desired - len(pods))
        for _ in range(min(missing_count, _MAX_PODS_PER_ROUND)):
            yield _create_pod(replica_set, "ReplicaSet")
        surplus_count = max(0, len(pods) - desired)
        for pod in _in_deletion_order(pods)[:surplus_count]:
            yield delete_pod(pod)

        status = _replica_counts(replica_set, pods)
        if is_status_outdated(replica_set, status):
            yield _patch_status(REPLICA_SETS, replica_set, status)


def _in_deletion_order(pods: list[Manifest]) -> list[Manifest]:
    """Return the pods in the order in which to delete them, as the real controller does.

    Unbound pods come first, then unready ones, then those on nodes with more of these pods, then the youngest.
    """
    pod_counts_by_node = Counter(pod["spec"].get("nodeName") for pod in pods)

    def deletion_priority(pod: Manifest) -> tuple[bool, bool, int, str, str]:
        node_name = pod["spec"].get("nodeName")
        is_unbound = not node_name
        is_unready = not is_condition_true(pod, "Ready")
        created_at = pod["metadata"].get("creationTimestamp", "")
        return is_unbound, is_unready, pod_counts_by_node[node_name], created_at, pod["metadata"]["name"]

    return sorted(pods, key=deletion_priority, reverse=True)


# DaemonSets


def reconcile_daemon_sets(view: ClusterView) -> Iterator[ApiWrite]:
    """Yield the writes that keep one pod of each DaemonSet on every eligible node and no other, and update its status.

    The pods are created with their node already set, so they bypass the scheduler.
    """
    nodes = [wire.node(msgspec.json.encode(node)) for node in view.items(NODES) if not is_terminating(node)]
    for daemon_set in view.items(DAEMON_SETS):
        if is_terminating(daemon_set):
            continue
        eligible_nodes = _eligible_node_names(daemon_set, nodes)
        pods = [pod for pod in view.owned_by(PODS, daemon_set) if is_active(pod)]
        nodes_with_pod = {pod["spec"].get("nodeName") for pod in pods}

        for node_name in sorted(eligible_nodes - nodes_with_pod):
            yield _create_pod(daemon_set, "DaemonSet", spec_overrides={"nodeName": node_name})
        for pod in pods:
            if pod["spec"].get("nodeName") not in eligible_nodes:
                yield delete_pod(pod)

        status = _daemon_set_status(daemon_set, pods, len(eligible_nodes))
        if is_status_outdated(daemon_set, status):
            yield _patch_status(DAEMON_SETS, daemon_set, status)


def _eligible_node_names(daemon_set: Manifest, nodes: list[Node]) -> set[str]:
    """Return the names of the nodes whose taints and labels allow the DaemonSet's pods."""
    template = wire.daemonset(msgspec.json.encode(daemon_set)).template
    tolerations = (*template.tolerations, *DAEMONSET_TOLERATIONS)  # ``_create_pod`` adds the same ones
    alternatives = required_node_alternatives(template)

    def is_eligible(node: Node) -> bool:
        if not tolerates(tolerations, node.taints):
            return False
        return any(alternative.admits(node.meta.labels) for alternative in alternatives)

    return {node.meta.name for node in nodes if is_eligible(node)}


def _daemon_set_status(daemon_set: Manifest, active_pods: list[Manifest], eligible_node_count: int) -> Manifest:
    ready_count = sum(is_condition_true(pod, "Ready") for pod in active_pods)
    return {
        "currentNumberScheduled": len(active_pods),
        "desiredNumberScheduled": eligible_node_count,
        "numberAvailable": ready_count,
        "numberMisscheduled": 0,
        "numberReady": ready_count,
        "updatedNumberScheduled": len(active_pods),
        "observedGeneration": daemon_set["metadata"].get("generation", 1),
    }


# StatefulSets


def reconcile_stateful_sets(view: ClusterView) -> Iterator[ApiWrite]:
    """Yield the next pod creations and deletions of each StatefulSet, and a patch if its status has changed."""
    for stateful_set in view.items(STATEFUL_SETS):
        if is_terminating(stateful_set):
            continue
        # Terminating and finished pods are included, because their names are not free yet.
        pods_by_name = {pod["metadata"]["name"]: pod for pod in view.owned_by(PODS, stateful_set)}
        yield from _next_pod_writes(stateful_set, pods_by_name)

        active_pods = [pod for pod in pods_by_name.values() if is_active(pod)]
        status = _stateful_set_status(stateful_set, active_pods)
        if is_status_outdated(stateful_set, status):
            yield _patch_status(STATEFUL_SETS, stateful_set, status)


def _next_pod_writes(stateful_set: Manifest, pods_by_name: dict[str, Manifest]) -> Iterator[ApiWrite]:
    """Yield the writes that bring a StatefulSet's pods one step closer to its spec.

    This creates missing pods and deletes finished ones, stopping at the first unready pod unless the policy is
    Parallel. Then it deletes the pod with the highest ordinal that is surplus or has an outdated template. A later
    round recreates a deleted pod under the same name, unless it was surplus.
    """
    revision = _revision_name(stateful_set)
    desired = _desired_replicas(stateful_set)
    is_ordered = stateful_set["spec"].get("podManagementPolicy") != "Parallel"
    for ordinal in range(desired):
        pod_name = f"{stateful_set['metadata']['name']}-{ordinal}"
        pod = pods_by_name.get(pod_name)
        if pod is None:
            labels = {
                "statefulset.kubernetes.io/pod-name": pod_name,
                _REVISION_LABEL: revision,
                "apps.kubernetes.io/pod-index": str(ordinal),
            }
            yield _create_pod(stateful_set, "StatefulSet", name=pod_name, extra_labels=labels)
        elif not is_active(pod) and not is_terminating(pod):  # it has finished
            yield delete_pod(pod)

        is_ready = pod is not None and is_active(pod) and is_condition_true(pod, "Ready")
        if is_ordered and not is_ready:
            return

    for pod in sorted(pods_by_name.values(), key=_ordinal_of, reverse=True):
        if _ordinal_of(pod) >= desired or _revision_of(pod) != revision:
            if not is_terminating(pod):
                yield delete_pod(pod)
            return  # only one pod is deleted at a time


def _ordinal_of(pod: Manifest) -> int:
    """Return the number at the end of the name of a StatefulSet's pod."""
    _, _, ordinal = pod["metadata"]["name"].rpartition("-")
    return int(ordinal)


def _revision_of(pod: Manifest) -> str | None:
    labels: dict[str, str] = pod["metadata"].get("labels", {})
    return labels.get(_REVISION_LABEL)


def _stateful_set_status(stateful_set: Manifest, active_pods: list[Manifest]) -> Manifest:
    revision = _revision_name(stateful_set)
    status = _replica_counts(stateful_set, active_pods)
    del status["fullyLabeledReplicas"]  # only a ReplicaSet has this field
    status["updateRevision"] = revision
    status["updatedReplicas"] = sum(_revision_of(pod) == revision for pod in active_pods)
    return status


# Helpers for all kinds of workload


def _desired_replicas(workload: Manifest) -> int:
    replicas = workload["spec"].get("replicas")
    return 1 if replicas is None else int(replicas)


def _revision_name(workload: Manifest) -> str:
    """Return the workload's name with a hash of its pod template, such as ``web-3f2a9c01de``.

    It is the name of a Deployment's current ReplicaSet, and the ``_REVISION_LABEL`` of a StatefulSet's current pods.
    """
    template_json = msgspec.json.encode(workload["spec"]["template"], order="sorted")
    return f"{workload['metadata']['name']}-{hashlib.sha256(template_json).hexdigest()[:10]}"


def _create_pod(
    owner: Manifest,
    owner_kind: str,
    *,
    name: str | None = None,
    extra_labels: dict[str, str] | None = None,
    spec_overrides: Manifest | None = None,
) -> ApiWrite:
    """Return the write that creates a pod from the template of the workload ``owner``.

    Without a ``name``, the API server generates one from the owner's.
    """
    namespace = owner["metadata"]["namespace"]
    template = owner["spec"]["template"]
    template_metadata = template.get("metadata") or {}
    name_field = {"generateName": f"{owner['metadata']['name']}-"} if name is None else {"name": name}

    tolerations = list(template["spec"].get("tolerations") or ())
    if owner_kind == "DaemonSet":
        for toleration in DAEMONSET_TOLERATIONS:
            tolerations.append({"key": toleration.key, "operator": toleration.operator, "effect": toleration.effect})

    body = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "namespace": namespace,
            "annotations": template_metadata.get("annotations") or {},
            "ownerReferences": [owner_reference(owner, "apps/v1", owner_kind)],
            **name_field,
            "labels": (template_metadata.get("labels") or {}) | (extra_labels or {}),
        },
        "spec": template["spec"] | {"tolerations": tolerations} | (spec_overrides or {}),
    }
    return ApiWrite("create", PODS, api_paths.pods(namespace), body)


def delete_pod(pod: Manifest) -> ApiWrite:
    """Return the write that deletes a pod. An unbound pod gets no grace period, as it has no containers to stop."""
    metadata = pod["metadata"]
    path = api_paths.pods(metadata["namespace"], metadata["name"])
    grace_seconds = None if pod["spec"].get("nodeName") else 0
    return ApiWrite("delete", PODS, path, uid=metadata["uid"], grace_seconds=grace_seconds)


def _replica_counts(workload: Manifest, active_pods: list[Manifest]) -> Manifest:
    """Return a ReplicaSet's status. Deployments and StatefulSets build theirs from it."""
    ready_count = sum(is_condition_true(pod, "Ready") for pod in active_pods)
    return {
        "replicas": len(active_pods),
        "fullyLabeledReplicas": len(active_pods),
        "readyReplicas": ready_count,
        "availableReplicas": ready_count,
        "observedGeneration": workload["metadata"].get("generation", 1),
    }


def _patch_status(resource: str, workload: Manifest, status: Manifest) -> ApiWrite:
    return ApiWrite("patch", resource, api_paths.status(object_path(resource, workload)), {"status": status})
