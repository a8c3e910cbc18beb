"""Models of the manifests that users write: the single source for validation, the CRDs and the reference pages."""

from agent.manifests.kinds.drift_hashes import HASH_VERSION
from agent.manifests.kinds.ec2nodeclass import EC2NodeClassSpec
from agent.manifests.kinds.ec2nodeclass_to_model import (
    ParsedNodeClass,
    is_surely_valid_class,
    kubelet_settings,
    node_class,
    parse_node_class,
    planned_kubelet,
)
from agent.manifests.kinds.kubelet_config import kubelet_configuration
from agent.manifests.kinds.nodeoverlay import parse_node_overlay
from agent.manifests.kinds.nodepool_to_model import meta_of, parse_node_pool
from agent.manifests.yaml_documents import (
    CLUSTER,
    CheckResult,
    ParsedFile,
    YamlDocument,
    check_documents,
    load_documents,
)

__all__ = [
    "CLUSTER",
    "HASH_VERSION",
    "CheckResult",
    "EC2NodeClassSpec",
    "ParsedFile",
    "ParsedNodeClass",
    "YamlDocument",
    "check_documents",
    "is_surely_valid_class",
    "kubelet_configuration",
    "kubelet_settings",
    "load_documents",
    "meta_of",
    "node_class",
    "parse_node_class",
    "parse_node_overlay",
    "parse_node_pool",
    "planned_kubelet",
]
