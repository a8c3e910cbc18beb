"""Prepares objects for storage as kube-apiserver does, kind by kind: fills in defaults and validates them.

Clients rely on defaults that they never wrote, and tests should fail if Joinery writes an object that a real cluster
would reject. Only the defaults that kubectl, Joinery or the simulated controllers read are set; the API reference has
the rest. The schemas of custom resources are applied by ``schemas``.

``object_writes`` calls these functions. They change the object in place, and raise StatusError if it is invalid. A CRD
may reuse the name of a built-in kind, which is why the tables by kind are not applied to custom resources.
"""

import base64
import re
from collections.abc import Callable
from typing import Any, Final

import msgspec

from agent.model.times import format_micro_time, parse_time, rfc3339
from agent.sim.apiserver.authentication import BOOTSTRAP_SECRET_TYPE, secret_data
from agent.sim.apiserver.certificates import parse_request
from agent.sim.apiserver.http_messages import AuthenticatedUser
from agent.sim.apiserver.initial_objects import SYSTEM_PRIORITIES
from agent.sim.apiserver.resources import Object, Resource
from agent.sim.apiserver.status_errors import bad_request, invalid, invalid_field

_DNS_SUBDOMAIN: Final = re.compile(r"[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*")
_MAX_NAME_LENGTH: Final = 253

_IMMUTABLE_FIELD_BY_KIND: Final = {
    "RoleBinding": ("roleRef",),
    "ClusterRoleBinding": ("roleRef",),
    "Secret": ("type",),
    "Deployment": ("spec", "selector"),
    "ReplicaSet": ("spec", "selector"),
    "StatefulSet": ("spec", "selector"),
    "DaemonSet": ("spec", "selector"),
    "Pod": ("spec", "nodeName"),
    "Node": ("spec", "providerID"),
}
"""For each kind, the path of the one field that cannot be changed once it is set."""

# Each new object gets only a shallow copy of its entry, so the entries must not contain lists or dicts.
_INITIAL_STATUS_BY_KIND: Final[dict[str, Object]] = {
    "Pod": {"phase": "Pending"},
    "Namespace": {"phase": "Active"},
    "PersistentVolume": {"phase": "Pending"},
    "PersistentVolumeClaim": {"phase": "Pending"},
    "Deployment": {},
    "ReplicaSet": {"replicas": 0},
    "StatefulSet": {"replicas": 0},
    "DaemonSet": {"currentNumberScheduled": 0, "numberMisscheduled": 0, "desiredNumberScheduled": 0, "numberReady": 0},
    "Job": {},
    "CertificateSigningRequest": {},
    "PodDisruptionBudget": {"disruptionsAllowed": 0, "currentHealthy": 0, "desiredHealthy": 0, "expectedPods": 0},
}


class _OwnerReferenceShape(msgspec.Struct):
    uid: str
    kind: str
    name: str
    api_version: str = msgspec.field(name="apiVersion", default="")


class _MetadataShape(msgspec.Struct):
    name: str | None = None
    namespace: str | None = None
    labels: dict[str, str | None] | None = None
    annotations: dict[str, str | None] | None = None
    finalizers: list[str] | None = None
    owner_references: list[_OwnerReferenceShape] | None = msgspec.field(name="ownerReferences", default=None)


class _ObjectShape(msgspec.Struct):
    """The types that the server's code takes for granted in an object of any kind. Used only for ``check_shape``."""

    metadata: _MetadataShape = msgspec.field(default_factory=_MetadataShape)
    spec: dict[str, Any] | None = None
    status: dict[str, Any] | None = None


def check_shape(resource: Resource, obj: Object) -> None:
    """Raise StatusError (400) if the object's metadata, spec or status has the wrong type.

    Call this on a client's object before the other functions, which rely on those types.
    """
    try:
        msgspec.convert(obj, _ObjectShape)
    except msgspec.ValidationError as error:
        message = f"{resource.kind} in version {resource.version!r} cannot be handled as a {resource.kind}: {error}"
        raise bad_request(message) from error


