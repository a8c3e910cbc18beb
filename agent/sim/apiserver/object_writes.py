"""Creates, updates and deletes objects in the simulated API server.

``ObjectWriter`` does what kube-apiserver does for every kind: validation, optimistic concurrency, server-set metadata,
finalizers and grace periods. In a real cluster, kube-controller-manager then reacts to many writes, for example by
deleting the pods of a deleted ReplicaSet. Here ``ControllerManagerEffects`` does that at once, within the same request.

The two classes call each other, because most effects are writes themselves. So any write can change or remove other
objects, and even the one that was written. That is why objects are read from the store again after a write.

Source: kubernetes.io/docs/reference/using-api/api-concepts and the generic registry of kube-apiserver.
"""

import random
import uuid
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple

from agent.model.times import parse_time, rfc3339
from agent.sim.apiserver import defaults_and_validation, schemas
from agent.sim.apiserver.authentication import BOOTSTRAP_SECRET_TYPE, cluster_info_signature, secret_data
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
from agent.sim.apiserver.status_errors import (
    StatusError,
    already_exists,
    bad_request,
    conflict,
    invalid,
    invalid_field,
    not_found,
)
from agent.sim.apiserver.store import RevisionStore, StoredObject, key_of

FOREGROUND_FINALIZER: Final = "foregroundDeletion"
KUBELET_SIGNER: Final = "kubernetes.io/kube-apiserver-client-kubelet"
SUPPORTED_SIGNERS: Final = (KUBELET_SIGNER, "kubernetes.io/kube-apiserver-client")
"""An approved certificate request for any other signer gets no certificate."""

_NAME_SUFFIX_CHARACTERS: Final = "bcdfghjklmnpqrstvwxz2456789"
"""The characters that Kubernetes uses in generated names: no vowels and no look-alikes."""
_SERVER_SET_METADATA: Final = (
    "uid",
    "creationTimestamp",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "generation",
)
_STANDARD_FIELDS: Final = ("apiVersion", "kind", "metadata")
"""The fields that every object has. A custom resource's schema is not applied to them."""
_SIGNATURE_KEY_PREFIX: Final = "jws-kubeconfig-"
"""In cluster-info, the key of a signature is this prefix followed by the bootstrap token's ID."""
_CONTROLLER_REQUEST: Final = ApiRequest("PUT", "")
"""Stands in for the request when ``ControllerManagerEffects`` writes. It is never a dry run."""


class DeletionResult(NamedTuple):
    latest: StoredObject
    is_removed: bool
    """False if the object still exists, with a deletionTimestamp."""


