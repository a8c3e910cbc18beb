"""The controllers for Deployments, ReplicaSets, DaemonSets and StatefulSets.

Rules: kubernetes.io/docs/concepts/workloads/controllers/statefulset. Volumes are not implemented.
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
    changed,
    collection,
    controller_of,
    is_active,
    is_deleted,
    is_true,
    owner_reference,
    path_of,
)
from agent.sim.machines.environment import NODES, PODS

HASH: Final = "pod-template-hash"
BURST: Final = 500
"""The most pods that one ReplicaSet creates in one round."""

REVISION: Final = "controller-revision-hash"


def deployments(view: ClusterView) -> Iterator[ApiWrite]:
    """Yield the writes that create and scale each Deployment's ReplicaSets and update its status.

    There is one ReplicaSet for each template that the Deployment has had. The current one gets all replicas, and the
    older ones are scaled down as its pods become ready.
    """
    for deployment in view.items(DEPLOYMENTS):
        if is_deleted(deployment):
            continue
        sets = list(view.owned(REPLICA_SETS, deployment))
        wanted, name = replicas(deployment), _replica_set_name(deployment)
        newest = next((s for s in sets if s["metadata"]["name"] == name), None)
        if newest is None:
            yield _new_replica_set(deployment, name)
            continue
        left = max(0, wanted - int(newest.get("status", {}).get("readyReplicas") or 0))
        for found in sets:
            target = wanted if found is newest else min(left, replicas(found))
            if replicas(found) != target:
                yield ApiWrite("patch", REPLICA_SETS, path_of(REPLICA_SETS, found), {"spec": {"replicas": target}})
        status = _deployment_status(view, deployment, sets, newest)
        if changed(deployment, status):
            yield put_status(DEPLOYMENTS, deployment, status)


def replica_sets(view: ClusterView) -> Iterator[ApiWrite]:
    """Yield the writes that create or delete pods until each ReplicaSet has its replicas, and update its status."""
    for found in view.items(REPLICA_SETS):
        if is_deleted(found):
            continue
        pods = [p for p in view.owned(PODS, found) if is_active(p)]
        missing = replicas(found) - len(pods)
        for _ in range(min(missing, BURST)):
            yield new_pod(found, "ReplicaSet", {})
        for pod in _in_deletion_order(pods)[: max(0, -missing)]:
            yield remove_pod(pod)
        status = counts(found, pods)
        if changed(found, status):
            yield put_status(REPLICA_SETS, found, status)


def daemon_sets(view: ClusterView) -> Iterator[ApiWrite]:
    """Yield the writes that keep one pod of each DaemonSet on every suitable node and no other, and update its status.

    The pods are created with their node already set, so they bypass the scheduler.
    """
    nodes = [wire.node(msgspec.json.encode(n)) for n in view.items(NODES) if not is_deleted(n)]
    for found in view.items(DAEMON_SETS):
        if is_deleted(found):
            continue
        template = wire.daemonset(msgspec.json.encode(found)).template
        tolerations = (*template.tolerations, *DAEMONSET_TOLERATIONS)
        labels = required_node_alternatives(template)

        def suits(node: Node, tolerations: tuple = tolerations, labels: tuple = labels) -> bool:  # type: ignore[type-arg]
            return tolerates(tolerations, node.taints) and any(a.admits(node.meta.labels) for a in labels)

        pods = [p for p in view.owned(PODS, found) if is_active(p)]
        there, wanted = {p["spec"].get("nodeName") for p in pods}, {n.meta.name for n in nodes if suits(n)}
        for node in sorted(wanted - there):
            yield new_pod(found, "DaemonSet", {"nodeName": node})
        for pod in pods:
            if pod["spec"].get("nodeName") not in wanted:
                yield remove_pod(pod)
        status = _daemon_set_status(found, pods, len(wanted))
        if changed(found, status):
            yield put_status(DAEMON_SETS, found, status)


def remove_pod(pod: Manifest) -> ApiWrite:
    """Return the write that deletes a pod, without a grace period if it has no node."""
    metadata = pod["metadata"]
    path = api_paths.pods(metadata["namespace"], metadata["name"])
    return ApiWrite("delete", PODS, path, uid=metadata["uid"], grace_seconds=None if pod["spec"].get("nodeName") else 0)


def replicas(found: Manifest) -> int:
    """Return the workload's desired number of pods, 1 by default."""
    wanted = found["spec"].get("replicas")
    return 1 if wanted is None else int(wanted)