def check_name(resource: Resource, name: str) -> None:
    """Raise StatusError (422) if the name is not a DNS subdomain."""
    if resource.group == "rbac.authorization.k8s.io":
        return  # roles and bindings have names such as system:discovery
    if len(name) > _MAX_NAME_LENGTH or not _DNS_SUBDOMAIN.fullmatch(name):
        message = f'Invalid value: "{name}": must be a lowercase RFC 1123 subdomain'
        raise invalid_field(resource, name, "metadata.name", message)


def prepare_by_kind(resource: Resource, obj: Object) -> None:
    """Fill in the defaults of a built-in kind, on every write. Raises StatusError (422) for some invalid fields."""
    prepare = _PREPARE_BY_KIND.get(resource.kind)
    if prepare is not None and not resource.is_custom:
        prepare(resource, obj)


def prepare_new_object(resource: Resource, obj: Object, user: AuthenticatedUser) -> None:
    """Set the server's fields on a new object: its initial status and, for a certificate request, the requester."""
    # A create cannot set the status, except that a kubelet registers its Node together with the status.
    if resource.has_status and resource.kind != "Node":
        obj.pop("status", None)
    initial_status = _INITIAL_STATUS_BY_KIND.get(resource.kind)
    if initial_status is not None and not resource.is_custom:
        obj["status"] = dict(initial_status)

    if resource.kind == "CertificateSigningRequest":
        spec = obj.setdefault("spec", {})
        _check_csr_spec(resource, obj["metadata"]["name"], spec)
        _record_requester(spec, user)


def _check_csr_spec(resource: Resource, name: str, spec: Object) -> None:
    """Raise StatusError (422) if the request is malformed, or the signer or the usages are missing."""
    try:
        parse_request(spec.get("request", ""))
    except (ValueError, TypeError) as error:
        message = f"Invalid value: PEM block type must be CERTIFICATE REQUEST ({error})"
        raise invalid_field(resource, name, "spec.request", message) from error
    violations = [(f"spec.{field}", "Required value") for field in ("signerName", "usages") if not spec.get(field)]
    if violations:
        raise invalid(resource, name, violations)


def _record_requester(csr_spec: Object, user: AuthenticatedUser) -> None:
    csr_spec["username"] = user.name
    csr_spec["groups"] = list(user.groups)
    if user.uid:
        csr_spec["uid"] = user.uid
    if user.extra:
        csr_spec["extra"] = user.extra


def enforce_immutable_fields(resource: Resource, old: Object, obj: Object) -> None:
    """Raise StatusError (422) if the update from ``old`` to ``obj`` changes an immutable field.

    Changes to the spec of a CertificateSigningRequest are silently undone instead.
    """
    if resource.kind == "CertificateSigningRequest":
        obj["spec"] = old["spec"]
    path = _IMMUTABLE_FIELD_BY_KIND.get(resource.kind)
    if path is None or resource.is_custom:
        return
    old_value = _value_at(old, path)
    new_value = _value_at(obj, path)
    if old_value is not None and old_value != new_value:
        message = f'Invalid value: "{new_value}": field is immutable'
        raise invalid_field(resource, obj["metadata"]["name"], ".".join(path), message)


def _value_at(obj: Object, path: tuple[str, ...]) -> Any:  # noqa: ANN401 - any JSON value
    """Return the value at the path, or None if there is none."""
    value: Any = obj
    for field in path:
        value = value.get(field) if isinstance(value, dict) else None
    return value


def _name_of(obj: Object) -> str:
    name: str = obj["metadata"].get("name", "")
    return name