class ObjectWriter:
    """Validates writes and applies them to the store. Call its methods with the store's lock held."""

    def __init__(
        self, store: RevisionStore, clock: Clock, authority: CertificateAuthority, seed: int | None = None
    ) -> None:
        self._store = store
        self._clock = clock
        self.effects = ControllerManagerEffects(self, store, clock, authority)
        self._random = random.Random(seed)  # noqa: S311 - names and UIDs are not secrets

    def get_existing(self, target: RequestTarget) -> StoredObject:
        """Return the target's stored object. Raises StatusError (404) if it does not exist."""
        stored = self._store.get(target.resource.collection, (target.namespace, target.name))
        if stored is None:
            raise not_found(target.resource, target.name)
        return stored

    def create(self, target: RequestTarget, obj: Object, user: AuthenticatedUser, request: ApiRequest) -> StoredObject:
        """Validate a new object, fill in its defaults and server-set metadata, store it and return it.

        Modifies ``obj``. Raises StatusError if it is invalid, already exists, or its namespace is missing.
        """
        resource = target.resource
        _align_with_target(target, obj)
        meta = obj["metadata"]
        if meta.pop("resourceVersion", ""):
            # kube-apiserver also responds to this with a 500.
            raise StatusError(500, "", "resourceVersion should not be set on objects to be created")
        for field in (*_SERVER_SET_METADATA, "managedFields", "selfLink"):
            meta.pop(field, None)

        if not meta.get("name"):
            meta["name"] = self._generate_name(resource, meta)
        defaults_and_validation.check_name(resource, meta["name"])
        if resource.namespaced and self._store.get("namespaces", ("", target.namespace)) is None:
            raise not_found(NAMESPACE, target.namespace)
        _default_and_validate(resource, obj, request)
        defaults_and_validation.prepare_new_object(resource, obj, user)
        if self._store.get(resource.collection, key_of(obj)) is not None:
            raise already_exists(resource, meta["name"])

        meta["uid"] = str(uuid.UUID(int=self._random.getrandbits(128), version=4))
        meta["creationTimestamp"] = rfc3339(self._clock())
        if resource.has_generation:
            meta["generation"] = 1
        if resource.schema is not None:
            # ``prepare_new_object`` has dropped the status. kube-apiserver fills in defaults again when it reads an
            # object, so a client still sees the default status.
            obj |= schemas.with_defaults(obj, resource.schema)
        return self._save(resource, obj, user, request)

    def update(self, target: RequestTarget, obj: Object, user: AuthenticatedUser, request: ApiRequest) -> StoredObject:
        """Validate ``obj``, store it in place of the target's object and return it. Writes nothing if they are equal.

        Modifies ``obj``. Raises StatusError if it is invalid, or its resourceVersion or UID is outdated.
        """
        resource = target.resource
        before = self.get_existing(target)
        obj["metadata"].setdefault("name", target.name)
        _align_with_target(target, obj)

        version = obj["metadata"].get("resourceVersion")
        if not version and resource.requires_resource_version and request.method == "PUT":
            message = "Invalid value: 0: must be specified for an update"
            raise invalid_field(resource, target.name, "metadata.resourceVersion", message)
        check_preconditions(resource, before, obj["metadata"].get("uid"), version)

        old = before.copy()
        _restore_protected_fields(target, old, obj)
        defaults_and_validation.enforce_immutable_fields(resource, old, obj)
        _default_and_validate(resource, obj, request)
        if obj == old:
            return before

        if resource.has_generation and _without_metadata_and_status(obj) != _without_metadata_and_status(old):
            obj["metadata"]["generation"] = old["metadata"].get("generation", 1) + 1
        return self._save(resource, obj, user, request)

    def delete(
        self, target: RequestTarget, options: Object, user: AuthenticatedUser, request: ApiRequest
    ) -> DeletionResult:
        """Remove an object, or only set its deletionTimestamp if it has finalizers or a grace period.

        ``options`` are the DeleteOptions. A dry run checks their preconditions, and reports the object as removed.
        """
        resource = target.resource
        before = self.get_existing(target)
        preconditions = options.get("preconditions") or {}
        check_preconditions(resource, before, preconditions.get("uid"), preconditions.get("resourceVersion"))
        if request.is_dry_run:
            return DeletionResult(before, is_removed=True)

        obj = before.copy()
        meta = obj["metadata"]
        grace_seconds = _grace_seconds(resource, obj, options.get("gracePeriodSeconds"))
        policy = _propagation_policy(options)
        if policy == "Orphan":
            self.effects.orphan_dependents(meta["uid"])
        if policy == "Foreground" and self._store.dependents_of(meta["uid"]):
            finalizers = [*(meta.get("finalizers") or ()), FOREGROUND_FINALIZER]
            meta["finalizers"] = list(dict.fromkeys(finalizers))  # without duplicates

        if not grace_seconds and not meta.get("finalizers"):
            return DeletionResult(self.remove(resource, before, user), is_removed=True)

        # A repeated deletion can only shorten the grace period, or switch to foreground deletion.
        is_repeated = "deletionTimestamp" in meta
        if is_repeated and grace_seconds >= meta.get("deletionGracePeriodSeconds", 0) and policy != "Foreground":
            return DeletionResult(before, is_removed=False)
        return self._start_deletion(resource, obj, grace_seconds, user)

    def remove(self, resource: Resource, stored: StoredObject, user: AuthenticatedUser) -> StoredObject:
        """Remove an object at once, ignoring finalizers, delete its dependents, and return its last state."""
        last_state = self._store.remove(resource.collection, key_of(stored.object))
        self.effects.after_removal(resource, last_state.object, user)
        return last_state

    def _start_deletion(
        self, resource: Resource, obj: Object, grace_seconds: int, user: AuthenticatedUser
    ) -> DeletionResult:
        """Store the object with a deletionTimestamp. In a foreground deletion, also delete its dependents."""
        meta = obj["metadata"]
        requested_at = self._deletion_requested_at(meta)
        meta["deletionTimestamp"] = rfc3339(requested_at + timedelta(seconds=grace_seconds))
        meta["deletionGracePeriodSeconds"] = grace_seconds
        if resource.has_generation and "generation" in meta:
            meta["generation"] += 1
        stored = self._store.put(resource.collection, obj)
        if FOREGROUND_FINALIZER not in (meta.get("finalizers") or ()):
            return DeletionResult(stored, is_removed=False)

        # The removal of the last dependent takes the finalizer off, which may remove this object too.
        self.effects.delete_dependents(meta["uid"], user)
        current = self._store.get(resource.collection, key_of(obj))
        return DeletionResult(current or stored, is_removed=current is None)

    def _deletion_requested_at(self, meta: dict[str, Any]) -> datetime:
        """Return when the object's deletion was first requested, which is now unless it is already being deleted."""
        if "deletionTimestamp" not in meta:
            return self._clock()
        grace_ends_at = parse_time(meta["deletionTimestamp"])
        assert grace_ends_at is not None
        return grace_ends_at - timedelta(seconds=meta.get("deletionGracePeriodSeconds", 0))

    def _generate_name(self, resource: Resource, meta: dict[str, Any]) -> str:
        """Return ``generateName`` with a random suffix. Raises StatusError (422) if that field is missing."""
        prefix: str = meta.get("generateName", "")
        if not prefix:
            raise invalid_field(resource, "", "metadata.name", "Required value: name or generateName is required")
        return prefix + "".join(self._random.choices(_NAME_SUFFIX_CHARACTERS, k=5))

    def _save(self, resource: Resource, obj: Object, user: AuthenticatedUser, request: ApiRequest) -> StoredObject:
        """Store the object, apply the effects of the write, and return its latest state. A dry run stores nothing.

        Removes the object if it is being deleted and has no finalizer or grace period left.
        """
        if request.is_dry_run:
            return StoredObject(obj, json=b"")
        meta = obj["metadata"]
        is_deletion_complete = (
            "deletionTimestamp" in meta and not meta.get("finalizers") and not meta.get("deletionGracePeriodSeconds")
        )
        stored = self._store.put(resource.collection, obj)
        if is_deletion_complete:
            return self.remove(resource, stored, user)
        self.effects.after_write(resource, stored, user)
        return self._store.get(resource.collection, key_of(obj)) or stored