def _replica_set_name(deployment: Manifest) -> str:
    text = msgspec.json.encode(deployment["spec"]["template"], order="sorted")
    return f"{deployment['metadata']['name']}-{hashlib.sha256(text).hexdigest()[:10]}"


def _new_replica_set(deployment: Manifest, name: str) -> ApiWrite:
    """Return the write that creates the ReplicaSet for a Deployment's current template."""
    spec, metadata = deployment["spec"], deployment["metadata"]
    label = {HASH: name.rpartition("-")[2]}
    selector = dict(spec["selector"])
    selector["matchLabels"] = (selector.get("matchLabels") or {}) | label
    template = dict(spec["template"])
    labels = (template.get("metadata", {}).get("labels") or {}) | label
    template["metadata"] = (template.get("metadata") or {}) | {"labels": labels}
    body = {
        "apiVersion": "apps/v1",
        "kind": "ReplicaSet",
        "metadata": {
            "name": name,
            "namespace": metadata["namespace"],
            "labels": labels,
            "ownerReferences": [owner_reference(deployment, "apps/v1", "Deployment")],
        },
        "spec": {"replicas": replicas(deployment), "selector": selector, "template": template},
    }
    return ApiWrite("create", REPLICA_SETS, collection(REPLICA_SETS, metadata["namespace"]), body)


def new_pod(owner: Manifest, kind: str, spec: Manifest, named: Manifest | None = None) -> ApiWrite:
    """Return the write that creates a pod from the template of ``owner``, a workload of this ``kind``.

    ``spec`` overrides fields of the template's spec. ``named`` holds the pod's name and extra labels; without it, the
    name is generated from the owner's.
    """
    template, metadata = owner["spec"]["template"], owner["metadata"]
    given = template.get("metadata") or {}
    tolerations = list(template["spec"].get("tolerations") or ())
    if kind == "DaemonSet":
        tolerations += [{"key": t.key, "operator": t.operator, "effect": t.effect} for t in DAEMONSET_TOLERATIONS]
    body = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "namespace": metadata["namespace"],
            "annotations": given.get("annotations") or {},
            "ownerReferences": [owner_reference(owner, "apps/v1", kind)],
            **(named or {"generateName": f"{metadata['name']}-"}),
            "labels": (given.get("labels") or {}) | (named or {}).get("labels", {}),
        },
        "spec": template["spec"] | {"tolerations": tolerations} | spec,
    }
    return ApiWrite("create", PODS, api_paths.pods(metadata["namespace"]), body)


def _in_deletion_order(pods: list[Manifest]) -> list[Manifest]:
    """Return the pods in the order in which to delete them, as the real controller does.

    Unbound pods come first, then unready ones, then those on nodes with more of these pods, then the youngest.
    """
    there = Counter(pod["spec"].get("nodeName") for pod in pods)

    def rank(pod: Manifest) -> tuple[bool, bool, int, str, str]:
        node, metadata = pod["spec"].get("nodeName"), pod["metadata"]
        return not node, not is_true(pod, "Ready"), there[node], metadata.get("creationTimestamp", ""), metadata["name"]

    return sorted(pods, key=rank, reverse=True)


def put_status(name: str, found: Manifest, status: Manifest) -> ApiWrite:
    """Return the write that patches a workload's status. ``name`` is its kind, such as ``deployments``."""
    return ApiWrite("patch", name, api_paths.status(path_of(name, found)), {"status": status})


def counts(found: Manifest, pods: list[Manifest]) -> Manifest:
    """Return the status fields that workloads share: the replica counts of ``pods`` and the observed generation."""
    ready = sum(is_true(p, "Ready") for p in pods)
    return {
        "replicas": len(pods),
        "fullyLabeledReplicas": len(pods),
        "readyReplicas": ready,
        "availableReplicas": ready,
        "observedGeneration": found["metadata"].get("generation", 1),
    }


