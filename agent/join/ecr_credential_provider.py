"""Decides whether new nodes need the ECR credential provider, and says where to get it and how to configure it.

A kubelet can pull from a private ECR registry with its instance's IAM role only through the plugin
ecr-credential-provider, which kubeadm does not install. So the boot script downloads it if the EC2NodeClass asks for
it, or, where the class does not say, if the cluster has been seen to use images from ECR.
"""

from collections.abc import Iterable
from typing import Final

import msgspec

from agent import wire
from agent.join.cluster_info import JoinFacts
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.raw_objects import list_items, list_raw_items
from agent.manifests import ParsedNodeClass, parse_node_class
from agent.manifests.kinds.ec2nodeclass import EC2NodeClassSpec
from agent.model.kubernetes import Condition, DaemonSet, Pod

USES_ECR_CONDITION: Final = "ClusterUsesECR"
"""The condition on EC2NodeClasses that records that the cluster uses ECR. It remains after the pods are deleted."""
PROGRAM: Final = "ecr-credential-provider"
SOURCE: Final = "https://artifacts.k8s.io"
RELEASE_PATH: Final = "binaries/cloud-provider-aws/v1.37.0/linux"
"""One release serves every supported kubelet, because they all speak credentialprovider.kubelet.k8s.io/v1."""
SHA256: Final = {
    "amd64": "842e0fd8159f5ed8df2f38e6521e1e4f0a1ee80cf1e1ac119bbf20bf9c20681c",
    "arm64": "dd4748d167b0167cd4a66779dbbe4964e17a29a076aaa3d2b63cfc36ae84b52c",
}
"""That release's checksums, by architecture.

From github.com/kubernetes/k8s.io, artifacts/manifests/k8s-staging-provider-aws.
"""
_PARTITION_DOMAINS: Final = (
    "amazonaws.com",
    "amazonaws.com.cn",
    "amazonaws.eu",
    "c2s.ic.gov",
    "sc2s.sgov.gov",
    "cloud.adc-e.uk",
    "csp.hci.ic.gov",
)
"""The DNS suffixes of AWS's partitions."""


def _registry_patterns() -> list[str]:
    """Return patterns for the ECR registries of every partition, also with FIPS and IPv6.

    See docs.aws.amazon.com/AmazonECR, ecr-requests.
    """
    patterns = []
    for domain in _PARTITION_DOMAINS:
        for service in ("ecr", "ecr-fips"):
            patterns.append(f"*.dkr.{service}.*.{domain}")
    dual_stack_patterns = ["*.dkr-ecr.*.on.aws", "*.dkr-ecr-fips.*.on.aws", "*.dkr-ecr.*.on.amazonwebservices.com.cn"]
    return patterns + dual_stack_patterns


CONFIGURATION: Final = {
    "apiVersion": "kubelet.config.k8s.io/v1",
    "kind": "CredentialProviderConfig",
    "providers": [
        {
            "name": PROGRAM,
            "apiVersion": "credentialprovider.kubelet.k8s.io/v1",
            "matchImages": _registry_patterns(),
            "defaultCacheDuration": "12h",
        }
    ],
}
"""The kubelet's credential provider configuration for ECR."""


def find_ecr_usage(
    classes: Iterable[ParsedNodeClass], pods: Iterable[Pod], daemonsets: Iterable[DaemonSet]
) -> Condition | None:
    """Return the condition ``USES_ECR_CONDITION`` if the cluster uses ECR, or None if nothing shows that it does.

    A condition that an EC2NodeClass already has is returned unchanged. A new one names the first workload found.
    """
    for node_class in classes:
        for condition in node_class.conditions:
            if condition.type == USES_ECR_CONDITION and condition.status == "True":
                return condition
    for daemonset in daemonsets:
        if daemonset.template.pulls_from_ecr:
            return _new_condition(f"DaemonSet {daemonset.meta.namespace}/{daemonset.meta.name}")
    for pod in pods:
        if pod.pulls_from_ecr:
            return _new_condition(f"pod {pod.key}")
    return None


def _new_condition(workload: str) -> Condition:
    return Condition(
        type=USES_ECR_CONDITION,
        status="True",
        reason=USES_ECR_CONDITION,
        message=f"{workload} was seen with an image from ECR",
    )


def read_ecr_usage(api: KubeApi) -> Condition | None:
    """Return the result of ``find_ecr_usage`` for the live cluster. Lists all pods; raises ``KubeError``."""
    return find_ecr_usage(
        map(parse_node_class, list_items(api, api_paths.node_classes())),
        map(wire.pod, list_raw_items(api, api_paths.pods())),
        map(wire.daemonset, list_raw_items(api, api_paths.daemonsets())),
    )


def with_ecr_usage(facts: JoinFacts, used: Condition | None) -> JoinFacts:
    """Return the facts with ``uses_ecr`` set if ``find_ecr_usage`` has found a use. ``used`` is its result."""
    return facts if used is None else msgspec.structs.replace(facts, uses_ecr=True)


def should_install(spec: EC2NodeClassSpec, facts: JoinFacts) -> bool:
    """Return whether the boot script of this EC2NodeClass installs the provider."""
    if spec.ecr_credential_provider is not None:
        return spec.ecr_credential_provider
    return facts.uses_ecr


def download_variables(package_mirror: str, *, required: bool) -> dict[str, object]:
    """Return the template variable ``ecr_download``, which makes a script download the provider.

    ``package_mirror`` is a base URL, or "" for the official source. If the download fails, the script fails too if the
    provider is ``required``. Otherwise it only reports the failure.
    """
    return {
        "folder": f"{package_mirror or SOURCE}/{RELEASE_PATH}",
        # A mirror is trusted to supply the checksum, as it is trusted for the signing key of Kubernetes' packages.
        "sha256": None if package_mirror else SHA256,
        "required": required,
    }
