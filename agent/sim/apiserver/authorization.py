"""Decides what a user may do, by the stored RBAC objects and a simplified node authorizer.

Sources: kubernetes.io/docs/reference/access-authn-authz/rbac and .../node. Of NodeRestriction, only the rules that keep
a node from writing another node's objects are implemented.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec

from agent.sim.apiserver.http_messages import MASTERS, AuthenticatedUser
from agent.sim.apiserver.resources import Object
from agent.sim.apiserver.status_errors import StatusError
from agent.sim.apiserver.store import RevisionStore

NODES: Final = "system:nodes"
_NODE: Final = "system:node:"
_READ: Final = frozenset({"get", "list", "watch"})
_NODE_READS: Final = frozenset(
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
    """An action to authorize: a verb on a resource, or on ``path`` for a URL that is not a resource."""

    verb: str
    group: str = ""
    resource: str = ""
    """The resource's plural, with the subresource if there is one: ``pods/eviction``."""
    namespace: str = ""
    name: str = ""
    path: str = ""


class Authorizer:
    """Authorizes requests. Reads roles from the store each time, so a changed role takes effect at once."""

    def __init__(self, store: RevisionStore) -> None:
        self._store = store

    def check(self, user: AuthenticatedUser, attempt: AccessRequest) -> None:
        """Raise a refusal (403), worded as by the real API server, unless the user is allowed the attempt."""
        if self.allows(user, attempt):
            return
        if attempt.path:
            raise StatusError(
                403,
                "Forbidden",
                f'forbidden: User "{user.name}" cannot {attempt.verb} path "{attempt.path}"',
                details={},
            )
        label = attempt.resource.partition("/")[0] + (f".{attempt.group}" if attempt.group else "")
        scope = f'in the namespace "{attempt.namespace}"' if attempt.namespace else "at the cluster scope"
        named = f' "{attempt.name}"' if attempt.name else ""
        text = (  # a sentence, which the linter takes for SQL
            f'{label}{named} is forbidden: User "{user.name}" cannot {attempt.verb} resource "{attempt.resource}" '
            f'in API group "{attempt.group}" {scope}'
        )
        details = {"kind": attempt.resource.partition("/")[0]}
        details |= {"name": attempt.name} if attempt.name else {}
        details |= {"group": attempt.group} if attempt.group else {}
        raise StatusError(403, "Forbidden", text, details=details)

    def allows(self, user: AuthenticatedUser, attempt: AccessRequest) -> bool:
        """Return whether the attempt is allowed: by membership of system:masters, the node authorizer or RBAC."""
        if MASTERS in user.groups or (node_of(user) and _node_allows(node_of(user), attempt)):
            return True
        return any(_rule_allows(rule, attempt) for rule in self._rules_of_user(user, attempt.namespace))

    def _rules_of_user(self, user: AuthenticatedUser, namespace: str) -> Iterable[Mapping[str, Any]]:
        """Yield the rules of all roles that are bound to the user, cluster-wide or in this namespace."""
        bindings = [s.object for s in self._store.all("clusterrolebindings.rbac.authorization.k8s.io")]
        if namespace:
            bindings += [s.object for s in self._store.all("rolebindings.rbac.authorization.k8s.io", namespace)]
        for binding in bindings:
            binding_namespace = binding["metadata"].get("namespace", "")
            if any(_matches_subject(user, subject, binding_namespace) for subject in binding.get("subjects") or ()):
                yield from self._rules_of_role(binding["roleRef"], binding_namespace)

    def _rules_of_role(self, ref: Mapping[str, str], binding_namespace: str) -> Iterable[Mapping[str, Any]]:
        """Return the rules of the role that a ``roleRef`` names, or none if that role does not exist."""
        collection = "clusterroles" if ref["kind"] == "ClusterRole" else "roles"
        key = ("", ref["name"]) if ref["kind"] == "ClusterRole" else (binding_namespace, ref["name"])
        found = self._store.get(f"{collection}.rbac.authorization.k8s.io", key)
        return (found.object.get("rules") or ()) if found else ()


def node_of(user: AuthenticatedUser) -> str:
    """Return the node's name if the user is a node, otherwise an empty string."""
    return user.name.removeprefix(_NODE) if user.name.startswith(_NODE) and NODES in user.groups else ""


def check_node_restriction(user: AuthenticatedUser, kind: str, obj: Object) -> None:
    """Raise a refusal (403) if the user is a node and writes another node's Node, pod or Lease (NodeRestriction)."""
    node = node_of(user)
    if not node:
        return
    name = obj["metadata"].get("name", "")
    if kind == "nodes" and name != node:
        raise _forbidden("nodes", name, f"node {node!r} is not allowed to modify node {name!r}")
    if kind == "pods" and (obj.get("spec") or {}).get("nodeName") != node:
        raise _forbidden("pods", name, f"node {node!r} can only write pods of its own")
    if kind == "leases.coordination.k8s.io" and name != node:
        raise _forbidden("leases.coordination.k8s.io", name, f"node {node!r} is not allowed to access another's lease")


def _forbidden(label: str, name: str, why: str) -> StatusError:
    return StatusError(403, "Forbidden", f'{label} "{name}" is forbidden: {why}', details={"name": name, "kind": label})


def _matches_subject(user: AuthenticatedUser, subject: Mapping[str, str], binding_namespace: str) -> bool:
    """Return whether a binding's subject names the user or one of the user's groups."""
    if subject["kind"] == "User":
        return subject["name"] == user.name
    if subject["kind"] == "Group":
        return subject["name"] in user.groups
    return user.name == f"system:serviceaccount:{subject.get('namespace') or binding_namespace}:{subject['name']}"


def _rule_allows(rule: Mapping[str, Any], attempt: AccessRequest) -> bool:
    """Return whether one RBAC rule allows the attempt."""
    if not _covers(rule.get("verbs"), attempt.verb):
        return False
    if attempt.path:
        return any(
            url in {"*", attempt.path} or (url.endswith("*") and attempt.path.startswith(url[:-1]))
            for url in rule.get("nonResourceURLs") or ()
        )
    if not _covers(rule.get("apiGroups"), attempt.group):
        return False
    names = rule.get("resourceNames") or ()
    if names and attempt.name not in names:
        return False
    resources = rule.get("resources") or ()
    subresource = attempt.resource.partition("/")[2]
    return _covers(resources, attempt.resource) or bool(subresource and f"*/{subresource}" in resources)


def _covers(listed: Iterable[str] | None, wanted: str) -> bool:
    return any(item in {"*", wanted} for item in listed or ())


def _node_allows(node: str, attempt: AccessRequest) -> bool:
    """Return whether the node authorizer allows this node's kubelet the attempt."""
    resource, verb = attempt.resource, attempt.verb
    if attempt.path:
        return False
    if resource in {"nodes", "nodes/status"} and verb in {"create", "update", "patch"}:
        return verb == "create" or attempt.name == node
    if resource in {"pods/status", "pods"} and verb in {"update", "patch", "delete", "create"}:
        return resource == "pods/status" or verb == "delete"
    if resource == "pods/eviction":
        return verb == "create"
    if attempt.group == "coordination.k8s.io":
        return attempt.namespace == "kube-node-lease" and (verb == "create" or attempt.name == node)
    if resource.startswith("certificatesigningrequests"):
        return verb in {"create", *_READ}
    if resource == "events":
        return verb in {"create", "update", "patch"}
    return resource in _NODE_READS and verb in _READ