def _deployment_status(view: ClusterView, deployment: Manifest, sets: list[Manifest], newest: Manifest) -> Manifest:
    """Compute a Deployment's status from the active pods of its ReplicaSets."""
    uids = {s["metadata"]["uid"] for s in sets}
    pods = [p for p in view.items(PODS) if is_active(p) and (c := controller_of(p)) is not None and c["uid"] in uids]
    status = counts(deployment, pods)
    del status["fullyLabeledReplicas"]
    wanted = replicas(deployment)
    status["updatedReplicas"] = sum(is_active(p) for p in view.owned(PODS, newest))
    status["unavailableReplicas"] = max(0, wanted - int(status["availableReplicas"]))
    enough = "True" if status["availableReplicas"] >= wanted else "False"
    status["conditions"] = [_availability_condition(view, deployment, "Available", enough)]
    return status


def _availability_condition(view: ClusterView, found: Manifest, kind: str, status: str) -> Manifest:
    """Return a Deployment's availability condition, reusing the existing one if its status is unchanged."""
    current = next((c for c in found.get("status", {}).get("conditions") or () if c["type"] == kind), None)
    if current is not None and current["status"] == status:
        return dict(current)
    reason = "MinimumReplicasAvailable" if status == "True" else "MinimumReplicasUnavailable"
    stamp = rfc3339(view.now)
    return {"type": kind, "status": status, "reason": reason, "lastTransitionTime": stamp, "lastUpdateTime": stamp}


def _daemon_set_status(found: Manifest, pods: list[Manifest], wanted: int) -> Manifest:
    """Compute a DaemonSet's status from its active pods and the number of nodes that should run one."""
    ready = sum(is_true(p, "Ready") for p in pods)
    return {
        "currentNumberScheduled": len(pods),
        "desiredNumberScheduled": wanted,
        "numberAvailable": ready,
        "numberMisscheduled": 0,
        "numberReady": ready,
        "updatedNumberScheduled": len(pods),
        "observedGeneration": found["metadata"].get("generation", 1),
    }


def stateful_sets(view: ClusterView) -> Iterator[ApiWrite]:
    """Yield the next pod creations and deletions of each StatefulSet, and a patch if its status has changed.

    A pod that has ended is recreated under the same name. By default each pod waits until the previous one is ready.
    """
    for stateful_set in view.items(STATEFUL_SETS):
        if is_deleted(stateful_set):
            continue
        pods = {p["metadata"]["name"]: p for p in view.owned(PODS, stateful_set)}
        yield from _next_pod_writes(stateful_set, pods)
        active = [p for p in pods.values() if is_active(p)]
        status = counts(stateful_set, active)
        del status["fullyLabeledReplicas"]
        revision = _revision(stateful_set)
        status["updateRevision"] = revision
        status["updatedReplicas"] = sum(p["metadata"].get("labels", {}).get(REVISION) == revision for p in active)
        if changed(stateful_set, status):
            yield put_status(STATEFUL_SETS, stateful_set, status)


def _next_pod_writes(stateful_set: Manifest, pods: dict[str, Manifest]) -> Iterator[ApiWrite]:
    """Yield the writes that bring a StatefulSet's pods, given by name, one step closer to its spec.

    Creates missing pods and deletes ended ones, stopping at the first unready pod unless the policy is Parallel. Then
    deletes the highest-numbered pod that is surplus or has an outdated template.
    """
    name, revision, wanted = stateful_set["metadata"]["name"], _revision(stateful_set), replicas(stateful_set)
    in_order = stateful_set["spec"].get("podManagementPolicy") != "Parallel"
    for number in range(wanted):
        pod = pods.get(f"{name}-{number}")
        if pod is None:
            labels = {"statefulset.kubernetes.io/pod-name": f"{name}-{number}", REVISION: revision}
            labels["apps.kubernetes.io/pod-index"] = str(number)
            yield new_pod(stateful_set, "StatefulSet", {}, {"name": f"{name}-{number}", "labels": labels})
        elif not is_active(pod) and not is_deleted(pod):
            yield remove_pod(pod)
        if in_order and (pod is None or not is_active(pod) or not is_true(pod, "Ready")):
            return
    numbered = sorted(((int(other.rpartition("-")[2]), pod) for other, pod in pods.items()), key=lambda one: -one[0])
    old = (
        pod
        for number, pod in numbered
        if number >= wanted or pod["metadata"].get("labels", {}).get(REVISION) != revision
    )
    last = next(old, None)
    if last is not None and not is_deleted(last):
        yield remove_pod(last)


def _revision(stateful_set: Manifest) -> str:
    text = msgspec.json.encode(stateful_set["spec"]["template"], order="sorted")
    return f"{stateful_set['metadata']['name']}-{hashlib.sha256(text).hexdigest()[:10]}"