def check_preconditions(resource: Resource, stored: StoredObject, uid: str | None, version: str | None) -> None:
    """Raise StatusError (409) if the UID or the resourceVersion is given and differs from the stored object's."""
    meta = stored.object["metadata"]
    if uid and uid != meta["uid"]:
        cause = f"Precondition failed: UID in precondition: {uid}, UID in object meta: {meta['uid']}"
        raise conflict(resource, meta["name"], cause)
    if version and version != meta["resourceVersion"]:
        raise conflict(resource, meta["name"])


def _align_with_target(target: RequestTarget, obj: Object) -> None:
    """Fill in a missing apiVersion, kind or namespace, and drop the namespace of a cluster-scoped object.

    Raises StatusError (400) if the object's apiVersion, kind, namespace or name contradicts the request's path.
    """
    resource = target.resource
    meta = obj.setdefault("metadata", {})
    type_fields = {"apiVersion": resource.api_version, "kind": resource.kind}
    for field, expected in type_fields.items():
        if obj.get(field, expected) != expected:
            raise bad_request(f"the {field} in the data ({obj[field]}) does not match the expected {expected}")
    obj |= type_fields

    if resource.namespaced:
        meta.setdefault("namespace", target.namespace)
        if meta["namespace"] != target.namespace:
            raise bad_request("the namespace of the provided object does not match the namespace of the request")
    else:
        meta.pop("namespace", None)

    if target.name and meta.get("name", target.name) != target.name:
        raise bad_request(f"the name of the object ({meta['name']}) does not match the name on the URL ({target.name})")


