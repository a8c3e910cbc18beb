"""Writes and deletes objects of any kind (``ObjectWriter``), and reacts to that (``ControllerManagerEffects``).

The two classes call each other: a write causes reactions, and most reactions are writes themselves.

Source: kubernetes.io/docs/reference/using-api/api-concepts and the generic registry of kube-apiserver.
"""

import random
import uuid
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any, Final

from agent.model.times import parse_time, rfc3339
from agent.sim.apiserver import defaults_and_validation, schemas
from agent.sim.apiserver.authentication import BOOTSTRAP_TYPE, secret_data, signature
from agent.sim.apiserver.authorization import AccessRequest, Authorizer
from agent.sim.apiserver.certificates import CertificateAuthority
from agent.sim.apiserver.http_messages import ADMIN, ApiRequest, AuthenticatedUser, Clock, RequestTarget
from agent.sim.apiserver.resources import (
    BUILT_IN,
    CONFIG_MAP,
    CRD,
    NAMESPACE,
    SERVICE_ACCOUNT,
    Object,
    Resource,
    resources_of_crd,
)
from agent.sim.apiserver.status_errors import StatusError, already_exists, bad_request, conflict, invalid, not_found
from agent.sim.apiserver.store import RevisionStore, StoredObject, key_of

FOREGROUND: Final = "foregroundDeletion"
_SUFFIX: Final = "bcdfghjklmnpqrstvwxz2456789"
"""The characters that Kubernetes uses in generated names: no vowels and no look-alikes."""
_SERVER_SET: Final = ("uid", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds", "generation")
KUBELET_SIGNER: Final = "kubernetes.io/kube-apiserver-client-kubelet"
SIGNERS: Final = (KUBELET_SIGNER, "kubernetes.io/kube-apiserver-client")
_SIGNATURE: Final = "jws-kubeconfig-"
_REACTION: Final = ApiRequest("PUT", "")
"""The request under which reactions write. It is never a dry run."""


class ObjectWriter:
    """Validates writes and applies them to the store. Call its methods with the store's lock held."""

    def __init__(
        self, store: RevisionStore, clock: Clock, authority: CertificateAuthority, seed: int | None = None
    ) -> None:
        self._store = store
        self._clock = clock
        self.reactions = ControllerManagerEffects(self, store, clock, authority)
        self._random = random.Random(seed)  # noqa: S311 - names and UIDs are no secrets

    def stored(self, target: RequestTarget) -> StoredObject:
        """Return the target's stored object. Raises a refusal (404) if it does not exist."""
        found = self._store.get(target.resource.store, (target.namespace, target.name))
        if found is None:
            raise not_found(target.resource, target.name)
        return found

    def create(self, target: RequestTarget, obj: Object, user: AuthenticatedUser, request: ApiRequest) -> StoredObject:
        """Validate a new object, fill in its defaults and server-set metadata, store it and return it.

        Modifies ``obj``. Raises a refusal if it is invalid, already exists, or its namespace is missing.
        """
        resource = target.resource
        self._check_identity(target, obj)
        meta = obj["metadata"]
        if meta.pop("resourceVersion", ""):
            # The real API server also answers this with a 500.
            raise StatusError(500, "", "resourceVersion should not be set on objects to be created")
        for field in (*_SERVER_SET, "managedFields", "selfLink"):
            meta.pop(field, None)
        if not meta.get("name"):
            self._generate_name(resource, meta)
        defaults_and_validation.check_name(resource, meta["name"])
        if resource.namespaced and self._store.get("namespaces", ("", target.namespace)) is None:
            raise not_found(NAMESPACE, target.namespace)
        self._default_and_validate(resource, obj, request)
        defaults_and_validation.prepare_new_object(resource, obj, user)
        if self._store.get(resource.store, key_of(obj)) is not None:
            raise already_exists(resource, meta["name"])
        meta["uid"] = str(uuid.UUID(int=self._random.getrandbits(128), version=4))
        meta["creationTimestamp"] = rfc3339(self._clock())
        if resource.generation:
            meta["generation"] = 1
        if resource.schema is not None:
            # The real API server also fills in defaults when it reads an object, so the dropped status gets its own.
            obj |= schemas.with_defaults(obj, resource.schema)
        return self._save(resource, obj, user, request)

    def update(self, target: RequestTarget, obj: Object, user: AuthenticatedUser, request: ApiRequest) -> StoredObject:
        """Validate ``obj``, store it in place of the target's object and return it. Writes nothing if they are equal.

        Modifies ``obj``. Raises a refusal if it is invalid, or has a resourceVersion or UID other than the stored one.
        """
        resource, before = target.resource, self.stored(target)
        obj["metadata"].setdefault("name", target.name)
        self._check_identity(target, obj)
        version = obj["metadata"].get("resourceVersion")
        if not version and not resource.unconditional and request.method == "PUT":
            fault = ("metadata.resourceVersion", "Invalid value: 0: must be specified for an update")
            raise invalid(resource, target.name, [fault])
        self.check_preconditions(resource, before, obj["metadata"].get("uid"), version)
        old = before.copy()
        self._restore_protected_fields(target, old, obj)
        defaults_and_validation.check_immutable(resource, old, obj)
        self._default_and_validate(resource, obj, request)
        if obj == old:
            return before
        if resource.generation and _without_metadata_and_status(obj) != _without_metadata_and_status(old):
            obj["metadata"]["generation"] = old["metadata"].get("generation", 1) + 1
        return self._save(resource, obj, user, request)

    def delete(
        self, target: RequestTarget, options: Object, user: AuthenticatedUser, request: ApiRequest
    ) -> tuple[StoredObject, bool]:
        """Delete an object, or only mark it as being deleted if it has finalizers or a grace period.

        Returns the object's latest state and whether it is gone.
        """
        resource, before = target.resource, self.stored(target)
        conditions = options.get("preconditions") or {}
        self.check_preconditions(resource, before, conditions.get("uid"), conditions.get("resourceVersion"))
        if request.dry:
            return before, True
        obj = before.copy()
        meta = obj["metadata"]
        grace = self._grace_seconds(resource, obj, options.get("gracePeriodSeconds"))
        policy = _propagation_policy(options)
        if policy == "Orphan":
            self.reactions.orphan(meta["uid"])
        if policy == "Foreground" and self._store.owned_by(meta["uid"]):
            meta["finalizers"] = list(dict.fromkeys([*(meta.get("finalizers") or ()), FOREGROUND]))
        if not grace and not meta.get("finalizers"):
            return self.remove(resource, before, user), True
        if (
            "deletionTimestamp" in meta
            and grace >= meta.get("deletionGracePeriodSeconds", 0)
            and policy != "Foreground"
        ):
            return before, False
        begun = self._deletion_requested_at(meta)
        meta["deletionTimestamp"] = rfc3339(begun + timedelta(seconds=grace))
        meta["deletionGracePeriodSeconds"] = grace
        if resource.generation and "generation" in meta:
            meta["generation"] += 1
        stored = self._store.put(resource.store, obj)
        if FOREGROUND in (meta.get("finalizers") or ()):
            self.reactions.owner_going(meta["uid"], user)
            after = self._store.get(resource.store, key_of(obj))
            return after or stored, after is None
        return stored, False

    def remove(self, resource: Resource, stored: StoredObject, user: AuthenticatedUser) -> StoredObject:
        """Remove an object at once, ignoring finalizers, delete its dependents, and return its last state."""
        last = self._store.remove(resource.store, key_of(stored.object))
        self.reactions.removed(resource, last.object, user)
        return last

    def check_preconditions(
        self, resource: Resource, stored: StoredObject, uid: str | None, version: str | None
    ) -> None:
        """Raise a refusal (409) if ``uid`` or ``version`` is given and differs from the stored object's."""
        meta = stored.object["metadata"]
        if uid and uid != meta["uid"]:
            why = f"Precondition failed: UID in precondition: {uid}, UID in object meta: {meta['uid']}"
            raise conflict(resource, meta["name"], why)
        if version and version != meta["resourceVersion"]:
            raise conflict(resource, meta["name"])

    def _check_identity(self, target: RequestTarget, obj: Object) -> None:
        """Raise a refusal (400) if the object's apiVersion, kind, namespace or name contradicts the request's path.

        Fills in a missing apiVersion, kind or namespace, and drops the namespace of a cluster-scoped object.
        """
        resource, meta = target.resource, obj.setdefault("metadata", {})
        expected = {"apiVersion": resource.api_version, "kind": resource.kind}
        for field, wanted in expected.items():
            if obj.get(field, wanted) != wanted:
                raise bad_request(f"the {field} in the data ({obj[field]}) does not match the expected {wanted}")
        obj |= expected
        if resource.namespaced:
            if meta.setdefault("namespace", target.namespace) != target.namespace:
                raise bad_request("the namespace of the provided object does not match the namespace of the request")
        else:
            meta.pop("namespace", None)
        if target.name and meta.get("name", target.name) != target.name:
            raise bad_request(
                f"the name of the object ({meta['name']}) does not match the name on the URL ({target.name})"
            )

    def _generate_name(self, resource: Resource, meta: dict[str, Any]) -> None:
        prefix = meta.get("generateName")
        if not prefix:
            raise invalid(resource, "", [("metadata.name", "Required value: name or generateName is required")])
        meta["name"] = prefix + "".join(self._random.choices(_SUFFIX, k=5))

    def _restore_protected_fields(self, target: RequestTarget, old: Object, obj: Object) -> None:
        """Copy from ``old`` into ``obj`` the fields that a write to this target may not change.

        A write to the status or approval keeps the rest of the object; any other write keeps the status and the
        server-set metadata. Raises a refusal (422) if a finalizer is added to an object that is being deleted.
        """
        meta, kept = obj["metadata"], old["metadata"]
        meta.pop("managedFields", None)
        if target.subresource in {"status", "approval"}:
            _keep_all_but_status(target.resource, old, obj)
            return
        if target.resource.status:
            obj.pop("status", None)
            if "status" in old:
                obj["status"] = old["status"]
        for field in (*_SERVER_SET, "resourceVersion"):
            meta.pop(field, None)
        meta |= {f: kept[f] for f in (*_SERVER_SET, "resourceVersion", "generateName") if f in kept}
        added = set(meta.get("finalizers") or ()) - set(kept.get("finalizers") or ())
        if "deletionTimestamp" in kept and added:
            fault = ("metadata.finalizers", "Forbidden: no new finalizers can be added if the object is being deleted")
            raise invalid(target.resource, target.name, [fault])
        for field in ("finalizers", "ownerReferences", "labels", "annotations"):
            # Empty means the same as unset, so the server drops the field.
            if not meta.get(field, True):
                del meta[field]

    def _default_and_validate(self, resource: Resource, obj: Object, request: ApiRequest) -> None:
        """Fill in the object's defaults in place; also prune and validate a custom resource by its schema.

        Raises a refusal if the object is invalid, or has unknown fields under ``fieldValidation=Strict``.
        """
        defaults_and_validation.defaults(resource, obj)
        if resource.schema is None:
            return
        strict = request.query.get("fieldValidation") == "Strict"
        own = {k: v for k, v in obj.items() if k not in {"apiVersion", "kind", "metadata"}}
        own, unknown = schemas.pruned(own, resource.schema)
        if unknown and strict:
            listed = ", ".join(f'unknown field "{path}"' for path in unknown)
            raise bad_request(
                f"{resource.kind} in version {resource.version!r} cannot be handled: strict decoding error: {listed}"
            )
        own = schemas.with_defaults(own, resource.schema)
        obj_fields = {k: obj[k] for k in ("apiVersion", "kind", "metadata")}
        obj.clear()
        obj |= obj_fields | own
        found = list(schemas.faults(own, resource.schema | {"required": _required_fields(resource.schema)}))
        if found:
            raise invalid(resource, obj["metadata"].get("name", ""), found)

    def _save(self, resource: Resource, obj: Object, user: AuthenticatedUser, request: ApiRequest) -> StoredObject:
        """Store the object, run the reactions to the write, and return its latest state. A dry run stores nothing.

        Removes the object if it is being deleted and has no finalizer or grace period left.
        """
        if request.dry:
            return StoredObject(obj, b"")
        meta = obj["metadata"]
        done = "deletionTimestamp" in meta and not meta.get("finalizers") and not meta.get("deletionGracePeriodSeconds")
        stored = self._store.put(resource.store, obj)
        if done:
            return self.remove(resource, stored, user)
        self.reactions.written(resource, stored, user)
        return self._store.get(resource.store, key_of(obj)) or stored

    def _grace_seconds(self, resource: Resource, obj: Object, asked: int | None) -> int:
        """Return the grace period of a deletion in seconds. It is 0 except for a bound pod that has not finished."""
        if resource.kind != "Pod":
            return 0
        spec, phase = obj.get("spec") or {}, (obj.get("status") or {}).get("phase")
        if not spec.get("nodeName") or phase in {"Succeeded", "Failed"}:
            return 0
        seconds = asked if asked is not None else spec.get("terminationGracePeriodSeconds", 30)
        return 1 if seconds < 0 else int(seconds)

    def _deletion_requested_at(self, meta: dict[str, Any]) -> datetime:
        """Return when the object's deletion was first requested, which is now unless it is already being deleted."""
        if "deletionTimestamp" not in meta:
            return self._clock()
        end = parse_time(meta["deletionTimestamp"])
        assert end is not None
        return end - timedelta(seconds=meta.get("deletionGracePeriodSeconds", 0))


class ControllerManagerEffects:
    """Does the immediate work of kube-controller-manager, within the write that causes it.

    This covers the garbage collector, the namespace and ServiceAccount controllers, the bootstrap signer, and the
    approver and signer of kubelet certificates. It also keeps ``served`` up to date with the CustomResourceDefinitions.
    Slower controllers (Deployments, scheduling, node health) are in ``agent.sim.controllers``.
    """

    def __init__(
        self, objects: ObjectWriter, store: RevisionStore, clock: Clock, authority: CertificateAuthority
    ) -> None:
        self.served: dict[tuple[str, str, str], Resource] = {(r.group, r.version, r.plural): r for r in BUILT_IN}
        self._objects = objects
        self._store = store
        self._clock = clock
        self._authority = authority
        self._authorizer = Authorizer(store)

    def written(self, resource: Resource, stored: StoredObject, user: AuthenticatedUser) -> None:
        """React to a created or updated certificate request, CRD, namespace or bootstrap token; ignore other kinds."""
        obj = stored.object
        if resource.kind == "CertificateSigningRequest":
            self._approve_and_sign(resource, stored, user)
        elif resource.kind == "CustomResourceDefinition":
            self._serve_crd(stored)
        elif resource.kind == "Namespace":
            self._create_default_account(obj["metadata"]["name"])
        elif resource.kind == "Secret" and obj.get("type") == BOOTSTRAP_TYPE:
            self.sign_cluster_info()

    def removed(self, resource: Resource, obj: Object, user: AuthenticatedUser) -> None:
        """Clean up after a removed object.

        Deletes its dependents and the objects in a namespace or of a CRD, drops a bootstrap token's signature from
        cluster-info, and finishes the foreground deletion of owners that were waiting for it.
        """
        meta = obj["metadata"]
        if resource.kind == "Secret" and obj.get("type") == BOOTSTRAP_TYPE:
            self.sign_cluster_info()
        if resource.kind == "Namespace":
            self._empty_namespace(meta["name"], user)
        if resource.kind == "CustomResourceDefinition":
            self._remove_custom_objects(obj, user)
        self.owner_going(meta["uid"], user)
        for owner in meta.get("ownerReferences") or ():
            self._release_owner(owner, user)

    def owner_going(self, uid: str, user: AuthenticatedUser) -> None:
        """Delete the dependents of the owner with this UID. Those with other owners only lose their reference to it."""
        for kind, key in self._store.owned_by(uid):
            resource = self._resource_stored_in(kind)
            stored = self._store.get(kind, key)
            if stored is None or resource is None or "deletionTimestamp" in stored.object["metadata"]:
                continue
            owners = stored.object["metadata"]["ownerReferences"]
            if len(owners) == 1:
                self._objects.delete(RequestTarget(resource, *key), {}, user, _REACTION)
            else:
                self._remove_owner_reference(kind, stored, uid)

    def orphan(self, uid: str) -> None:
        """Remove the references to the owner with this UID from all its dependents."""
        for kind, key in self._store.owned_by(uid):
            stored = self._store.get(kind, key)
            if stored is not None:
                self._remove_owner_reference(kind, stored, uid)

    def sign_cluster_info(self) -> None:
        """Update cluster-info to hold one signature for each bootstrap token that may sign."""
        key = ("kube-public", "cluster-info")
        info = self._store.get(CONFIG_MAP.store, key)
        if info is None:
            return
        obj = info.copy()
        data = {k: v for k, v in obj["data"].items() if not k.startswith(_SIGNATURE)}
        for stored in self._store.all("secrets", "kube-system"):
            token = secret_data(stored.object)
            if stored.object.get("type") == BOOTSTRAP_TYPE and token.get("usage-bootstrap-signing") == "true":
                text = signature(token.get("token-id", ""), token.get("token-secret", ""), data["kubeconfig"])
                data[f"{_SIGNATURE}{token.get('token-id', '')}"] = text
        self._objects.update(RequestTarget(CONFIG_MAP, *key), obj | {"data": data}, ADMIN, _REACTION)

    def _remove_owner_reference(self, kind: str, stored: StoredObject, uid: str) -> None:
        """Store the object without its reference to the owner with this UID."""
        obj = stored.copy()
        rest = [o for o in obj["metadata"]["ownerReferences"] if o.get("uid") != uid]
        obj["metadata"]["ownerReferences"] = rest
        if not rest:
            del obj["metadata"]["ownerReferences"]
        self._store.put(kind, obj)

    def _release_owner(self, owner: Mapping[str, Any], user: AuthenticatedUser) -> None:
        """Remove an owner's foregroundDeletion finalizer if it has no dependents left, so that its deletion can end."""
        if self._store.owned_by(owner["uid"]):
            return
        for resource in self.served.values():
            if (resource.kind, resource.api_version) != (owner["kind"], owner["apiVersion"]):
                continue
            for stored in self._store.all(resource.store):
                meta = stored.object["metadata"]
                if meta["uid"] == owner["uid"] and FOREGROUND in (meta.get("finalizers") or ()):
                    obj = stored.copy()
                    obj["metadata"]["finalizers"].remove(FOREGROUND)
                    self._objects.update(RequestTarget(resource, *key_of(obj)), obj, user, _REACTION)

    def _resource_stored_in(self, kind: str) -> Resource | None:
        return next((r for r in self.served.values() if r.store == kind), None)

    def _create_default_account(self, namespace: str) -> None:
        if self._store.get(SERVICE_ACCOUNT.store, (namespace, "default")) is None:
            obj: Object = {"metadata": {"name": "default", "namespace": namespace}}
            self._objects.create(RequestTarget(SERVICE_ACCOUNT, namespace), obj, ADMIN, _REACTION)

    def _empty_namespace(self, namespace: str, user: AuthenticatedUser) -> None:
        """Delete every object in the namespace, without a grace period."""
        for kind in list(self._store.kinds()):
            resource = self._resource_stored_in(kind)
            for stored in self._store.all(kind, namespace) if resource is not None and resource.namespaced else ():
                assert resource is not None
                # It may already be gone as a dependent of an earlier one.
                if self._store.get(kind, key_of(stored.object)) is not None:
                    self._objects.delete(
                        RequestTarget(resource, *key_of(stored.object)), {"gracePeriodSeconds": 0}, user, _REACTION
                    )

    def _serve_crd(self, stored: StoredObject) -> None:
        """Serve the resources that a CRD defines, and mark a new CRD as established."""
        crd = stored.object
        self._stop_serving_crd(crd)
        for resource in resources_of_crd(crd):
            self.served[resource.group, resource.version, resource.plural] = resource
        if (crd.get("status") or {}).get("conditions"):
            return
        now = rfc3339(self._clock())
        reasons = {"NamesAccepted": "NoConflicts", "Established": "InitialNamesAccepted"}
        obj = stored.copy()
        obj["status"] = {
            "conditions": [
                {"type": kind, "status": "True", "reason": reason, "message": "", "lastTransitionTime": now}
                for kind, reason in reasons.items()
            ],
            "acceptedNames": obj["spec"]["names"],
            "storedVersions": [v["name"] for v in obj["spec"]["versions"] if v.get("storage")],
        }
        self._objects.update(RequestTarget(CRD, "", obj["metadata"]["name"], "status"), obj, ADMIN, _REACTION)

    def _stop_serving_crd(self, crd: Object) -> None:
        spec = crd["spec"]
        for ident in [i for i in self.served if (i[0], i[2]) == (spec["group"], spec["names"]["plural"])]:
            del self.served[ident]

    def _remove_custom_objects(self, crd: Object, user: AuthenticatedUser) -> None:
        """Remove every object of a deleted CRD, even those with finalizers, and stop serving its resources."""
        resources = resources_of_crd(crd)
        for stored in self._store.all(resources[0].store) if resources else ():
            self._objects.remove(resources[0], stored, user)
        self._stop_serving_crd(crd)

    def _approve_and_sign(self, resource: Resource, stored: StoredObject, user: AuthenticatedUser) -> None:
        """Approve a kubelet's certificate request if ``user`` is entitled to automatic approval; sign it if approved.

        In a fresh cluster, kubeadm's own group of bootstrap tokens is entitled.
        """
        obj = stored.copy()
        status = obj.setdefault("status", {})
        decided = {c["type"] for c in status.get("conditions") or ()}
        signer = obj["spec"]["signerName"]
        auto_approval = AccessRequest("create", resource.group, f"{resource.plural}/nodeclient")
        if not decided and signer == KUBELET_SIGNER and self._authorizer.allows(user, auto_approval):
            now = rfc3339(self._clock())
            status["conditions"] = [
                {
                    "type": "Approved",
                    "status": "True",
                    "reason": "AutoApproved",
                    "message": "Auto approving kubelet client certificate after SubjectAccessReview.",
                    "lastUpdateTime": now,
                    "lastTransitionTime": now,
                }
            ]
            decided = {"Approved"}
        if "Approved" in decided and not decided & {"Denied", "Failed"} and signer in SIGNERS:
            spec = obj["spec"]
            status.setdefault(
                "certificate", self._authority.sign(spec["request"], spec["usages"], spec.get("expirationSeconds"))
            )
        if obj != stored.object:
            self._objects.update(RequestTarget(resource, "", obj["metadata"]["name"], "status"), obj, ADMIN, _REACTION)


def _keep_all_but_status(resource: Resource, old: Object, obj: Object) -> None:
    """Reset ``obj`` to ``old`` in place, except for its status and, for a Node or pod, its labels and annotations."""
    fresh, meta = obj.get("status"), obj["metadata"]
    kept = {k: v for k, v in old.items() if k != "status"}
    if resource.kind in {"Node", "Pod"}:
        # Kubelets write some labels and annotations along with the status.
        kept["metadata"] = old["metadata"] | {k: meta[k] for k in ("labels", "annotations") if k in meta}
    obj.clear()
    obj |= kept | ({"status": fresh} if fresh is not None else {})


def _required_fields(schema: Object) -> list[str]:
    return [name for name in schema.get("required") or () if name not in {"apiVersion", "kind", "metadata"}]


def _without_metadata_and_status(obj: Object) -> Object:
    return {k: v for k, v in obj.items() if k not in {"metadata", "status"}}


def _propagation_policy(options: Object) -> str:
    """Return the propagation policy that the DeleteOptions ask for, ``Background`` by default."""
    orphan = options.get("orphanDependents")
    if orphan is not None:
        return "Orphan" if orphan else "Background"
    return str(options.get("propagationPolicy") or "Background")
