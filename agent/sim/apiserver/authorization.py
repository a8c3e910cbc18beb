"""Decides what a user of the simulated API server may do, so that tests notice a permission that Joinery lacks.

A request is allowed if the user is in system:masters, if the user is a kubelet and a simplified node authorizer allows
it, or if a stored RBAC rule allows it. ``check_node_restriction`` is a separate, later check on the object itself. Of
the NodeRestriction admission plugin, it has only the rules that stop a node from writing another node's objects.

Sources: kubernetes.io/docs/reference/access-authn-authz/rbac and .../node.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec

from agent.sim.apiserver.http_messages import MASTERS, AuthenticatedUser
from agent.sim.apiserver.resources import Object
from agent.sim.apiserver.status_errors import StatusError
from agent.sim.apiserver.store import RevisionStore

NODES_GROUP: Final = "system:nodes"
_NODE_USER_PREFIX: Final = "system:node:"
_READ_VERBS: Final = frozenset({"get", "list", "watch"})
_NODE_READABLE_RESOURCES: Final = frozenset(
    {
        "pods",
        "services",
        "nodes",
        "persistentvolumes",
        "persistentvolumeclaims",
        "configmaps",
        "secrets",
        "volumeattachments",
        "csinodes",
    }
)
"""Resources that kubelets may read. Unlike the real authorizer, this is not limited to the node's own pods."""


class AccessRequest(msgspec.Struct, frozen=True):
    """An action to authorize: a verb on either a resource or a non-resource URL."""

    verb: str
    group: str = ""
    """The API group, empty for the core group."""
    resource: str = ""
    """The resource's plural, with the subresource if there is one: ``pods/eviction``."""
    namespace: str = ""
    """Empty for an action at the cluster scope."""
    name: str = ""
    """Empty if the action is not limited to one object."""
    path: str = ""
    """A non-resource URL, such as ``/healthz``. If it is set, only ``verb`` is used besides it."""


class Authorizer:
    """Authorizes requests. Reads roles from the store each time, so a changed role takes effect at once."""

    def __init__(self, store: RevisionStore) -> None:
        self._store = store

    def check(self, user: AuthenticatedUser, access: AccessRequest) -> None:
        """Raise StatusError (403) unless the user is allowed this access."""
        if not self.allows(user, access):
            raise _access_denied_error(user, access)

    def allows(self, user: AuthenticatedUser, access: AccessRequest) -> bool:
        if MASTERS in user.groups:
            return True
        node_name = _node_name_of(user)
        if node_name and _node_authorizer_allows(node_name, access):
            return True
        return any(_rule_allows(rule, access) for rule in self._rules_of_user(user, access.namespace))

    def _rules_of_user(self, user: AuthenticatedUser, namespace: str) -> Iterable[Mapping[str, Any]]:
        """Yield the rules of all roles that are bound to the user, cluster-wide or in this namespace."""
        bindings = self._store.all("clusterrolebindings.rbac.authorization.k8s.io")
        # RoleBindings grant nothing at the cluster scope, and ``all`` would return those of every namespace.
        if namespace:
            bindings += self._store.all("rolebindings.rbac.authorization.k8s.io", namespace)
        for stored in bindings:
            binding = stored.object
            binding_namespace = binding["metadata"].get("namespace", "")
            subjects = binding.get("subjects") or ()
            if any(_matches_subject(user, subject, binding_namespace) for subject in subjects):
                yield from self._rules_of_role(binding["roleRef"], binding_namespace)

    def _rules_of_role(self, role_ref: Mapping[str, str], binding_namespace: str) -> Iterable[Mapping[str, Any]]:
        """Return the rules of the role that a ``roleRef`` names, or no rules if that role does not exist."""
        if role_ref["kind"] == "ClusterRole":
            role = self._store.get("clusterroles.rbac.authorization.k8s.io", ("", role_ref["name"]))
        else:
            role = self._store.get("roles.rbac.authorization.k8s.io", (binding_namespace, role_ref["name"]))
        if role is None:
            return ()
        return role.object.get("rules") or ()


def _access_denied_error(user: AuthenticatedUser, access: AccessRequest) -> StatusError:
    """Return the 403 for a denied access, worded as by kube-apiserver."""
    if access.path:
        message = f'forbidden: User "{user.name}" cannot {access.verb} path "{access.path}"'
        return StatusError(403, "Forbidden", message, details={})

    plural, _, _ = access.resource.partition("/")
    qualified_resource = f"{plural}.{access.group}" if access.group else plural
    quoted_name = f' "{access.name}"' if access.name else ""
    scope = f'in the namespace "{access.namespace}"' if access.namespace else "at the cluster scope"
    message = (
        f'{qualified_resource}{quoted_name} is forbidden: User "{user.name}" cannot {access.verb} '
        f'resource "{access.resource}" in API group "{access.group}" {scope}'
    )
    details = {"kind": plural}
    if access.name:
        details["name"] = access.name
    if access.group:
        details["group"] = access.group
    return StatusError(403, "Forbidden", message, details=details)


