"""Eviction and binding of pods (kubernetes.io/docs/concepts/scheduling-eviction/api-eviction)."""

from typing import Any, Final

from agent.model.times import rfc3339
from agent.sim.apiserver.http_messages import ApiRequest, AuthenticatedUser, Clock, RequestTarget
from agent.sim.apiserver.object_writes import ObjectWriter
from agent.sim.apiserver.resources import BY_KIND, POD, Object
from agent.sim.apiserver.selectors import selects
from agent.sim.apiserver.status_errors import StatusError, bad_request, conflict, internal
from agent.sim.apiserver.store import RevisionStore, StoredObject

_BUDGET: Final = BY_KIND["PodDisruptionBudget"]
_PROCESSING_SECONDS: Final = 10


class PodSubresources:
    """Implements the eviction and binding subresources of pods."""

    def __init__(self, store: RevisionStore, clock: Clock, objects: ObjectWriter) -> None:
        self._store = store
        self._clock = clock
        self._objects = objects

    def evict(self, target: RequestTarget, request: ApiRequest, user: AuthenticatedUser) -> Object:
        """Delete a pod and return a success Status. Raises a refusal (429) if its PodDisruptionBudget forbids it."""
        body = request.object()
        options = dict(body.get("deleteOptions") or {})
        pod = self._objects.stored(target)
        conditions = options.get("preconditions") or {}
        self._objects.check_preconditions(POD, pod, conditions.get("uid"), conditions.get("resourceVersion"))
        if not self._is_exempt_from_budgets(pod):
            self._charge_budget(pod, request)
        self._objects.delete(target, options, user, request)
        return success(target)

    def bind(self, target: RequestTarget, request: ApiRequest) -> Object:
        """Assign a pod to the node named in the request and return a success Status.

        Raises a refusal (409) if the pod already has a node or is being deleted.
        """
        node = (request.object().get("target") or {}).get("name")
        if not node:
            raise bad_request("target.name: Required value")
        pod = self._objects.stored(target).copy()
        assigned = pod["spec"].get("nodeName")
        if assigned:
            raise conflict(POD, target.name, f"pod {target.name} is already assigned to node {assigned!r}")
        if "deletionTimestamp" in pod["metadata"]:
            raise conflict(POD, target.name, f"pod {target.name} is being deleted, cannot be assigned to a host")
        pod["spec"]["nodeName"] = node
        now = rfc3339(self._clock())
        scheduled = {"type": "PodScheduled", "status": "True", "lastProbeTime": None, "lastTransitionTime": now}
        kept = [c for c in pod["status"].get("conditions") or () if c["type"] != "PodScheduled"]
        pod["status"]["conditions"] = [*kept, scheduled]
        if not request.dry:
            self._store.put(POD.store, pod)
        return success(target)

    def _is_exempt_from_budgets(self, pod: StoredObject) -> bool:
        """Return whether the pod may be evicted regardless of budgets: it is pending, finished or being deleted."""
        phase = (pod.object.get("status") or {}).get("phase")
        return phase in {"Succeeded", "Failed", "Pending"} or "deletionTimestamp" in pod.object["metadata"]

    def _charge_budget(self, pod: StoredObject, request: ApiRequest) -> None:
        """Count the eviction against the pod's PodDisruptionBudget, if it has one.

        Raises a refusal if the budget forbids the eviction (429) or if several budgets select the pod (500).
        """
        meta = pod.object["metadata"]
        labels = meta.get("labels") or {}
        budgets = [
            s
            for s in self._store.all(_BUDGET.store, meta["namespace"])
            if selects((s.object.get("spec") or {}).get("selector"), labels)
        ]
        if len(budgets) > 1:
            raise internal(
                "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support."
            )
        for budget in budgets:
            self._use_disruption(budget, pod, request)

    def _use_disruption(self, budget: StoredObject, pod: StoredObject, request: ApiRequest) -> None:
        """Use up one of the budget's allowed disruptions for the pod, unless the pod is unready and may go anyway.

        Raises a refusal (429) if none is left or the budget's status is out of date. A dry run only checks.
        """
        obj = budget.copy()
        status = obj.setdefault("status", {})
        if not _is_ready(pod.object) and _may_evict_unready(obj):
            return
        name = obj["metadata"]["name"]
        if status.get("observedGeneration", 0) < obj["metadata"]["generation"]:
            cause = f"The disruption budget {name} is still being processed by the server."
            raise _budget_refusal(cause, _PROCESSING_SECONDS)
        if status.get("disruptionsAllowed", 0) <= 0:
            desired, current = status.get("desiredHealthy", 0), status.get("currentHealthy", 0)
            raise _budget_refusal(
                f"The disruption budget {name} needs {desired} healthy pods and has {current} currently"
            )
        if request.dry:
            return
        status["disruptionsAllowed"] -= 1
        gone = status.setdefault("disruptedPods", {})
        gone[pod.object["metadata"]["name"]] = rfc3339(self._clock())
        self._store.put(_BUDGET.store, obj)


def success(target: RequestTarget, uid: str = "") -> Object:
    """Return a Status object that reports success for the target."""
    details: dict[str, Any] = {"name": target.name, "kind": target.resource.plural}
    details |= {"group": target.resource.group} if target.resource.group else {}
    details |= {"uid": uid} if uid else {}
    return {"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "details": details}


def _budget_refusal(cause: str, retry_after_seconds: int | None = None) -> StatusError:
    text = "Cannot evict pod as it would violate the pod's disruption budget."
    details = {"causes": [{"reason": "DisruptionBudget", "message": cause}]}
    return StatusError(429, "TooManyRequests", text, details=details, retry_after_seconds=retry_after_seconds)


def _is_ready(pod: Object) -> bool:
    conditions = (pod.get("status") or {}).get("conditions") or ()
    return any(c["type"] == "Ready" and c["status"] == "True" for c in conditions)


def _may_evict_unready(budget: Object) -> bool:
    """Return whether an unready pod may be evicted without using up the budget.

    It may if ``unhealthyPodEvictionPolicy`` is AlwaysAllow, or if the budget has all the healthy pods it needs.
    """
    if budget["spec"].get("unhealthyPodEvictionPolicy") == "AlwaysAllow":
        return True
    status = budget["status"]
    desired = status.get("desiredHealthy", 0)
    return bool(desired > 0 and status.get("currentHealthy", 0) >= desired)