def _prepare_pod(_: Resource, pod: Object) -> None:
    """Fill in a pod's defaults, including its ServiceAccount, priority and default tolerations."""
    spec = pod.setdefault("spec", {})
    _set_pod_spec_defaults(spec)
    spec.setdefault("serviceAccountName", "default")
    # Only the built-in PriorityClasses are looked up.
    spec.setdefault("priority", SYSTEM_PRIORITIES.get(spec.get("priorityClassName", ""), 0))

    # These are added as by the admission plugin DefaultTolerationSeconds.
    tolerations = spec.setdefault("tolerations", [])
    for key in ("node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"):
        if not any(_tolerates_no_execute(toleration, key) for toleration in tolerations):
            tolerations.append({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300})


def _tolerates_no_execute(toleration: Object, taint_key: str) -> bool:
    """Return whether the toleration covers the NoExecute taint with this key. An empty key or effect covers all."""
    return toleration.get("key") in {taint_key, None, ""} and toleration.get("effect") in {"NoExecute", None, ""}


def _set_pod_spec_defaults(spec: Object) -> None:
    """Fill in the defaults that a pod and a pod template share."""
    spec.setdefault("restartPolicy", "Always")
    spec.setdefault("dnsPolicy", "ClusterFirst")
    spec.setdefault("schedulerName", "default-scheduler")
    spec.setdefault("terminationGracePeriodSeconds", 30)
    spec.setdefault("securityContext", {})
    containers = spec.get("containers") or ()
    init_containers = spec.get("initContainers") or ()
    for container in [*containers, *init_containers]:
        _set_container_defaults(container)


def _set_container_defaults(container: Object) -> None:
    resources = container.setdefault("resources", {})
    container.setdefault("imagePullPolicy", "IfNotPresent")
    container.setdefault("terminationMessagePath", "/dev/termination-log")
    container.setdefault("terminationMessagePolicy", "File")
    # A missing request defaults to the limit.
    limits = resources.get("limits")
    if limits:
        resources["requests"] = dict(limits) | (resources.get("requests") or {})
    for port in container.get("ports") or ():
        port.setdefault("protocol", "TCP")


