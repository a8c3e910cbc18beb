"""The small endpoints of the simulated API server that do not simply read or write a stored object.

* ``scale`` shows a workload's replica counts as a Scale object, which ``kubectl scale`` reads and writes.
* ``approval`` approves or denies a CertificateSigningRequest.
* ``token`` issues a token for a ServiceAccount.
* The reviews tell a client who it is (``kubectl auth whoami``), and what a user may do (``kubectl auth can-i``).

``request_routing`` authorizes a request before it calls these functions, and stores the objects that they prepare.
"""

from typing import Final

from agent.model.times import rfc3339
from agent.sim.apiserver.authentication import Authenticator
from agent.sim.apiserver.authorization import AccessRequest, Authorizer
from agent.sim.apiserver.http_messages import ApiRequest, ApiResponse, AuthenticatedUser, Clock, json_response
from agent.sim.apiserver.resources import Object, Resource
from agent.sim.apiserver.status_errors import invalid_field
from agent.sim.apiserver.store import StoredObject

_TOKEN_REQUEST: Final = Resource(group="authentication.k8s.io", kind="TokenRequest", plural="tokenrequests")
"""Only used to name the kind in an error."""
_MIN_TOKEN_LIFETIME_SECONDS: Final = 600
_DEFAULT_TOKEN_LIFETIME_SECONDS: Final = 3600
_SCALE_METADATA_FIELDS: Final = ("name", "namespace", "uid", "resourceVersion", "creationTimestamp")


def scale_of(resource: Resource, obj: Object) -> Object:
    """Return the object's Scale: its desired and current replicas, and the ``matchLabels`` of its selector."""
    assert resource.scale is not None
    meta = obj["metadata"]
    selector = (obj.get("spec") or {}).get("selector") or {}
    match_labels = selector.get("matchLabels") or {}
    desired_replicas = _int_at(obj, resource.scale.spec_replicas)
    return {
        "kind": "Scale",
        "apiVersion": "autoscaling/v1",
        "metadata": {field: meta[field] for field in _SCALE_METADATA_FIELDS if field in meta},
        # Like the real server, omit zero replicas in the spec but not in the status.
        "spec": {"replicas": desired_replicas} if desired_replicas else {},
        "status": {
            "replicas": _int_at(obj, resource.scale.status_replicas),
            "selector": ",".join(f"{key}={value}" for key, value in sorted(match_labels.items())),
        },
    }


def _int_at(obj: Object, path: tuple[str, ...]) -> int:
    """Return the integer at the path, or 0 if there is none."""
    value: object = obj
    for field in path:
        value = value.get(field) if isinstance(value, dict) else None
    return value if isinstance(value, int) else 0


def with_scale(resource: Resource, stored: StoredObject, scale: Object) -> Object:
    """Return a copy of the stored object with the Scale's replicas.

    Raises StatusError (422) if the replicas are negative or not an integer.
    """
    assert resource.scale is not None
    obj = stored.copy()
    replicas = (scale.get("spec") or {}).get("replicas", 0)
    if not isinstance(replicas, int) or replicas < 0:
        message = f"Invalid value: {replicas}: must be greater than or equal to 0"
        raise invalid_field(resource, obj["metadata"]["name"], "spec.replicas", message)

    *parent_fields, replicas_field = resource.scale.spec_replicas
    parent = obj
    for field in parent_fields:
        parent = parent.setdefault(field, {})
    parent[replicas_field] = replicas

    # Pass the Scale's version on, so that the update fails with a conflict if the client read an outdated Scale.
    version = (scale.get("metadata") or {}).get("resourceVersion")
    if version:
        obj["metadata"]["resourceVersion"] = version
    return obj


