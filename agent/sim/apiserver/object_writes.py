"""Creates, updates and deletes objects in the simulated API server.

``ObjectWriter`` does what kube-apiserver does for every kind: validation, optimistic concurrency, server-set metadata,
finalizers and grace periods. After each write it calls ``controller_effects``, which can change or remove any object,
even the one that was written. That is why objects are read from the store again after a write.

The store keeps the very dict that is written, so the caller must not change ``obj`` after ``create`` or ``update``.

Source: kubernetes.io/docs/reference/using-api/api-concepts and the generic registry of kube-apiserver.
"""

import random
import uuid
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple

from agent.model.times import parse_time, rfc3339
from agent.sim.apiserver import defaults_and_validation, schemas
from agent.sim.apiserver.certificates import CertificateAuthority
from agent.sim.apiserver.controller_effects import FOREGROUND_FINALIZER, ControllerManagerEffects
from agent.sim.apiserver.http_messages import ApiRequest, AuthenticatedUser, Clock, RequestTarget
from agent.sim.apiserver.resources import (
    NAMESPACE,
    Object,
    Resource,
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
        # ``controller_effects`` also writes as a PUT, so it must keep the resourceVersion of what it has read.
        if not version and resource.requires_resource_version and request.method == "PUT":
            message = "Invalid value: 0: must be specified for an update"
            raise invalid_field(resource, target.name, "metadata.resourceVersion", message)
        check_preconditions(resource, before, obj["metadata"].get("uid"), version)

        old = before.copy()
        _restore_protected_fields(target, old, obj)
        defaults_and_validation.enforce_immutable_fields(resource, old, obj)
        _default_and_validate(resource, obj, request)
        # Compare only now: with the protected fields and the defaults restored, a write may turn out to change nothing.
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
        if is_dry_run_deletion(options, request):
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
        # The timestamp is when the grace period ends. Shortening that from 30 to 10 seconds moves it 20 seconds back.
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
        # A grace period never runs out by itself here. The kubelet ends it, by deleting the pod again with 0 seconds.
        is_deletion_complete = (
            "deletionTimestamp" in meta and not meta.get("finalizers") and not meta.get("deletionGracePeriodSeconds")
        )
        stored = self._store.put(resource.collection, obj)
        if is_deletion_complete:
            return self.remove(resource, stored, user)
        self.effects.after_write(resource, stored, user)
        return self._store.get(resource.collection, key_of(obj)) or stored


def is_dry_run_deletion(options: Object, request: ApiRequest) -> bool:
    """Return whether the query string or the DeleteOptions ask for a dry run. kubectl uses the DeleteOptions."""
    return request.is_dry_run or bool(options.get("dryRun"))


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
    for field in (*protected_fields, "generateName"):  # generateName can be set once, but not changed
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

    # ``content`` lacks the standard fields, so the schema must not require them.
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
