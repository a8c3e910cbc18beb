"""The scale, approval and token subresources, and the reviews of a user's identity and access."""

from typing import Final

from agent.model.times import rfc3339
from agent.sim.apiserver.authentication import Authenticator
from agent.sim.apiserver.authorization import AccessRequest, Authorizer
from agent.sim.apiserver.http_messages import ApiRequest, ApiResponse, AuthenticatedUser, Clock, answer
from agent.sim.apiserver.resources import Object, Resource
from agent.sim.apiserver.status_errors import invalid
from agent.sim.apiserver.store import StoredObject

_TOKEN_REQUEST: Final = Resource(group="authentication.k8s.io", kind="TokenRequest", plural="tokenrequests")
_SHORTEST_SECONDS: Final = 600
_DEFAULT_SECONDS: Final = 3600


def scale_of(resource: Resource, obj: Object) -> Object:
    """Return the object's Scale: its desired and current replicas and its selector."""
    assert resource.scale is not None
    meta = obj["metadata"]
    kept = ("name", "namespace", "uid", "resourceVersion", "creationTimestamp")
    selector = ((obj.get("spec") or {}).get("selector") or {}).get("matchLabels") or {}
    return {
        "kind": "Scale",
        "apiVersion": "autoscaling/v1",
        "metadata": {k: meta[k] for k in kept if k in meta},
        # Like the real server, omit zero replicas in the spec but not in the status.
        "spec": {"replicas": replicas} if (replicas := _int_at(obj, resource.scale.spec)) else {},
        "status": {
            "replicas": _int_at(obj, resource.scale.status),
            "selector": ",".join(f"{k}={v}" for k, v in sorted(selector.items())),
        },
    }


def scaled(resource: Resource, stored: StoredObject, scale: Object) -> Object:
    """Return a copy of the stored object with the Scale's replicas and, if it has one, its resourceVersion.

    Raises a refusal (422) if the replicas are negative or not an integer.
    """
    assert resource.scale is not None
    obj = stored.copy()
    replicas = (scale.get("spec") or {}).get("replicas", 0)
    if not isinstance(replicas, int) or replicas < 0:
        fault = ("spec.replicas", f"Invalid value: {replicas}: must be greater than or equal to 0")
        raise invalid(resource, obj["metadata"]["name"], [fault])
    holder = obj
    for step in resource.scale.spec[:-1]:
        holder = holder.setdefault(step, {})
    holder[resource.scale.spec[-1]] = replicas
    version = (scale.get("metadata") or {}).get("resourceVersion")
    if version:
        obj["metadata"]["resourceVersion"] = version
    return obj


def prepare_approval(authorizer: Authorizer, user: AuthenticatedUser, old: Object, obj: Object, clock: Clock) -> None:
    """Check a write to a certificate request's approval, and reset the status of ``obj`` except for its conditions.

    Fills in the conditions' missing times and status. Raises a refusal if the user lacks the verb ``approve`` on the
    signer (403), or if the request is both approved and denied (422).
    """
    signer = old["spec"]["signerName"]
    wide = f"{signer.rpartition('/')[0]}/*"
    attempts = [AccessRequest("approve", "certificates.k8s.io", "signers", "", name) for name in (signer, wide)]
    if not authorizer.allows(user, attempts[1]):
        authorizer.check(user, attempts[0])
    now = rfc3339(clock())
    given = (obj.get("status") or {}).get("conditions") or []
    for condition in given:
        condition.setdefault("status", "True")
        for field in ("lastUpdateTime", "lastTransitionTime"):
            if not condition.get(field):
                condition[field] = now
    kinds = {c.get("type") for c in given}
    if {"Approved", "Denied"} <= kinds:
        fault = ("status.conditions", "Invalid value: Approved and Denied conditions are mutually exclusive")
        raise invalid(_csr_resource(old), old["metadata"]["name"], [fault])
    obj["status"] = dict(old.get("status") or {}) | {"conditions": given}


def _csr_resource(old: Object) -> Resource:
    return Resource(group="certificates.k8s.io", kind=old["kind"], plural="certificatesigningrequests")


def token(authenticator: Authenticator, account: Object, request: ApiRequest) -> ApiResponse:
    """Answer a TokenRequest with a new, expiring token for the ServiceAccount.

    Raises a refusal (422) if the requested lifetime is under ten minutes.
    """
    body = request.object()
    spec = body.get("spec") or {}
    seconds = spec.get("expirationSeconds") or _DEFAULT_SECONDS
    if seconds < _SHORTEST_SECONDS:
        fault = f"Invalid value: {seconds}: may not specify a duration less than 10 minutes"
        raise invalid(_TOKEN_REQUEST, "", [("spec.expirationSeconds", fault)])
    text, ends = authenticator.issue(account, spec.get("audiences") or [], seconds)
    granted = {"token": text, "expirationTimestamp": rfc3339(ends)}
    identity = {"kind": "TokenRequest", "apiVersion": "authentication.k8s.io/v1"}
    meta = {"name": account["metadata"]["name"], "namespace": account["metadata"]["namespace"]}
    return answer(identity | {"metadata": meta, "spec": spec | {"expirationSeconds": seconds}, "status": granted}, 201)


def review(authorizer: Authorizer, user: AuthenticatedUser, kind: str, request: ApiRequest) -> ApiResponse:
    """Answer a SelfSubjectReview with the user's identity, or an access review with whether the access is allowed."""
    body = request.object()
    if kind == "selfsubjectreviews":
        info: Object = {"username": user.name, "groups": list(user.groups)}
        info |= {"uid": user.uid} if user.uid else {}
        return answer(body | {"metadata": {}, "status": {"userInfo": info}}, 201)
    spec = body.get("spec") or {}
    if kind == "subjectaccessreviews":
        user = AuthenticatedUser(spec.get("user", ""), tuple(spec.get("groups") or ()))
    allowed = authorizer.allows(user, _reviewed_attempt(spec))
    return answer(body | {"status": {"allowed": allowed}}, 201)


def _reviewed_attempt(spec: Object) -> AccessRequest:
    """Return the action that the spec of an access review asks about."""
    plain = spec.get("nonResourceAttributes")
    if plain:
        return AccessRequest(plain.get("verb", ""), path=plain.get("path", ""))
    asked = spec.get("resourceAttributes") or {}
    resource = "/".join(part for part in (asked.get("resource", ""), asked.get("subresource", "")) if part)
    return AccessRequest(
        asked.get("verb", ""), asked.get("group", ""), resource, asked.get("namespace", ""), asked.get("name", "")
    )


def _int_at(obj: Object, path: tuple[str, ...]) -> int:
    """Return the integer at the path, or 0 if there is none."""
    value: object = obj
    for step in path:
        value = value.get(step) if isinstance(value, dict) else None
    return value if isinstance(value, int) else 0