def _restore_protected_fields(target: RequestTarget, old: Object, obj: Object) -> None:
    """Copy from ``old`` into ``obj`` the fields that a write to this target may not change.

    A write to the status or approval cannot change the rest of the object. Any other write cannot change the status or
    the server-set metadata. Raises StatusError (422) if a finalizer is added to an object that is being deleted.
    """
    meta = obj["metadata"]
    old_meta = old["metadata"]
    meta.pop("managedFields", None)
    if target.subresource in {"status", "approval"}:
        _restore_all_but_status(target.resource, old, obj)
        return

    if target.resource.has_status:
        obj.pop("status", None)
        if "status" in old:
            obj["status"] = old["status"]
    protected_fields = (*_SERVER_SET_METADATA, "resourceVersion")
    for field in protected_fields:
        meta.pop(field, None)
    for field in (*protected_fields, "generateName"):
        if field in old_meta:
            meta[field] = old_meta[field]

    added_finalizers = set(meta.get("finalizers") or ()) - set(old_meta.get("finalizers") or ())
    if "deletionTimestamp" in old_meta and added_finalizers:
        message = "Forbidden: no new finalizers can be added if the object is being deleted"
        raise invalid_field(target.resource, target.name, "metadata.finalizers", message)

    # Empty means the same as unset, so the server drops the field.
    for field in ("finalizers", "ownerReferences", "labels", "annotations"):
        if field in meta and not meta[field]:
            del meta[field]


def _restore_all_but_status(resource: Resource, old: Object, obj: Object) -> None:
    """Reset ``obj`` to ``old`` in place, except for its status and, for a Node or pod, its labels and annotations."""
    restored = {field: value for field, value in old.items() if field != "status"}
    if resource.kind in {"Node", "Pod"}:
        # Kubelets write some labels and annotations along with the status.
        meta = obj["metadata"]
        writable_meta = {field: meta[field] for field in ("labels", "annotations") if field in meta}
        restored["metadata"] = old["metadata"] | writable_meta
    if obj.get("status") is not None:
        restored["status"] = obj["status"]
    obj.clear()
    obj.update(restored)


def _default_and_validate(resource: Resource, obj: Object, request: ApiRequest) -> None:
    """Fill in the object's defaults in place; also prune and validate a custom resource by its schema.

    Raises StatusError if the object is invalid, or has unknown fields under ``fieldValidation=Strict``.
    """
    defaults_and_validation.prepare_by_kind(resource, obj)
    schema = resource.schema
    if schema is None:
        return

    content = {field: value for field, value in obj.items() if field not in _STANDARD_FIELDS}
    content, unknown_paths = schemas.prune_unknown_fields(content, schema)
    if unknown_paths and request.query.get("fieldValidation") == "Strict":
        errors = ", ".join(f'unknown field "{path}"' for path in unknown_paths)
        raise bad_request(
            f"{resource.kind} in version {resource.version!r} cannot be handled: strict decoding error: {errors}"
        )
    content = schemas.with_defaults(content, schema)

    # ``obj["metadata"]`` must remain the same dict, because ``ObjectWriter.create`` goes on writing to it.
    standard_fields = {field: obj[field] for field in _STANDARD_FIELDS}
    obj.clear()
    obj.update(standard_fields | content)

    required_in_content = [field for field in schema.get("required") or () if field not in _STANDARD_FIELDS]
    violations = list(schemas.find_violations(content, schema | {"required": required_in_content}))
    if violations:
        raise invalid(resource, obj["metadata"].get("name", ""), violations)


