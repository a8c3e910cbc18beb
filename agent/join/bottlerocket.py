"""Builds Bottlerocket's userData: its settings in TOML, with a bootstrap container that fetches the token.

Bottlerocket has no shell, no package manager and no kubeadm. Its kubelet takes the bootstrap token from the settings.
A bootstrap container writes the token there before kubelet starts, so that userData does not contain it
(bottlerocket.dev/en/os, settings.kubernetes and settings.bootstrap-containers).
"""

import base64
import ipaddress
from collections.abc import Mapping
from typing import Any, Final

from agent.join.cluster_info import JoinFacts
from agent.join.errors import UserDataRenderError
from agent.join.userdata_formats import BOOTSTRAP_CONTAINER_NAME, format_toml
from agent.manifests.kinds.ec2nodeclass import EC2NodeClassSpec
from agent.manifests.kinds.kubelet_config import kubelet_configuration
from agent.manifests.userdata_checks.bottlerocket import KUBELET_SETTINGS
from agent.model.names import UNREGISTERED_TAINT

IMAGE: Final = "public.ecr.aws/bottlerocket/bottlerocket-bootstrap:v0.4.0"
"""Bottlerocket's own bootstrap image. It runs the script given as its user data, and includes the AWS CLI."""
_MAX_PODS: Final = 110
"""The kubelet's default, which scheduling assumes. Bottlerocket's default is the limit of the AWS VPC CNI."""
_DNS_ADDRESS_INDEX: Final = 10
"""kubeadm gives the cluster's DNS the tenth address of the service network."""
_CLUSTER_KUBELET_FIELDS: Final = (
    "maxPods",
    "clusterDNS",
    "clusterDomain",
    "kubeReserved",
    "systemReserved",
    "evictionHard",
)
"""The kubelet fields that other nodes get from kubeadm join, and that pods or the planned node size depend on."""
_INSTANCE_STORE_COMMAND: Final = {
    "commands": [
        ["apiclient", "ephemeral-storage", "init"],
        [
            "apiclient",
            "ephemeral-storage",
            "bind",
            "--dirs",
            "/var/lib/containerd",
            "/var/lib/kubelet",
            "/var/log/pods",
        ],
    ],
    "mode": "always",
    "essential": True,
}
"""A bootstrap command that combines the instance store disks. It does nothing if there are none."""
_STRING_FIELDS: Final = frozenset({"imageGCHighThresholdPercent", "imageGCLowThresholdPercent"})
"""Kubelet fields that are numbers in a KubeletConfiguration, but are written as strings for Bottlerocket."""


def render_settings(
    spec: EC2NodeClassSpec,
    facts: JoinFacts,
    user_settings: Mapping[str, Any],
    script: str,
    *,
    node_name: str,
    proxies: Mapping[str, str],
    mirrors: Mapping[str, str],
) -> str:
    """Return a Bottlerocket instance's userData as TOML.

    It has three layers, each overriding the one before: defaults, the user's settings, and Joinery's own settings.

    Args:
        spec: The EC2NodeClass. Its ``spec.kubelet`` is converted to settings.
        facts: What the instance needs to join the cluster. It must include the CA.
        user_settings: The parsed TOML of the EC2NodeClass's ``userData``.
        script: The script that the bootstrap container runs.
        node_name: How nodes are named: instance-id, or private-dns, for which the role needs ec2:DescribeInstances.
        proxies: The proxy environment variables, in lower case. If not empty, they include ``no_proxy``.
        mirrors: Mirror URLs, by image registry.

    Raises:
        UserDataRenderError: the EC2NodeClass sets a kubelet field that Bottlerocket does not have.
    """
    joinery_settings: dict[str, Any] = {
        "kubernetes": _kubelet_settings(spec.kubelet) | _join_settings(facts, node_name),
        "bootstrap-containers": {
            BOOTSTRAP_CONTAINER_NAME: {
                "source": IMAGE,
                "mode": "always",
                "essential": True,
                "user-data": base64.b64encode(script.encode()).decode(),
            }
        },
    }
    if spec.instance_store_policy is not None:
        joinery_settings["bootstrap-commands"] = {"joinery-disks": _INSTANCE_STORE_COMMAND}
    if proxies:
        proxy = proxies.get("https_proxy") or proxies["http_proxy"]
        joinery_settings["network"] = {"https-proxy": proxy, "no-proxy": proxies["no_proxy"].split(",")}
    if mirrors:
        registries = [{"registry": name, "endpoint": [mirror]} for name, mirror in mirrors.items()]
        joinery_settings["container-registry"] = {"mirrors": registries}

    document = {"settings": {"kubernetes": _default_settings(facts)}}
    document = _deep_merge(document, user_settings)
    document = _deep_merge(document, {"settings": joinery_settings})
    return format_toml(document)


def _default_settings(facts: JoinFacts) -> dict[str, Any]:
    """Return the default Kubernetes settings, taken from the cluster's own configuration where possible.

    The user's settings and ``spec.kubelet`` override them.
    """
    # Without max-pods and kube-reserved, Bottlerocket applies its own rules and the node would be smaller than planned.
    defaults: dict[str, Any] = {
        "max-pods": _MAX_PODS,
        "kube-reserved": {"cpu": "0m", "memory": "0Mi", "ephemeral-storage": "0Gi"},
        "server-tls-bootstrap": False,
    }
    if facts.service_subnet:
        primary_subnet = facts.service_subnet.partition(",")[0]  # a dual-stack cluster has two
        defaults["cluster-dns-ip"] = str(ipaddress.ip_network(primary_subnet)[_DNS_ADDRESS_INDEX])

    cluster_fields = {name: facts.kubelet[name] for name in _CLUSTER_KUBELET_FIELDS if facts.kubelet.get(name)}
    return _deep_merge(defaults, _kubelet_settings(cluster_fields))


def _kubelet_settings(configuration: Mapping[str, Any]) -> dict[str, Any]:
    """Convert KubeletConfiguration fields to Bottlerocket settings. Raises ``UserDataRenderError`` if unsupported."""
    for name in configuration:
        if name not in KUBELET_SETTINGS:
            raise UserDataRenderError(f"spec.kubelet.{name}: Bottlerocket has no setting for it")

    settings = {}
    for name, value in kubelet_configuration(configuration).items():
        settings[KUBELET_SETTINGS[name]] = str(value) if name in _STRING_FIELDS else value
    return settings


def _join_settings(facts: JoinFacts, node_name: str) -> dict[str, Any]:
    """Return the Kubernetes settings that join the instance to this cluster. They override the user's settings."""
    return {
        "api-server": f"https://{facts.endpoint}",
        "cluster-certificate": base64.b64encode(facts.certificate_authority.encode()).decode(),
        "cluster-name": facts.cluster,
        "authentication-mode": "tls",
        "cloud-provider": facts.cloud_provider,
        "hostname-override-source": "private-dns-name" if node_name == "private-dns" else "instance-id",
        # Keeps pods off the node until Joinery has given it the labels and taints of its NodePool.
        "node-taints": {UNREGISTERED_TAINT: [":NoExecute"]},
    }


def _deep_merge(base: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``base`` with ``overrides`` applied. Nested mappings are merged, and any other value is replaced."""
    merged = dict(base)
    for key, value in overrides.items():
        base_value = merged.get(key)
        if isinstance(base_value, Mapping) and isinstance(value, Mapping):
            merged[key] = _deep_merge(base_value, value)
        else:
            merged[key] = value
    return merged
