"""The objects with which the simulated cluster starts: what ``kubeadm init`` leaves in a new cluster.

Joinery and joining nodes rely on them. For example, a node reads cluster-info anonymously to find the cluster's CA, and
its bootstrap token needs a role to request a certificate. Of kube-apiserver's default roles, only those that
administrators, kubelets and joining nodes need are included.

Sources: kubernetes.io/docs/reference/setup-tools/kubeadm/implementation-details and .../access-authn-authz/rbac.
"""

import base64
from collections.abc import Iterator, Sequence
from typing import Any, Final

import yaml

from agent.model.names import KUBEADM_GROUP
from agent.sim.apiserver.authentication import ANONYMOUS
from agent.sim.apiserver.http_messages import AUTHENTICATED, MASTERS
from agent.sim.apiserver.resources import Object

NAMESPACES: Final = ("default", "kube-system", "kube-public", "kube-node-lease")
KUBERNETES_VERSION: Final = "v1.36.3"
SYSTEM_PRIORITIES: Final = {"system-cluster-critical": 2_000_000_000, "system-node-critical": 2_000_001_000}
"""The values of the built-in PriorityClasses, by name."""
_RBAC_API_GROUP: Final = "rbac.authorization.k8s.io"
_CERTIFICATES_API_GROUP: Final = "certificates.k8s.io"
_NODES_GROUP: Final = "system:nodes"
_ALL: Final = ["*"]
_DISCOVERY_URLS: Final = [
    "/api",
    "/api/*",
    "/apis",
    "/apis/*",
    "/healthz",
    "/livez",
    "/openapi",
    "/openapi/*",
    "/readyz",
    "/version",
    "/version/",
]
_PUBLIC_URLS: Final = ["/healthz", "/livez", "/readyz", "/version", "/version/"]


def new_cluster_objects(server_url: str, ca_pem: str, cluster_name: str = "kubernetes") -> list[Object]:
    """Return all objects of a new cluster. Create them in this order, because the namespaces must exist first."""
    endpoint = server_url.partition("://")[2]
    namespaces: list[Object] = [
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}} for name in NAMESPACES
    ]
    cluster_configuration = _cluster_configuration(endpoint, cluster_name)
    return [
        *namespaces,
        _config_map("kube-public", "cluster-info", {"kubeconfig": _public_kubeconfig(server_url, ca_pem)}),
        _config_map("kube-public", "kube-root-ca.crt", {"ca.crt": ca_pem}),
        _config_map("kube-system", "kubeadm-config", {"ClusterConfiguration": cluster_configuration}),
        _config_map("kube-system", "kubelet-config", {"kubelet": _kubelet_configuration()}),
        *_priority_classes(),
        *_user_cluster_roles(),
        *_node_cluster_roles(),
        *_namespaced_roles(),
    ]


def _public_kubeconfig(server_url: str, ca_pem: str) -> str:
    """Return the kubeconfig that cluster-info publishes, as YAML: the server and its CA, without credentials."""
    ca_data = base64.b64encode(ca_pem.encode()).decode()
    document = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "", "cluster": {"server": server_url, "certificate-authority-data": ca_data}}],
        "contexts": None,
        "current-context": "",
        "users": None,
    }
    return str(yaml.safe_dump(document))


def _cluster_configuration(endpoint: str, cluster_name: str) -> str:
    """Return kubeadm's ClusterConfiguration as YAML."""
    document = {
        "apiVersion": "kubeadm.k8s.io/v1beta4",
        "kind": "ClusterConfiguration",
        "clusterName": cluster_name,
        "controlPlaneEndpoint": endpoint,
        "kubernetesVersion": KUBERNETES_VERSION,
        "networking": {"dnsDomain": "cluster.local", "serviceSubnet": "10.96.0.0/12"},
    }
    return str(yaml.safe_dump(document))


def _kubelet_configuration() -> str:
    """Return the cluster's KubeletConfiguration as YAML."""
    document = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "cgroupDriver": "systemd",
        "clusterDNS": ["10.96.0.10"],
        "clusterDomain": "cluster.local",
        "rotateCertificates": True,
        "staticPodPath": "/etc/kubernetes/manifests",
    }
    return str(yaml.safe_dump(document))


def _config_map(namespace: str, name: str, data: dict[str, str]) -> Object:
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "namespace": namespace}, "data": data}


def _priority_classes() -> Iterator[Object]:
    for name, value in SYSTEM_PRIORITIES.items():
        yield {
            "apiVersion": "scheduling.k8s.io/v1",
            "kind": "PriorityClass",
            "metadata": {"name": name},
            "value": value,
            "globalDefault": False,
            "preemptionPolicy": "PreemptLowerPriority",
        }


