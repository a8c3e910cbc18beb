"""The credential provider by which a kubelet pulls images from ECR with its node's role: its source and settings."""

from collections.abc import Iterable
from typing import Final

import msgspec

from agent import wire
from agent.join.cluster_info import JoinFacts
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.installation.object_kinds import items, raw_items
from agent.manifests import ParsedNodeClass, parse_node_class
from agent.manifests.kinds.ec2nodeclass import EC2NodeClassSpec
from agent.model.kubernetes import Condition, DaemonSet, Pod

USED: Final = "ClusterUsesECR"
"""The condition of the classes that records that the cluster uses ECR. It stays when the pods are gone."""
PROGRAM: Final = "ecr-credential-provider"
SOURCE: Final = "https://artifacts.k8s.io"
PATH: Final = "binaries/cloud-provider-aws/v1.37.0/linux"
"""One release serves every supported kubelet, because they all speak credentialprovider.kubelet.k8s.io/v1."""
SHA256: Final = {
    "amd64": "842e0fd8159f5ed8df2f38e6521e1e4f0a1ee80cf1e1ac119bbf20bf9c20681c",
    "arm64": "dd4748d167b0167cd4a66779dbbe4964e17a29a076aaa3d2b63cfc36ae84b52c",
}
"""Of that release (github.com/kubernetes/k8s.io, artifacts/manifests/k8s-staging-provider-aws)."""
_SUFFIXES: Final = (
    "amazonaws.com",
    "amazonaws.com.cn",
    "amazonaws.eu",
    "c2s.ic.gov",
    "sc2s.sgov.gov",
    "cloud.adc-e.uk",
    "csp.hci.ic.gov",
)
"""Domains of AWS's partitions."""
CONFIGURATION: Final = {
    "apiVersion": "kubelet.config.k8s.io/v1",
    "kind": "CredentialProviderConfig",
    "providers": [
        {
            "name": PROGRAM,
            "apiVersion": "credentialprovider.kubelet.k8s.io/v1",
            "matchImages": [
                *(f"*.dkr.{registry}.*.{suffix}" for suffix in _SUFFIXES for registry in ("ecr", "ecr-fips")),
                "*.dkr-ecr.*.on.aws",
                "*.dkr-ecr-fips.*.on.aws",
                "*.dkr-ecr.*.on.amazonwebservices.com.cn",
            ],
            "defaultCacheDuration": "12h",
        }
    ],
}
"""Kubelet's credential provider configuration for ECR.

It matches the registries of every partition, also with FIPS and IPv6 (docs.aws.amazon.com/AmazonECR, ecr-requests).
"""


def usage(classes: Iterable[ParsedNodeClass], pods: Iterable[Pod], daemonsets: Iterable[DaemonSet]) -> Condition | None:
    """Return the condition that the cluster uses ECR, as a class has recorded it or a pod shows it; else None."""
    if recorded := next((c for one in classes for c in one.conditions if (c.type, c.status) == (USED, "True")), None):
        return recorded
    users = (f"DaemonSet {d.meta.namespace}/{d.meta.name}" for d in daemonsets if d.template.pulls_from_ecr)
    user = next(users, "") or next((f"pod {pod.key}" for pod in pods if pod.pulls_from_ecr), "")
    return Condition(USED, "True", USED, f"{user} was seen with an image from ECR") if user else None


def read_usage(api: KubeApi) -> Condition | None:
    """Return the condition that the cluster uses ECR, or None if it does not. Lists all pods; raises ``KubeError``."""
    return usage(
        map(parse_node_class, items(api, api_paths.node_classes())),
        map(wire.pod, raw_items(api, api_paths.pods())),
        map(wire.daemonset, raw_items(api, api_paths.daemonsets())),
    )


def with_usage(facts: JoinFacts, used: Condition | None) -> JoinFacts:
    """Return the facts with ``uses_ecr`` set if there is that condition."""
    return facts if used is None else msgspec.structs.replace(facts, uses_ecr=True)


def is_installed(spec: EC2NodeClassSpec, facts: JoinFacts) -> bool:
    """Return whether the class's script installs the provider: as the class says, or else if the cluster uses ECR."""
    return facts.uses_ecr if spec.ecr_credential_provider is None else spec.ecr_credential_provider


def download(package_mirror: str, *, required: bool) -> dict[str, object]:
    """Return the template's values for downloading the provider. Unless it is ``required``, a failure is only reported.

    A mirror is trusted for the checksum, as it is for the key of Kubernetes' packages.
    """
    return {
        "folder": f"{package_mirror or SOURCE}/{PATH}",
        "sha256": None if package_mirror else SHA256,
        "required": required,
    }