def _without_metadata_and_status(obj: Object) -> Object:
    return {field: value for field, value in obj.items() if field not in {"metadata", "status"}}


def _grace_seconds(resource: Resource, obj: Object, requested_seconds: int | None) -> int:
    """Return the grace period of a deletion in seconds. It is 0 except for a bound pod that has not finished."""
    if resource.kind != "Pod":
        return 0
    spec = obj.get("spec") or {}
    phase = (obj.get("status") or {}).get("phase")
    if not spec.get("nodeName") or phase in {"Succeeded", "Failed"}:
        return 0
    seconds = requested_seconds if requested_seconds is not None else spec.get("terminationGracePeriodSeconds", 30)
    # Like kube-apiserver, treat a negative period as one second.
    return 1 if seconds < 0 else int(seconds)


def _propagation_policy(options: Object) -> str:
    """Return the propagation policy that the DeleteOptions ask for, ``Background`` by default."""
    orphan_dependents = options.get("orphanDependents")  # the deprecated form of ``propagationPolicy``
    if orphan_dependents is not None:
        return "Orphan" if orphan_dependents else "Background"
    return str(options.get("propagationPolicy") or "Background")


class ControllerManagerEffects:
    """Does the immediate work of kube-controller-manager, within the write that causes it.

    This covers the garbage collector, the namespace and ServiceAccount controllers, the bootstrap signer, and the
    approver and signer of kubelet certificates. It also keeps ``served`` up to date with the CustomResourceDefinitions.
    Slower controllers (Deployments, scheduling, node health) are in ``agent.sim.controllers``.
    """

    def __init__(
        self, writer: ObjectWriter, store: RevisionStore, clock: Clock, authority: CertificateAuthority
    ) -> None:
        self.served: dict[tuple[str, str, str], Resource] = {
            (resource.group, resource.version, resource.plural): resource for resource in BUILT_IN
        }
        """The built-in and custom resources that the API serves, by group, version and plural."""
        self._writer = writer
        self._store = store
        self._clock = clock
        self._authority = authority
        self._authorizer = Authorizer(store)

    def after_write(self, resource: Resource, stored: StoredObject, user: AuthenticatedUser) -> None:
        """React to a created or updated certificate request, CRD, namespace or bootstrap token; ignore other kinds.

        The writes of a reaction lead here again, so each reaction must write nothing once its work is done.
        """
        obj = stored.object
        if resource.kind == "CertificateSigningRequest":
            self._approve_and_sign(resource, stored, user)
        elif resource.kind == "CustomResourceDefinition":
            self._serve_crd(stored)
        elif resource.kind == "Namespace":
            self._create_default_account(obj["metadata"]["name"])
        elif _is_bootstrap_token(resource, obj):
            self._sign_cluster_info()

    def after_removal(self, resource: Resource, obj: Object, user: AuthenticatedUser) -> None:
        """Clean up after a removed object.

        Deletes its dependents and the objects in a namespace or of a CRD, drops a bootstrap token's signature from
        cluster-info, and finishes the foreground deletion of owners that were waiting for it.
        """
        meta = obj["metadata"]
        if _is_bootstrap_token(resource, obj):
            self._sign_cluster_info()
        if resource.kind == "Namespace":
            self._empty_namespace(meta["name"], user)
        if resource.kind == "CustomResourceDefinition":
            self._remove_custom_objects(obj, user)
        self.delete_dependents(meta["uid"], user)
        for owner_reference in meta.get("ownerReferences") or ():
            self._finish_foreground_deletion(owner_reference, user)

    def delete_dependents(self, owner_uid: str, user: AuthenticatedUser) -> None:
        """Delete the owner's dependents. Those that have other owners only lose their reference to this one."""
        for collection, key in self._store.dependents_of(owner_uid):
            resource = self._resource_stored_in(collection)
            stored = self._store.get(collection, key)
            if stored is None or resource is None:
                continue
            meta = stored.object["metadata"]
            if "deletionTimestamp" in meta:
                continue
            if len(meta["ownerReferences"]) == 1:
                self._writer.delete(RequestTarget(resource, *key), {}, user, _CONTROLLER_REQUEST)
            else:
                self._remove_owner_reference(collection, stored, owner_uid)

    def orphan_dependents(self, owner_uid: str) -> None:
        """Remove the references to the owner from all its dependents."""
        for collection, key in self._store.dependents_of(owner_uid):
            stored = self._store.get(collection, key)
            if stored is not None:
                self._remove_owner_reference(collection, stored, owner_uid)

    def _remove_owner_reference(self, collection: str, dependent: StoredObject, owner_uid: str) -> None:
        obj = dependent.copy()
        meta = obj["metadata"]
        other_owners = [owner for owner in meta["ownerReferences"] if owner.get("uid") != owner_uid]
        if other_owners:
            meta["ownerReferences"] = other_owners
        else:
            del meta["ownerReferences"]
        self._store.put(collection, obj)

    def _finish_foreground_deletion(self, owner_reference: Mapping[str, Any], user: AuthenticatedUser) -> None:
        """Remove the owner's foregroundDeletion finalizer, if it has that finalizer and no dependents left."""
        owner_uid = owner_reference["uid"]
        if self._store.dependents_of(owner_uid):
            return
        for resource in self.served.values():
            if (resource.kind, resource.api_version) != (owner_reference["kind"], owner_reference["apiVersion"]):
                continue
            for stored in self._store.all(resource.collection):
                meta = stored.object["metadata"]
                if meta["uid"] == owner_uid and FOREGROUND_FINALIZER in (meta.get("finalizers") or ()):
                    owner = stored.copy()
                    owner["metadata"]["finalizers"].remove(FOREGROUND_FINALIZER)
                    self._writer.update(RequestTarget(resource, *key_of(owner)), owner, user, _CONTROLLER_REQUEST)

    def _resource_stored_in(self, collection: str) -> Resource | None:
        """Return the first served resource whose objects are in this collection, or None if none is served."""
        for resource in self.served.values():
            if resource.collection == collection:
                return resource
        return None

    def _sign_cluster_info(self) -> None:
        """Update cluster-info, if it exists, to have one signature for each bootstrap token that may sign."""
        info_key = ("kube-public", "cluster-info")
        stored_info = self._store.get(CONFIG_MAP.collection, info_key)
        if stored_info is None:
            return
        info = stored_info.copy()
        data = {key: value for key, value in info["data"].items() if not key.startswith(_SIGNATURE_KEY_PREFIX)}

        for secret in self._store.all("secrets", "kube-system"):
            token = secret_data(secret.object)
            is_bootstrap_token = secret.object.get("type") == BOOTSTRAP_SECRET_TYPE
            if is_bootstrap_token and token.get("usage-bootstrap-signing") == "true":
                token_id = token.get("token-id", "")
                signature = cluster_info_signature(token_id, token.get("token-secret", ""), data["kubeconfig"])
                data[f"{_SIGNATURE_KEY_PREFIX}{token_id}"] = signature
        self._writer.update(RequestTarget(CONFIG_MAP, *info_key), info | {"data": data}, ADMIN, _CONTROLLER_REQUEST)

    def _create_default_account(self, namespace: str) -> None:
        if self._store.get(SERVICE_ACCOUNT.collection, (namespace, "default")) is None:
            account: Object = {"metadata": {"name": "default", "namespace": namespace}}
            self._writer.create(RequestTarget(SERVICE_ACCOUNT, namespace), account, ADMIN, _CONTROLLER_REQUEST)

    def _empty_namespace(self, namespace: str, user: AuthenticatedUser) -> None:
        """Delete every object in the namespace, without a grace period."""
        for collection in list(self._store.collections()):
            resource = self._resource_stored_in(collection)
            if resource is None or not resource.namespaced:
                continue
            for stored in self._store.all(collection, namespace):
                key = key_of(stored.object)
                if self._store.get(collection, key) is None:
                    continue  # it was removed as a dependent of an earlier object
                self._writer.delete(RequestTarget(resource, *key), {"gracePeriodSeconds": 0}, user, _CONTROLLER_REQUEST)

    def _serve_crd(self, stored: StoredObject) -> None:
        """Serve the resources that a CRD defines, and mark a new CRD as established."""
        crd = stored.object
        # An update may have dropped a version.
        self._stop_serving_crd(crd)
        for resource in resources_of_crd(crd):
            self.served[resource.group, resource.version, resource.plural] = resource
        has_conditions = bool((crd.get("status") or {}).get("conditions"))
        if not has_conditions:
            self._mark_established(stored.copy())

    def _mark_established(self, crd: Object) -> None:
        now = rfc3339(self._clock())
        reason_by_condition = {"NamesAccepted": "NoConflicts", "Established": "InitialNamesAccepted"}
        conditions = [
            {"type": condition_type, "status": "True", "reason": reason, "message": "", "lastTransitionTime": now}
            for condition_type, reason in reason_by_condition.items()
        ]
        crd["status"] = {
            "conditions": conditions,
            "acceptedNames": crd["spec"]["names"],
            "storedVersions": [version["name"] for version in crd["spec"]["versions"] if version.get("storage")],
        }
        self._update_status(CRD, crd)

    def _stop_serving_crd(self, crd: Object) -> None:
        """Stop serving all versions of the CRD's resource."""
        spec = crd["spec"]
        for group, version, plural in list(self.served):
            if group == spec["group"] and plural == spec["names"]["plural"]:
                del self.served[group, version, plural]

    def _remove_custom_objects(self, crd: Object, user: AuthenticatedUser) -> None:
        """Remove every object of a deleted CRD, even those with finalizers, and stop serving its resources."""
        resources = resources_of_crd(crd)
        if resources:
            resource = resources[0]  # all versions share one collection
            for stored in self._store.all(resource.collection):
                self._writer.remove(resource, stored, user)
        self._stop_serving_crd(crd)

    def _approve_and_sign(self, resource: Resource, stored: StoredObject, user: AuthenticatedUser) -> None:
        """Approve a kubelet's certificate request if ``user`` is entitled to automatic approval; sign it if approved.

        ``user`` is whoever has just written the request. In a new cluster, the group of kubeadm's own bootstrap tokens
        is entitled.
        """
        csr = stored.copy()
        status = csr.setdefault("status", {})
        condition_types = {condition["type"] for condition in status.get("conditions") or ()}
        spec = csr["spec"]
        signer = spec["signerName"]

        is_pending_kubelet_request = not condition_types and signer == KUBELET_SIGNER
        auto_approval = AccessRequest("create", resource.group, f"{resource.plural}/nodeclient")
        if is_pending_kubelet_request and self._authorizer.allows(user, auto_approval):
            status["conditions"] = [_auto_approved_condition(rfc3339(self._clock()))]
            condition_types = {"Approved"}

        is_approved = "Approved" in condition_types and condition_types.isdisjoint({"Denied", "Failed"})
        if is_approved and signer in SUPPORTED_SIGNERS:
            certificate = self._authority.sign(spec["request"], spec["usages"], spec.get("expirationSeconds"))
            status.setdefault("certificate", certificate)

        if csr != stored.object:
            self._update_status(resource, csr)

    def _update_status(self, resource: Resource, obj: Object) -> None:
        """Write the status of a cluster-scoped object."""
        target = RequestTarget(resource, name=obj["metadata"]["name"], subresource="status")
        self._writer.update(target, obj, ADMIN, _CONTROLLER_REQUEST)


def _is_bootstrap_token(resource: Resource, obj: Object) -> bool:
    return resource.kind == "Secret" and obj.get("type") == BOOTSTRAP_SECRET_TYPE


def _auto_approved_condition(now: str) -> Object:
    return {
        "type": "Approved",
        "status": "True",
        "reason": "AutoApproved",
        "message": "Auto approving kubelet client certificate after SubjectAccessReview.",
        "lastUpdateTime": now,
        "lastTransitionTime": now,
    }