def prepare_approval(authorizer: Authorizer, user: AuthenticatedUser, old: Object, csr: Object, clock: Clock) -> None:
    """Check a write to a certificate request's approval, and reset the status of ``csr`` except for its conditions.

    ``old`` is the stored request. Fills in the conditions' missing times and status. Raises StatusError if the user
    lacks the verb ``approve`` on the signer (403), or if the request is both approved and denied (422).
    """
    _check_may_approve(authorizer, user, old["spec"]["signerName"])

    now = rfc3339(clock())
    conditions = (csr.get("status") or {}).get("conditions") or []
    for condition in conditions:
        condition.setdefault("status", "True")
        for field in ("lastUpdateTime", "lastTransitionTime"):
            if not condition.get(field):
                condition[field] = now

    condition_types = {condition.get("type") for condition in conditions}
    if "Approved" in condition_types and "Denied" in condition_types:
        resource = Resource(group="certificates.k8s.io", kind=old["kind"], plural="certificatesigningrequests")
        message = "Invalid value: Approved and Denied conditions are mutually exclusive"
        raise invalid_field(resource, old["metadata"]["name"], "status.conditions", message)
    csr["status"] = dict(old.get("status") or {}) | {"conditions": conditions}


def _check_may_approve(authorizer: Authorizer, user: AuthenticatedUser, signer: str) -> None:
    """Raise StatusError (403) unless the user may approve for this signer, or for all signers of its domain."""
    domain, _, _ = signer.rpartition("/")
    for_domain = AccessRequest("approve", "certificates.k8s.io", "signers", name=f"{domain}/*")
    for_signer = AccessRequest("approve", "certificates.k8s.io", "signers", name=signer)
    if not authorizer.allows(user, for_domain):
        authorizer.check(user, for_signer)


def handle_token_request(authenticator: Authenticator, account: Object, request: ApiRequest) -> ApiResponse:
    """Respond to a TokenRequest with a new, expiring token for the ServiceAccount.

    Raises StatusError (422) if the requested lifetime is under ten minutes.
    """
    spec = request.object().get("spec") or {}
    seconds = spec.get("expirationSeconds") or _DEFAULT_TOKEN_LIFETIME_SECONDS
    if seconds < _MIN_TOKEN_LIFETIME_SECONDS:
        message = f"Invalid value: {seconds}: may not specify a duration less than 10 minutes"
        raise invalid_field(_TOKEN_REQUEST, "", "spec.expirationSeconds", message)

    token, expires_at = authenticator.issue_token(account, spec.get("audiences") or [], seconds)
    token_request = {
        "kind": "TokenRequest",
        "apiVersion": "authentication.k8s.io/v1",
        "metadata": {"name": account["metadata"]["name"], "namespace": account["metadata"]["namespace"]},
        "spec": spec | {"expirationSeconds": seconds},
        "status": {"token": token, "expirationTimestamp": rfc3339(expires_at)},
    }
    return json_response(token_request, 201)


def handle_review(authorizer: Authorizer, user: AuthenticatedUser, plural: str, request: ApiRequest) -> ApiResponse:
    """Respond to a SelfSubjectReview with the user's identity, or to an access review with the verdict.

    ``plural`` names one of ``discovery.REVIEWS``.
    """
    review = request.object()
    if plural == "selfsubjectreviews":
        user_info: Object = {"username": user.name, "groups": list(user.groups)}
        if user.uid:
            user_info["uid"] = user.uid
        return json_response(review | {"metadata": {}, "status": {"userInfo": user_info}}, 201)

    spec = review.get("spec") or {}
    if plural == "subjectaccessreviews":
        subject = AuthenticatedUser(spec.get("user", ""), tuple(spec.get("groups") or ()))
    else:
        subject = user
    is_allowed = authorizer.allows(subject, _reviewed_access(spec))
    return json_response(review | {"status": {"allowed": is_allowed}}, 201)


def _reviewed_access(spec: Object) -> AccessRequest:
    """Return the access that the spec of an access review asks about."""
    url_attributes = spec.get("nonResourceAttributes")
    if url_attributes:
        return AccessRequest(url_attributes.get("verb", ""), path=url_attributes.get("path", ""))
    attributes = spec.get("resourceAttributes") or {}
    resource_parts = (attributes.get("resource", ""), attributes.get("subresource", ""))
    return AccessRequest(
        verb=attributes.get("verb", ""),
        group=attributes.get("group", ""),
        resource="/".join(part for part in resource_parts if part),
        namespace=attributes.get("namespace", ""),
        name=attributes.get("name", ""),
    )