def _user_cluster_roles() -> Iterator[Object]:
    """Yield the ClusterRoles and bindings for administrators, and for what any user may ask the server."""
    admin_rules = [_rule(_ALL, _ALL, _ALL), {"nonResourceURLs": _ALL, "verbs": _ALL}]
    yield from _cluster_role_and_binding("cluster-admin", admin_rules, MASTERS)
    yield _binding("kubeadm:cluster-admins", role="cluster-admin", groups=["kubeadm:cluster-admins"])

    public_rules = [{"nonResourceURLs": list(_PUBLIC_URLS), "verbs": ["get"]}]
    yield from _cluster_role_and_binding("system:public-info-viewer", public_rules, AUTHENTICATED, *ANONYMOUS.groups)

    discovery_rules = [{"nonResourceURLs": list(_DISCOVERY_URLS), "verbs": ["get"]}]
    yield from _cluster_role_and_binding("system:discovery", discovery_rules, AUTHENTICATED)

    self_review_rules = [
        _rule(["authorization.k8s.io"], ["selfsubjectaccessreviews"], ["create"]),
        _rule(["authentication.k8s.io"], ["selfsubjectreviews"], ["create"]),
    ]
    yield from _cluster_role_and_binding("system:basic-user", self_review_rules, AUTHENTICATED)


def _node_cluster_roles() -> Iterator[Object]:
    """Yield the ClusterRoles and bindings with which kubelets get their certificates.

    ``KUBEADM_GROUP`` is the group of kubeadm's own bootstrap tokens.
    """
    request_rule = _rule([_CERTIFICATES_API_GROUP], ["certificatesigningrequests"], ["create", "get", "list", "watch"])
    yield _role("system:node-bootstrapper", [request_rule])
    yield _binding("kubeadm:kubelet-bootstrap", role="system:node-bootstrapper", groups=[KUBEADM_GROUP])

    # No client calls these subresources. The permission to create one entitles a user to automatic approval.
    for subresource, purpose, group in (
        ("nodeclient", "bootstrap", KUBEADM_GROUP),
        ("selfnodeclient", "certificate-rotation", _NODES_GROUP),
    ):
        role = f"system:certificates.k8s.io:certificatesigningrequests:{subresource}"
        approval_rule = _rule([_CERTIFICATES_API_GROUP], [f"certificatesigningrequests/{subresource}"], ["create"])
        yield _role(role, [approval_rule])
        yield _binding(f"kubeadm:node-autoapprove-{purpose}", role=role, groups=[group])

    yield from _cluster_role_and_binding("kubeadm:get-nodes", [_rule([""], ["nodes"], ["get"])], KUBEADM_GROUP)


def _namespaced_roles() -> Iterator[Object]:
    """Yield the Roles and bindings that let joining nodes read cluster-info and the cluster's configuration."""
    info_role = "kubeadm:bootstrap-signer-clusterinfo"
    yield _role(info_role, [_read_config_map_rule("cluster-info")], namespace="kube-public")
    info_binding = _binding(info_role, role=info_role, groups=(), namespace="kube-public")
    anonymous = {"kind": "User", "name": ANONYMOUS.name, "apiGroup": _RBAC_API_GROUP}
    yield info_binding | {"subjects": [anonymous]}

    for role, config_map in (
        ("kubeadm:nodes-kubeadm-config", "kubeadm-config"),
        ("kubeadm:kubelet-config", "kubelet-config"),
    ):
        yield _role(role, [_read_config_map_rule(config_map)], namespace="kube-system")
        yield _binding(role, role=role, groups=[_NODES_GROUP, KUBEADM_GROUP], namespace="kube-system")


def _rule(api_groups: list[str], resources: list[str], verbs: list[str]) -> dict[str, Any]:
    return {"apiGroups": api_groups, "resources": resources, "verbs": verbs}


def _read_config_map_rule(name: str) -> dict[str, Any]:
    return _rule([""], ["configmaps"], ["get"]) | {"resourceNames": [name]}


def _role(name: str, rules: list[dict[str, Any]], namespace: str = "") -> Object:
    """Return a Role, or a ClusterRole if ``namespace`` is empty."""
    return {
        "apiVersion": f"{_RBAC_API_GROUP}/v1",
        "kind": "Role" if namespace else "ClusterRole",
        "metadata": _metadata(name, namespace),
        "rules": rules,
    }


def _binding(name: str, role: str, groups: Sequence[str], namespace: str = "") -> Object:
    """Return a RoleBinding of the role to the groups, or a ClusterRoleBinding if ``namespace`` is empty."""
    role_kind = "Role" if namespace else "ClusterRole"
    return {
        "apiVersion": f"{_RBAC_API_GROUP}/v1",
        "kind": f"{role_kind}Binding",
        "metadata": _metadata(name, namespace),
        "roleRef": {"apiGroup": _RBAC_API_GROUP, "kind": role_kind, "name": role},
        "subjects": [{"kind": "Group", "name": group, "apiGroup": _RBAC_API_GROUP} for group in groups],
    }


def _metadata(name: str, namespace: str) -> dict[str, str]:
    return {"name": name, "namespace": namespace} if namespace else {"name": name}


def _cluster_role_and_binding(name: str, rules: list[dict[str, Any]], *groups: str) -> tuple[Object, Object]:
    """Return a ClusterRole, and a ClusterRoleBinding of the same name that grants it to the groups."""
    return _role(name, rules), _binding(name, role=name, groups=groups)