def _matches_subject(user: AuthenticatedUser, subject: Mapping[str, str], binding_namespace: str) -> bool:
    """Return whether a binding's subject (a User, Group or ServiceAccount) is the user or one of the user's groups."""
    if subject["kind"] == "User":
        return subject["name"] == user.name
    if subject["kind"] == "Group":
        return subject["name"] in user.groups
    account_namespace = subject.get("namespace") or binding_namespace
    return user.name == f"system:serviceaccount:{account_namespace}:{subject['name']}"


def _rule_allows(rule: Mapping[str, Any], access: AccessRequest) -> bool:
    """Return whether one RBAC rule allows the access."""
    if not _covers(rule.get("verbs"), access.verb):
        return False
    if access.path:
        return any(_matches_url(pattern, access.path) for pattern in rule.get("nonResourceURLs") or ())
    if not _covers(rule.get("apiGroups"), access.group):
        return False
    allowed_names = rule.get("resourceNames") or ()
    if allowed_names and access.name not in allowed_names:
        return False

    resources = rule.get("resources") or ()
    if _covers(resources, access.resource):
        return True
    _, _, subresource = access.resource.partition("/")
    return bool(subresource) and f"*/{subresource}" in resources


def _covers(rule_values: Iterable[str] | None, requested: str) -> bool:
    """Return whether a list in an RBAC rule contains the requested value or the wildcard."""
    return any(value in {"*", requested} for value in rule_values or ())


def _matches_url(pattern: str, path: str) -> bool:
    """Return whether an entry of ``nonResourceURLs`` matches the path. A final ``*`` stands for any ending."""
    if pattern in {"*", path}:
        return True
    return pattern.endswith("*") and path.startswith(pattern.removesuffix("*"))


def _node_name_of(user: AuthenticatedUser) -> str:
    """Return the name of the user's node if the user is a kubelet, otherwise an empty string."""
    is_kubelet = user.name.startswith(_NODE_USER_PREFIX) and NODES_GROUP in user.groups
    return user.name.removeprefix(_NODE_USER_PREFIX) if is_kubelet else ""


def _node_authorizer_allows(node_name: str, access: AccessRequest) -> bool:
    """Return whether the node authorizer allows this node's kubelet the access.

    A create has no name in its path, and a pod's path does not show its node. So these writes are allowed here, and
    ``check_node_restriction`` checks the object later.
    """
    if access.path:
        return False
    resource = access.resource
    verb = access.verb
    is_create_or_own = verb == "create" or access.name == node_name

    if resource in {"nodes", "nodes/status"} and verb in {"create", "update", "patch"}:
        return is_create_or_own
    if resource in {"pods/status", "pods"} and verb in {"update", "patch", "delete", "create"}:
        return resource == "pods/status" or verb == "delete"  # it may not create a pod, or change a pod's spec
    if resource == "pods/eviction":
        return verb == "create"
    if access.group == "coordination.k8s.io":
        return access.namespace == "kube-node-lease" and is_create_or_own
    if resource.startswith("certificatesigningrequests"):
        return verb == "create" or verb in _READ_VERBS
    if resource == "events":
        return verb in {"create", "update", "patch"}
    return resource in _NODE_READABLE_RESOURCES and verb in _READ_VERBS


def check_node_restriction(user: AuthenticatedUser, collection: str, obj: Object) -> None:
    """Raise StatusError (403) if the user is a kubelet, and ``obj`` is another node's Node, pod or Lease.

    ``collection`` is the object's collection in the store (``Resource.collection``).
    """
    node_name = _node_name_of(user)
    if not node_name:
        return
    name = obj["metadata"].get("name", "")
    if collection == "nodes" and name != node_name:
        raise _restriction_error(collection, name, f"node {node_name!r} is not allowed to modify node {name!r}")
    if collection == "pods" and (obj.get("spec") or {}).get("nodeName") != node_name:
        raise _restriction_error(collection, name, f"node {node_name!r} can only write pods of its own")
    if collection == "leases.coordination.k8s.io" and name != node_name:
        raise _restriction_error(collection, name, f"node {node_name!r} is not allowed to access another's lease")


def _restriction_error(collection: str, name: str, cause: str) -> StatusError:
    message = f'{collection} "{name}" is forbidden: {cause}'
    return StatusError(403, "Forbidden", message, details={"name": name, "kind": collection})
