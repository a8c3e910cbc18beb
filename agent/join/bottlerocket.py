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
from agent.join.errors import TemplateFault
from agent.join.userdata_formats import CONTAINER, toml
from agent.manifests.kinds.ec2nodeclass import EC2NodeClassSpec
from agent.manifests.kinds.kubelet_config import kubelet_configuration
from agent.manifests.userdata_checks.bottlerocket import KUBELET_SETTINGS
from agent.model.names import UNREGISTERED_TAINT

IMAGE: Final = "public.ecr.aws/bottlerocket/bottlerocket-bootstrap:v0.4.0"
"""Bottlerocket's own bootstrap image. It runs the script given as its user data, and includes the AWS CLI."""
_MAX_PODS: Final = 110
"""Kubelet's default, which planning assumes. Bottlerocket's default is the limit of the AWS VPC CNI."""
_DNS_NUMBER: Final = 10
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
_LOCAL_DISKS: Final = {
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
_AS_TEXT: Final = frozenset({"imageGCHighThresholdPercent", "imageGCLowThresholdPercent"})


def user_data(
    spec: EC2NodeClassSpec,
    facts: JoinFacts,
    user_settings: Mapping[str, Any],
    script: str,
    *,
    node_name: str,
    proxies: Mapping[str, str],
    mirrors: Mapping[str, str],
) -> str:
    """Return a Bottlerocket machine's userData as TOML.

    It has three layers, each overriding the one before: defaults, the user's settings, and Joinery's own settings.

    Args:
        spec: The node class. Its ``spec.kubelet`` is converted to settings.
        facts: What the machine needs to join the cluster. It must include the CA.
        user_settings: The user's own settings.
        script: The script that the bootstrap container runs.
        node_name: instance-id or private-dns. The latter needs ec2:DescribeInstances in the machine's role.
        proxies: The proxy environment variables.
        mirrors: Mirror URLs, by image registry.

    Raises:
        TemplateFault: the class sets a kubelet field that Bottlerocket does not have.
    """
    settings: dict[str, Any] = {
        "kubernetes": _kubelet_settings(spec.kubelet) | _join_settings(facts, node_name),
        "bootstrap-containers": {
            CONTAINER: {
                "source": IMAGE,
                "mode": "always",
                "essential": True,
                "user-data": base64.b64encode(script.encode()).decode(),
            }
        },
    }
    if spec.instance_store_policy is not None:
        settings["bootstrap-commands"] = {"joinery-disks": _LOCAL_DISKS}
    if proxies:
        proxy = proxies.get("https_proxy") or proxies["http_proxy"]
        settings["network"] = {"https-proxy": proxy, "no-proxy": proxies["no_proxy"].split(",")}
    if mirrors:
        registries = [{"registry": name, "endpoint": [mirror]} for name, mirror in mirrors.items()]
        settings["container-registry"] = {"mirrors": registries}
    defaults = {"settings": {"kubernetes": _default_settings(facts)}}
    return toml(_merged(_merged(defaults, user_settings), {"settings": settings}))


def _default_settings(facts: JoinFacts) -> dict[str, Any]:
    """Return the default Kubernetes settings, taken from the cluster's own configuration where possible.

    The user's settings and ``spec.kubelet`` override them.
    """
    # Without the first two, Bottlerocket applies its own rules and the node would be smaller than planned.
    fields: dict[str, Any] = {
        "max-pods": _MAX_PODS,
        "kube-reserved": {"cpu": "0m", "memory": "0Mi", "ephemeral-storage": "0Gi"},
        "server-tls-bootstrap": False,
    }
    if facts.service_subnet:
        network = ipaddress.ip_network(facts.service_subnet.partition(",")[0])
        fields["cluster-dns-ip"] = str(network[_DNS_NUMBER])
    return _merged(
        fields, _kubelet_settings({n: facts.kubelet[n] for n in _CLUSTER_KUBELET_FIELDS if facts.kubelet.get(n)})
    )


def _kubelet_settings(configuration: Mapping[str, Any]) -> dict[str, Any]:
    """Convert KubeletConfiguration fields to Bottlerocket settings. Raises ``TemplateFault`` for unsupported ones."""
    if strange := [name for name in configuration if name not in KUBELET_SETTINGS]:
        raise TemplateFault(f"spec.kubelet.{strange[0]}: Bottlerocket has no setting for it")
    written = kubelet_configuration(configuration).items()
    return {KUBELET_SETTINGS[name]: str(value) if name in _AS_TEXT else value for name, value in written}


def _join_settings(facts: JoinFacts, node_name: str) -> dict[str, Any]:
    """Return the Kubernetes settings that join the machine to this cluster. They override the user's settings."""
    return {
        "api-server": f"https://{facts.endpoint}",
        "cluster-certificate": base64.b64encode(facts.certificate_authority.encode()).decode(),
        "cluster-name": facts.cluster,
        "authentication-mode": "tls",
        "cloud-provider": facts.cloud_provider,
        "hostname-override-source": "private-dns-name" if node_name == "private-dns" else "instance-id",
        "node-taints": {UNREGISTERED_TAINT: [":NoExecute"]},
    }


def _merged(into: Mapping[str, Any], over: Mapping[str, Any]) -> dict[str, Any]:
    """Return a deep merge of two mappings, in which the values of ``over`` win."""
    out = dict(into)
    for key, value in over.items():
        old = out.get(key)
        out[key] = _merged(old, value) if isinstance(old, Mapping) and isinstance(value, Mapping) else value
    return out
