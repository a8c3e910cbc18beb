"""The eviction and binding subresources of pods in the simulated API server.

An eviction is a deletion that the pod's PodDisruptionBudget (PDB) may reject. Like kube-apiserver, this module does not
count healthy pods itself: it trusts the PDB's status, which a controller in ``agent.sim.controllers`` writes. A binding
is how a scheduler assigns a pod to a node.

Source: kubernetes.io/docs/concepts/scheduling-eviction/api-eviction.
"""

from typing import Any, Final

from agent.model.times import rfc3339
from agent.sim.apiserver.http_messages import ApiRequest, AuthenticatedUser, Clock, RequestTarget
from agent.sim.apiserver.object_writes import ObjectWriter, check_preconditions, is_dry_run_deletion
from agent.sim.apiserver.resources import BY_KIND, POD, Object
from agent.sim.apiserver.selectors import label_selector_matches
from agent.sim.apiserver.status_errors import StatusError, bad_request, conflict, internal_error
from agent.sim.apiserver.store import RevisionStore, StoredObject

_PDB: Final = BY_KIND["PodDisruptionBudget"]
_STALE_PDB_RETRY_SECONDS: Final = 10
"""The Retry-After of an eviction that is rejected because the PDB's status is older than its spec."""


class PodSubresources:
    """Handles evictions and bindings. Call its methods with the store's lock held."""

    def __init__(self, store: RevisionStore, clock: Clock, writer: ObjectWriter) -> None:
        self._store = store
        self._clock = clock
        self._writer = writer

    def evict(self, target: RequestTarget, request: ApiRequest, user: AuthenticatedUser) -> Object:
        """Delete a pod and return a success Status.

        Raises StatusError if its PDB forbids the eviction (429), or if several PDBs select it (500).
        """
        eviction = request.object()
        options = dict(eviction.get("deleteOptions") or {})
        pod = self._writer.get_existing(target)
        # ``delete`` checks these too, but by then one of the PDB's allowed disruptions would be used up.
        preconditions = options.get("preconditions") or {}
        check_preconditions(POD, pod, preconditions.get("uid"), preconditions.get("resourceVersion"))

        if not _is_exempt_from_pdbs(pod.object):
            pdb = self._pdb_of(pod.object)
            if pdb is not None:
                self._use_allowed_disruption(pdb, pod.object, is_dry_run=is_dry_run_deletion(options, request))
        self._writer.delete(target, options, user, request)
        return success_status(target)

    def bind(self, target: RequestTarget, request: ApiRequest) -> Object:
        """Assign a pod to the node named in the request and return a success Status.

        Raises StatusError (409) if the pod already has a node or is being deleted.
        """
        binding = request.object()
        node_name = (binding.get("target") or {}).get("name")
        if not node_name:
            raise bad_request("target.name: Required value")
        pod = self._writer.get_existing(target).copy()
        assigned_node = pod["spec"].get("nodeName")
        if assigned_node:
            raise conflict(POD, target.name, f"pod {target.name} is already assigned to node {assigned_node!r}")
        if "deletionTimestamp" in pod["metadata"]:
            raise conflict(POD, target.name, f"pod {target.name} is being deleted, cannot be assigned to a host")

        pod["spec"]["nodeName"] = node_name
        now = rfc3339(self._clock())
        scheduled = {"type": "PodScheduled", "status": "True", "lastProbeTime": None, "lastTransitionTime": now}
        conditions = pod["status"].get("conditions") or ()
        other_conditions = [condition for condition in conditions if condition["type"] != "PodScheduled"]
        pod["status"]["conditions"] = [*other_conditions, scheduled]
        if not request.is_dry_run:
            # ``ObjectWriter.update`` cannot change the spec and the status in one write.
            self._store.put(POD.collection, pod)
        return success_status(target)

    def _pdb_of(self, pod: Object) -> StoredObject | None:
        """Return the PDB that selects the pod, or None if none does. Raises StatusError (500) if several do."""
        meta = pod["metadata"]
        labels = meta.get("labels") or {}
        pdbs = []
        for pdb in self._store.all(_PDB.collection, meta["namespace"]):
            selector = (pdb.object.get("spec") or {}).get("selector")
            if label_selector_matches(selector, labels):
                pdbs.append(pdb)
        if len(pdbs) > 1:
            raise internal_error(
                "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support."
            )
        return pdbs[0] if pdbs else None

    def _use_allowed_disruption(self, stored_pdb: StoredObject, pod: Object, *, is_dry_run: bool) -> None:
        """Use up one of the PDB's allowed disruptions, unless the pod is unready and may be evicted anyway.

        Raises StatusError (429) if none is left or the PDB's status is out of date. A dry run only checks.
        """
        pdb = stored_pdb.copy()
        status = pdb.setdefault("status", {})  # ``_may_evict_unready_pod`` needs this key
        if not _is_ready(pod) and _may_evict_unready_pod(pdb):
            return

        name = pdb["metadata"]["name"]
        if status.get("observedGeneration", 0) < pdb["metadata"]["generation"]:
            cause = f"The disruption budget {name} is still being processed by the server."
            raise _pdb_violation_error(cause, _STALE_PDB_RETRY_SECONDS)
        if status.get("disruptionsAllowed", 0) <= 0:
            desired = status.get("desiredHealthy", 0)
            current = status.get("currentHealthy", 0)
            cause = f"The disruption budget {name} needs {desired} healthy pods and has {current} currently"
            raise _pdb_violation_error(cause)
        if is_dry_run:
            return

        # Record the eviction at once, so that a second one cannot use the same allowance before the controller runs.
        status["disruptionsAllowed"] -= 1
        disrupted_pods = status.setdefault("disruptedPods", {})
        disrupted_pods[pod["metadata"]["name"]] = rfc3339(self._clock())
        self._store.put(_PDB.collection, pdb)


def success_status(target: RequestTarget, uid: str = "") -> Object:
    """Return a Status object that reports success for the target, which may be of any kind."""
    details: dict[str, Any] = {"name": target.name, "kind": target.resource.plural}
    if target.resource.group:
        details["group"] = target.resource.group
    if uid:
        details["uid"] = uid
    return {"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "details": details}


def _pdb_violation_error(cause: str, retry_after_seconds: int | None = None) -> StatusError:
    message = "Cannot evict pod as it would violate the pod's disruption budget."
    details = {"causes": [{"reason": "DisruptionBudget", "message": cause}]}
    return StatusError(429, "TooManyRequests", message, details=details, retry_after_seconds=retry_after_seconds)


def _is_exempt_from_pdbs(pod: Object) -> bool:
    """Return whether the pod may be evicted regardless of PDBs: it is pending, finished or being deleted."""
    phase = (pod.get("status") or {}).get("phase")
    return phase in {"Succeeded", "Failed", "Pending"} or "deletionTimestamp" in pod["metadata"]


def _is_ready(pod: Object) -> bool:
    conditions = (pod.get("status") or {}).get("conditions") or ()
    return any(condition["type"] == "Ready" and condition["status"] == "True" for condition in conditions)


def _may_evict_unready_pod(pdb: Object) -> bool:
    """Return whether an unready pod may be evicted without using up one of the PDB's allowed disruptions.

    It may if ``unhealthyPodEvictionPolicy`` is AlwaysAllow, or if the PDB has all the healthy pods it needs.
    """
    if pdb["spec"].get("unhealthyPodEvictionPolicy") == "AlwaysAllow":
        return True
    status = pdb["status"]
    desired: int = status.get("desiredHealthy", 0)
    current: int = status.get("currentHealthy", 0)
    return desired > 0 and current >= desired
