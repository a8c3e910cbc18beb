"""What the sandbox's simulated Kubernetes controllers read and return, and their helpers for reading objects.

A controller does no I/O, so that it can be tested without an API server. It receives a ``ClusterView``, and yields an
``ApiWrite`` for each change that it wants. ``loop`` builds the view and sends the writes.

A *resource* here is the lowercase plural name of a kind, as in an API path: ``replicasets`` for the kind ReplicaSet.
"""

from collections.abc import Iterator
from datetime import datetime
from typing import Any, Final, Literal

import msgspec

from agent.kube.watcher import WatchedResource
from agent.sim.machines.environment import pod_and_node_resources, watched_as_dicts

Manifest = dict[str, Any]
"""A Kubernetes object, or a part of one, as decoded JSON."""

# The resources. ``PODS`` and ``NODES`` are in ``agent.sim.machines.environment``.
DEPLOYMENTS: Final = "deployments"
REPLICA_SETS: Final = "replicasets"
STATEFUL_SETS: Final = "statefulsets"
DAEMON_SETS: Final = "daemonsets"
PDBS: Final = "poddisruptionbudgets"
LEASES: Final = "leases"

POD_BINDING: Final = ""
"""The ``ApiWrite.kind`` of a pod's Binding. It names no resource, because Bindings are not stored or cached."""

_APPS_API: Final = "/apis/apps/v1"


class ClusterView(msgspec.Struct, frozen=True):
    """The cluster's objects as they were at ``now``. They are shared with the watch cache, so do not modify them."""

    now: datetime
    objects: dict[str, tuple[Manifest, ...]]
    """The objects of all namespaces, by resource."""

    def items(self, resource: str) -> tuple[Manifest, ...]:
        """Return all objects of a resource. There are none if it is not one of ``watched_resources``."""
        return self.objects.get(resource, ())

    def owned_by(self, resource: str, owner: Manifest) -> Iterator[Manifest]:
        """Yield the objects of a resource whose controller is ``owner``."""
        owner_uid = owner["metadata"]["uid"]
        return (manifest for manifest in self.items(resource) if controller_uid(manifest) == owner_uid)


class ApiWrite(msgspec.Struct, frozen=True):
    """One request to the API server."""

    verb: Literal["create", "patch", "delete"]
    kind: str
    """The resource under which the response is cached: one of ``watched_resources``, or ``POD_BINDING``."""
    path: str
    body: Manifest = {}
    """The object to create, or the JSON merge patch. A deletion has none."""
    uid: str = ""
    """For a deletion, the UID that the object must have. This protects a newer object of the same name."""
    grace_seconds: int | None = None
    """For a deletion, the grace period. None means the object's own."""


def watched_resources() -> tuple[WatchedResource, ...]:
    """Return the resources that a ``ClusterView`` contains."""
    return (
        *pod_and_node_resources(),  # pods and nodes
        watched_as_dicts(DEPLOYMENTS, f"{_APPS_API}/deployments"),
        watched_as_dicts(REPLICA_SETS, f"{_APPS_API}/replicasets"),
        watched_as_dicts(STATEFUL_SETS, f"{_APPS_API}/statefulsets"),
        watched_as_dicts(DAEMON_SETS, f"{_APPS_API}/daemonsets"),
        watched_as_dicts(PDBS, "/apis/policy/v1/poddisruptionbudgets"),
        watched_as_dicts(LEASES, "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"),
    )


def object_path(resource: str, manifest: Manifest) -> str:
    """Return the API path of a workload or a PodDisruptionBudget. It is wrong for any other resource."""
    api_prefix = "/apis/policy/v1" if resource == PDBS else _APPS_API
    metadata = manifest["metadata"]
    return f"{api_prefix}/namespaces/{metadata['namespace']}/{resource}/{metadata['name']}"


def collection_path(resource: str, namespace: str) -> str:
    """Return the API path at which workloads of a resource, such as ``DEPLOYMENTS``, are created in a namespace."""
    return f"{_APPS_API}/namespaces/{namespace}/{resource}"


def controller_of(manifest: Manifest) -> Manifest | None:
    """Return the owner reference to the object's controller, or None if it has none."""
    for reference in manifest["metadata"].get("ownerReferences") or ():
        if reference.get("controller"):
            controller: Manifest = reference
            return controller
    return None


def controller_uid(manifest: Manifest) -> str | None:
    """Return the UID of the object's controller, or None if it has none."""
    controller = controller_of(manifest)
    return None if controller is None else controller.get("uid")


def owner_reference(owner: Manifest, api_version: str, owner_kind: str) -> Manifest:
    """Return an owner reference that names ``owner`` as the controller."""
    metadata = owner["metadata"]
    return {
        "apiVersion": api_version,
        "kind": owner_kind,
        "name": metadata["name"],
        "uid": metadata["uid"],
        "controller": True,
        "blockOwnerDeletion": True,
    }


def is_terminating(manifest: Manifest) -> bool:
    return bool(manifest["metadata"].get("deletionTimestamp"))


def find_condition(manifest: Manifest, condition_type: str) -> Manifest | None:
    """Return the object's status condition of this type, or None if it has none."""
    conditions = manifest.get("status", {}).get("conditions") or ()
    return next((condition for condition in conditions if condition["type"] == condition_type), None)


def is_condition_true(manifest: Manifest, condition_type: str) -> bool:
    """Return whether the object has a status condition of this type with the status True."""
    conditions = manifest.get("status", {}).get("conditions") or ()
    return any(condition["type"] == condition_type and condition["status"] == "True" for condition in conditions)


def is_active(pod: Manifest) -> bool:
    """Return whether the pod is neither terminating nor finished."""
    return not is_terminating(pod) and pod.get("status", {}).get("phase") not in {"Succeeded", "Failed"}


def is_status_outdated(manifest: Manifest, new_status: Manifest) -> bool:
    """Return whether any field of ``new_status`` differs from the object's status. Its other fields are ignored.

    A controller patches a status only if this is true. Otherwise it would send the same patch in every round.
    """
    current_status = manifest.get("status") or {}
    return any(current_status.get(key) != value for key, value in new_status.items())