def _prepare_workload(resource: Resource, workload: Object) -> None:
    """Fill in the defaults of a Deployment, ReplicaSet, StatefulSet or DaemonSet, and require a selector."""
    spec = workload.setdefault("spec", {})
    if resource.scale is not None:  # all but DaemonSets
        spec.setdefault("replicas", 1)
    if "template" in spec:
        _set_pod_spec_defaults(spec["template"].setdefault("spec", {}))
    if not spec.get("selector"):
        raise invalid_field(resource, _name_of(workload), "spec.selector", "Required value")

    if resource.kind == "Deployment":
        rolling_update = {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": "25%", "maxSurge": "25%"}}
        spec.setdefault("strategy", rolling_update)
        spec.setdefault("revisionHistoryLimit", 10)
        spec.setdefault("progressDeadlineSeconds", 600)
    elif resource.kind == "StatefulSet" and not spec.get("updateStrategy"):
        # ``kubectl rollout status`` needs this.
        spec["updateStrategy"] = {"type": "RollingUpdate", "rollingUpdate": {"partition": 0}}


def _prepare_job(_: Resource, job: Object) -> None:
    spec = job.setdefault("spec", {})
    spec.setdefault("parallelism", 1)
    spec.setdefault("completions", 1)
    spec.setdefault("backoffLimit", 6)
    spec.setdefault("suspend", False)
    template = spec.setdefault("template", {})
    _set_pod_spec_defaults(template.setdefault("spec", {}))


def _prepare_node(_: Resource, node: Object) -> None:
    node.setdefault("spec", {})
    node["metadata"].setdefault("labels", {})


def _prepare_secret(resource: Resource, secret: Object) -> None:
    """Default a Secret's type and move ``stringData`` into ``data``. Reject a bootstrap token with invalid base64."""
    secret.setdefault("type", "Opaque")
    string_data: dict[str, Any] = secret.pop("stringData", None) or {}
    if string_data:
        encoded = {key: base64.b64encode(text.encode()).decode() for key, text in string_data.items()}
        secret["data"] = (secret.get("data") or {}) | encoded

    # ``secret_data`` also leaves out binary values, which are valid in other types of Secret.
    undecodable_keys = set(secret.get("data") or ()) - set(secret_data(secret))
    if undecodable_keys and secret["type"] == BOOTSTRAP_SECRET_TYPE:
        violations = [(f"data[{key}]", "Invalid value: illegal base64 data") for key in sorted(undecodable_keys)]
        raise invalid(resource, _name_of(secret), violations)


def _prepare_lease(resource: Resource, lease: Object) -> None:
    """Reject a Lease whose duration is not positive or whose times are malformed, and normalize the times."""
    spec = lease.get("spec") or {}
    seconds = spec.get("leaseDurationSeconds")
    if seconds is not None and seconds <= 0:
        message = f"Invalid value: {seconds}: must be greater than 0"
        raise invalid_field(resource, _name_of(lease), "spec.leaseDurationSeconds", message)
    for field in ("acquireTime", "renewTime"):
        _normalize_micro_time(resource, spec, field, path=f"spec.{field}")


def _prepare_event(resource: Resource, event: Object) -> None:
    """Reject an Event that is not in the namespace of its involved object, and normalize its ``eventTime``."""
    involved_namespace = event.setdefault("involvedObject", {}).get("namespace", "")
    # Events about a cluster-scoped object belong in the default namespace.
    required_namespace = involved_namespace or "default"
    if event["metadata"].get("namespace", "") != required_namespace:
        message = f'Invalid value: "{involved_namespace}": does not match event.namespace'
        raise invalid_field(resource, _name_of(event), "involvedObject.namespace", message)
    _normalize_micro_time(resource, event, "eventTime", path="eventTime")


def _normalize_micro_time(resource: Resource, parent: Object, field: str, path: str) -> None:
    """Rewrite ``parent[field]``, if it is set, as a MicroTime with six digits of fraction.

    Raises StatusError (422) for a time without a fraction, which kube-apiserver cannot read either. ``path`` is the
    field's full path, for that error.
    """
    text = parent.get(field)
    if text is None:
        return
    moment = parse_time(text) if "." in text else None
    if moment is None:
        message = f'Invalid value: "{text}": must be a MicroTime such as 2006-01-02T15:04:05.000000Z'
        raise invalid_field(resource, "", path, message)
    parent[field] = format_micro_time(moment)


def _truncate_condition_times(_: Resource, obj: Object) -> None:
    """Cut the times in the object's status conditions to whole seconds, the precision of a ``metav1.Time``."""
    status = obj.get("status") or {}
    for condition in status.get("conditions") or ():
        for field, value in condition.items():
            is_time = field.endswith("Time") and isinstance(value, str)
            moment = parse_time(value) if is_time else None
            if moment is not None:
                condition[field] = rfc3339(moment)


def _prepare_crd(resource: Resource, crd: Object) -> None:
    """Fill in a CRD's defaults. Raises StatusError (422) unless its name is ``PLURAL.GROUP``."""
    spec = crd["spec"]
    names = spec["names"]
    names.setdefault("singular", names["kind"].lower())
    names.setdefault("listKind", f"{names['kind']}List")
    spec.setdefault("conversion", {"strategy": "None"})

    required_name = f"{names['plural']}.{spec['group']}"
    if crd["metadata"].get("name") != required_name:
        message = f'Invalid value: must be spec.names.plural+"."+spec.group, which is {required_name}'
        raise invalid_field(resource, _name_of(crd), "metadata.name", message)


_PREPARE_BY_KIND: Final[dict[str, Callable[[Resource, Object], None]]] = {
    "Pod": _prepare_pod,
    "Node": _prepare_node,
    "Secret": _prepare_secret,
    "Lease": _prepare_lease,
    "Event": _prepare_event,
    "Deployment": _prepare_workload,
    "ReplicaSet": _prepare_workload,
    "StatefulSet": _prepare_workload,
    "DaemonSet": _prepare_workload,
    "Job": _prepare_job,
    "CustomResourceDefinition": _prepare_crd,
    "CertificateSigningRequest": _truncate_condition_times,
}
