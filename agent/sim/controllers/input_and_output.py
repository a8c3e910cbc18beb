"""The input and output of controllers (``ClusterView`` and ``ApiWrite``), and functions for reading manifests."""

from collections.abc import Iterator
from datetime import datetime
from typing import Any, Final, Literal

import msgspec

from agent.kube.watcher import WatchedResource
from agent.sim.machines.environment import kind, machine_kinds

Manifest = dict[str, Any]

DEPLOYMENTS: Final = "deployments"
REPLICA_SETS: Final = "replicasets"
STATEFUL_SETS: Final = "statefulsets"
DAEMON_SETS: Final = "daemonsets"
BUDGETS: Final = "poddisruptionbudgets"
LEASES: Final = "leases"
_APPS: Final = "/apis/apps/v1"


class ClusterView(msgspec.Struct, frozen=True):
    """Every object of each kind, as it was at ``now``."""

    now: datetime
    objects: dict[str, tuple[Manifest, ...]]

    def items(self, name: str) -> tuple[Manifest, ...]:
        """Return all objects of one kind, such as ``pods``."""
        return self.objects.get(name, ())

    def owned(self, name: str, owner: Manifest) -> Iterator[Manifest]:
        """Yield the objects of one kind whose controller is ``owner``."""
        uid = owner["metadata"]["uid"]
        return (o for o in self.items(name) if (c := controller_of(o)) is not None and c["uid"] == uid)


class ApiWrite(msgspec.Struct, frozen=True):
    """One call to the API server. ``kind`` is the cached kind of the object written; it is empty for a binding."""

    verb: Literal["create", "patch", "delete"]
    kind: str
    path: str
    body: Manifest = {}
    uid: str = ""
    grace_seconds: int | None = None


def kinds() -> tuple[WatchedResource, ...]:
    """Return the kinds that the controllers watch."""
    return (
        *machine_kinds(),
        kind(DEPLOYMENTS, f"{_APPS}/deployments"),
        kind(REPLICA_SETS, f"{_APPS}/replicasets"),
        kind(STATEFUL_SETS, f"{_APPS}/statefulsets"),
        kind(DAEMON_SETS, f"{_APPS}/daemonsets"),
        kind(BUDGETS, "/apis/policy/v1/poddisruptionbudgets"),
        kind(LEASES, "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"),
    )


def path_of(name: str, found: Manifest) -> str:
    """Return the API path of a workload or PodDisruptionBudget. ``name`` is its kind, such as ``deployments``."""
    group = "/apis/policy/v1" if name == BUDGETS else _APPS
    metadata = found["metadata"]
    return f"{group}/namespaces/{metadata['namespace']}/{name}/{metadata['name']}"


def collection(name: str, namespace: str) -> str:
    """Return the API path at which workloads of one kind, such as ``deployments``, are created in a namespace."""
    return f"{_APPS}/namespaces/{namespace}/{name}"


def controller_of(found: Manifest) -> Manifest | None:
    """Return the owner reference to the object's controller, or None if it has none."""
    owners = found["metadata"].get("ownerReferences") or ()
    return next((o for o in owners if o.get("controller")), None)


def owner_reference(owner: Manifest, api_version: str, name: str) -> Manifest:
    """Return an owner reference that names ``owner`` as the controller. ``name`` is the owner's kind."""
    metadata = owner["metadata"]
    return {
        "apiVersion": api_version,
        "kind": name,
        "name": metadata["name"],
        "uid": metadata["uid"],
        "controller": True,
        "blockOwnerDeletion": True,
    }


def is_deleted(found: Manifest) -> bool:
    """Return whether the object is being deleted."""
    return bool(found["metadata"].get("deletionTimestamp"))


def is_true(found: Manifest, condition: str) -> bool:
    """Return whether the object has this status condition with the status True."""
    conditions = found.get("status", {}).get("conditions") or ()
    return any(c["type"] == condition and c["status"] == "True" for c in conditions)


def is_active(pod: Manifest) -> bool:
    """Return whether the pod is neither finished nor being deleted."""
    return not is_deleted(pod) and pod.get("status", {}).get("phase") not in {"Succeeded", "Failed"}


def changed(found: Manifest, status: Manifest) -> bool:
    """Return whether any field of ``status`` differs from the object's current status."""
    current = found.get("status") or {}
    return any(current.get(key) != value for key, value in status.items())
