"""Does the immediate work of kube-controller-manager in the simulated API server.

In a real cluster, kube-controller-manager reacts to many writes, for example by deleting the pods of a deleted
ReplicaSet. Here ``object_writes.ObjectWriter`` calls ``ControllerManagerEffects`` for that, within the same request.

Most effects are writes themselves, and go through the writer again. So any write can change or remove other objects,
and an object that was read before a write may be outdated or gone after it.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from agent.model.times import rfc3339
from agent.sim.apiserver.authentication import BOOTSTRAP_SECRET_TYPE, cluster_info_signature, secret_data
from agent.sim.apiserver.authorization import AccessRequest, Authorizer
from agent.sim.apiserver.certificates import CertificateAuthority
from agent.sim.apiserver.http_messages import ADMIN, ApiRequest, AuthenticatedUser, Clock, RequestTarget
from agent.sim.apiserver.resources import (
    BUILT_IN,
    CONFIG_MAP,
    CRD,
    SERVICE_ACCOUNT,
    Object,
    Resource,
    resources_of_crd,
)
from agent.sim.apiserver.store import RevisionStore, StoredObject, key_of

if TYPE_CHECKING:
    from agent.sim.apiserver.object_writes import ObjectWriter

FOREGROUND_FINALIZER: Final = "foregroundDeletion"
KUBELET_SIGNER: Final = "kubernetes.io/kube-apiserver-client-kubelet"
SUPPORTED_SIGNERS: Final = (KUBELET_SIGNER, "kubernetes.io/kube-apiserver-client")
"""An approved certificate request for any other signer gets no certificate."""

_SIGNATURE_KEY_PREFIX: Final = "jws-kubeconfig-"
"""In cluster-info, the key of a signature is this prefix followed by the bootstrap token's ID."""
_CONTROLLER_REQUEST: Final = ApiRequest("PUT", "")
"""Stands in for the request when ``ControllerManagerEffects`` writes. It is never a dry run."""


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
                # ``key`` is (namespace, name), and ``{}`` are the DeleteOptions.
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
        self._store.put(collection, obj)  # not through the writer, so it causes no further effects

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
        # As in Kubernetes, the entitlement is an RBAC permission on a subresource that is never served.
        auto_approval = AccessRequest("create", resource.group, f"{resource.plural}/nodeclient")
        if is_pending_kubelet_request and self._authorizer.allows(user, auto_approval):
            status["conditions"] = [_auto_approved_condition(rfc3339(self._clock()))]
            condition_types = {"Approved"}

        is_approved = "Approved" in condition_types and condition_types.isdisjoint({"Denied", "Failed"})
        if is_approved and signer in SUPPORTED_SIGNERS:
            certificate = self._authority.sign(spec["request"], spec["usages"], spec.get("expirationSeconds"))
            # Each signing gives another certificate. Replacing the first would lead here again, without end.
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
