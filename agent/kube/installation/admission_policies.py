"""The ValidatingAdmissionPolicies that narrow the daemon's permissions where RBAC is too coarse.

* Secrets: the daemon creates bootstrap tokens. Their names are random, so RBAC has to allow writing any Secret in
  kube-system. ``SECRETS_POLICY`` limits that to Secrets of the bootstrap token type.
* Pods: RBAC cannot limit a patch to certain fields. ``POD_POLICY`` allows only two changes: setting
  ``status.nominatedNodeName``, and a hand-over.

In a hand-over, Joinery releases a running pod from its ReplicaSet, so that a replacement starts before the pod is
removed. It takes off the pod's pod-template-hash label, and makes the Deployment its owner. It may also put the label
back, which returns the pod to the ReplicaSet.
"""

from typing import Final

from agent.kube.raw_objects import Manifest
from agent.model import names

SECRETS_POLICY: Final = "joinery-secrets"
POD_POLICY: Final = "joinery-pods"
POLICY_API: Final = "admissionregistration.k8s.io/v1"

_HASH_LABEL: Final = names.POD_TEMPLATE_HASH
_CHANGEABLE_KEYS: Final = {
    # Labels, annotations and ownerReferences are restricted further: by the next two entries, and by _owner_rule.
    "metadata": ["labels", "annotations", "ownerReferences", "managedFields"],
    "metadata.?labels.orValue({})": [_HASH_LABEL],
    "metadata.?annotations.orValue({})": [names.HANDED_OVER],
    "status": ["nominatedNodeName"],
}
"""For each map in a pod, given as a CEL path, the keys that the daemon may change."""
_GENERATE_NAME: Final = "object.metadata.?generateName.orValue('')"
"""CEL for the pod's generateName. For a Deployment's pod, that is ``<deployment>-<pod-template-hash>-``."""


def admission_policies(user: str) -> list[Manifest]:
    """Return the policies that apply to ``user``, the daemon's user name, each followed by its binding."""
    return [*_secrets_policy(user), *_pods_policy(user)]


def _secrets_policy(user: str) -> list[Manifest]:
    """Forbid writing any Secret except bootstrap tokens. With another type, one can get any ServiceAccount's token."""
    secret = "(object == null ? oldObject : object)"  # noqa: S105 (a CEL expression: a deletion has only the old object)
    is_bootstrap_token = f"{secret}.type == 'bootstrap.kubernetes.io/token'"
    return _policy_and_binding(
        SECRETS_POLICY,
        "the daemon writes bootstrap tokens and no other Secret",
        user,
        {"resources": ["secrets"], "operations": ["CREATE", "UPDATE", "DELETE"]},
        {is_bootstrap_token: "Joinery writes Secrets of the type bootstrap.kubernetes.io/token only"},
    )


def _pods_policy(user: str) -> list[Manifest]:
    """Forbid any change to a pod except a nomination and a hand-over."""
    return _policy_and_binding(
        POD_POLICY,
        "the daemon nominates pods and hands them over, and changes nothing else in them",
        user,
        # A patch of pods/status can change labels too, and so which Services and NetworkPolicies select a pod.
        {"resources": ["pods", "pods/status"], "operations": ["UPDATE"]},
        {
            _unchanged_fields_rule(): (
                f"Joinery changes only a pod's {_HASH_LABEL}, its own annotation and the nominated node"
            ),
            _owner_rule(): "Joinery hands a pod only from its ReplicaSet to its Deployment",
            _hash_label_rule(): "Joinery gives a pod back only to its own ReplicaSet",
        },
    )


def _unchanged_fields_rule() -> str:
    """Return CEL that requires the pod to be unchanged, except for ``_CHANGEABLE_KEYS``."""
    # Each triple p is [new map, old map, changeable keys]. dyn() lets one CEL list hold these different types.
    triples = ", ".join(
        f"[dyn(object.{path}), dyn(oldObject.{path}), dyn({keys})]" for path, keys in _CHANGEABLE_KEYS.items()
    )
    # Apart from the changeable keys, none is added or modified (first half), and none is removed (second half).
    is_unchanged = "p[0].all(k, k in p[2] || (k in p[1] && p[0][k] == p[1][k])) && p[1].all(k, k in p[2] || k in p[0])"
    return f"object.spec == oldObject.spec && [{triples}].all(p, {is_unchanged})"


def _owner_rule() -> str:
    """Return CEL that lets a pod's owner change only from a ReplicaSet to the pod's own Deployment."""
    owners = "object.metadata.?ownerReferences.orValue([])"
    old_owners = "oldObject.metadata.?ownerReferences.orValue([])"
    # The Deployment is an owner, but not the controller. Its name must be the start of the pod's generateName.
    is_own_deployment = (
        f"o.kind == 'Deployment' && !o.?controller.orValue(false) && {_GENERATE_NAME}.startsWith(o.name + '-')"
    )
    is_released = (
        f"{old_owners}.exists(o, o.kind == 'ReplicaSet') && size({owners}) == 1 && {owners}.all(o, {is_own_deployment})"
    )
    return f"{owners} == {old_owners} || ({is_released})"


def _hash_label_rule() -> str:
    """Return CEL that lets the pod-template-hash label be removed, kept, or restored to its original value."""
    new_hash = f"object.metadata.?labels['{_HASH_LABEL}'].orValue('')"
    old_hash = f"oldObject.metadata.?labels['{_HASH_LABEL}'].orValue('')"
    # A pod without the label still has the original hash at the end of its generateName.
    return f"{new_hash} in ['', {old_hash}] || {_GENERATE_NAME}.endsWith('-' + {new_hash} + '-')"


def _policy_and_binding(
    name: str, purpose: str, user: str, resource_rule: Manifest, validations: dict[str, str]
) -> list[Manifest]:
    """Return a policy for the user's requests that match ``resource_rule``, and its binding.

    ``validations`` maps each CEL expression that must be true to the message with which a request is denied otherwise.
    """
    spec = {
        "failurePolicy": "Fail",
        "matchConstraints": {"resourceRules": [{"apiGroups": [""], "apiVersions": ["v1"], **resource_rule}]},
        "matchConditions": [{"name": "is-joinery", "expression": f"request.userInfo.username == '{user}'"}],
        "validations": [{"expression": expression, "message": message} for expression, message in validations.items()],
    }
    return [
        {
            "apiVersion": POLICY_API,
            "kind": "ValidatingAdmissionPolicy",
            "metadata": {"name": name, "annotations": {names.EXPLANATION: purpose}},
            "spec": spec,
        },
        {
            "apiVersion": POLICY_API,
            "kind": "ValidatingAdmissionPolicyBinding",
            "metadata": {"name": name},
            "spec": {"policyName": name, "validationActions": ["Deny"]},
        },
    ]
