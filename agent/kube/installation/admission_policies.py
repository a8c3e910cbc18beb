"""The admission policies that narrow the daemon's rights where RBAC cannot: for Secrets and for pods."""

from typing import Final

from agent.kube.installation.object_kinds import Manifest
from agent.model import names

POLICY: Final = "joinery-secrets"
POD_POLICY: Final = "joinery-pods"
POLICY_API: Final = "admissionregistration.k8s.io/v1"

_HASH: Final = names.POD_TEMPLATE_HASH
_CHANGEABLE: Final = {
    "metadata": ["labels", "annotations", "ownerReferences", "managedFields"],
    "metadata.?labels.orValue({})": [_HASH],
    "metadata.?annotations.orValue({})": [names.HANDED_OVER],
    "status": ["nominatedNodeName"],
}
"""For each part of a pod, the keys that the daemon may change."""


def admission_policies(user: str) -> list[Manifest]:
    """Return the policies for ``user``, each followed by its binding."""
    return [*_secrets_policy(user), *_pods_policy(user)]


def _secrets_policy(user: str) -> list[Manifest]:
    """Forbid writing any Secret except bootstrap tokens. Another could yield any ServiceAccount's token."""
    secret = "(object == null ? oldObject : object)"  # noqa: S105 (a CEL expression: a deletion has only the old object)
    return _policy(
        POLICY,
        "the daemon writes bootstrap tokens and no other Secret",
        user,
        {"resources": ["secrets"], "operations": ["CREATE", "UPDATE", "DELETE"]},
        {
            f"{secret}.type == 'bootstrap.kubernetes.io/token'": (
                "Joinery writes Secrets of the type bootstrap.kubernetes.io/token only"
            )
        },
    )


def _pods_policy(user: str) -> list[Manifest]:
    """Forbid any change to a pod except a nomination and a hand-over.

    A patch of ``pods/status`` can change labels too, and so which Services and NetworkPolicies select a pod.
    """
    parts = ", ".join(f"[dyn(object.{part}), dyn(oldObject.{part}), dyn({keys})]" for part, keys in _CHANGEABLE.items())
    is_unchanged = "p[0].all(k, k in p[2] || (k in p[1] && p[0][k] == p[1][k])) && p[1].all(k, k in p[2] || k in p[0])"
    owners, old_owners = (f"{pod}.metadata.?ownerReferences.orValue([])" for pod in ("object", "oldObject"))
    value, old_value = (f"{pod}.metadata.?labels['{_HASH}'].orValue('')" for pod in ("object", "oldObject"))
    prefix = "object.metadata.?generateName.orValue('')"
    is_deployment = f"o.kind == 'Deployment' && !o.?controller.orValue(false) && {prefix}.startsWith(o.name + '-')"
    is_released = (
        f"{old_owners}.exists(o, o.kind == 'ReplicaSet') && size({owners}) == 1 && {owners}.all(o, {is_deployment})"
    )
    return _policy(
        POD_POLICY,
        "the daemon nominates pods and hands them over, and changes nothing else of them",
        user,
        {"resources": ["pods", "pods/status"], "operations": ["UPDATE"]},
        {
            f"object.spec == oldObject.spec && [{parts}].all(p, {is_unchanged})": (
                f"Joinery changes only a pod's {_HASH}, its own annotation and the nominated node"
            ),
            f"{owners} == {old_owners} || ({is_released})": (
                "Joinery hands a pod only from its ReplicaSet to its Deployment"
            ),
            f"{value} in ['', {old_value}] || {prefix}.endsWith('-' + {value} + '-')": (
                "Joinery gives a pod back only to its own ReplicaSet"
            ),
        },
    )


def _policy(name: str, why: str, user: str, requests: Manifest, validations: dict[str, str]) -> list[Manifest]:
    """Return a policy for the user's ``requests``, and its binding. ``validations`` maps CEL to messages."""
    spec = {
        "failurePolicy": "Fail",
        "matchConstraints": {"resourceRules": [{"apiGroups": [""], "apiVersions": ["v1"], **requests}]},
        "matchConditions": [{"name": "is-joinery", "expression": f"request.userInfo.username == '{user}'"}],
        "validations": [{"expression": expression, "message": message} for expression, message in validations.items()],
    }
    return [
        {
            "apiVersion": POLICY_API,
            "kind": "ValidatingAdmissionPolicy",
            "metadata": {"name": name, "annotations": {names.WHY: why}},
            "spec": spec,
        },
        {
            "apiVersion": POLICY_API,
            "kind": "ValidatingAdmissionPolicyBinding",
            "metadata": {"name": name},
            "spec": {"policyName": name, "validationActions": ["Deny"]},
        },
    ]
