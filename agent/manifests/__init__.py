"""Parses and validates the manifests that users write, such as NodePools and EC2NodeClasses.

Each kind is described once, by pydantic models. Joinery's own validation, the CRDs and the manual's reference pages all
come from those models, so they cannot disagree. Invalid input does not raise: the problems are returned as data, either
as errors or as *notes* (warnings about something that is accepted). Parsed objects, such as a ``NodePool``, have their
errors in the field ``faults``.

Start with ``yaml_documents``, which splits a file into objects, and ``document_checks``, which validates them. The
layers, from top to bottom:

* ``generators`` writes the CRDs and reference pages, for `make generate`.
* ``kinds`` has the models of each kind, and converts them to the values of ``agent.model``.
* ``userdata_checks`` describes the AMI families and checks ``spec.userData``.
* ``validation`` has the YAML parser, the validator and its error messages.

The other modules stand alone. ``yaml_writer`` and ``yaml_editor`` write manifests, and ``device_selectors`` evaluates
the CEL selectors of DRA. ``instance_type_catalog``, ``scheduler_config`` and ``ssh_join_options`` validate other input.
"""

from agent.manifests.document_checks import CheckResult, check_documents
from agent.manifests.kinds.drift_hashes import HASH_VERSION
from agent.manifests.kinds.ec2nodeclass import EC2NodeClassSpec
from agent.manifests.kinds.ec2nodeclass_to_model import (
    ParsedNodeClass,
    is_surely_valid_class,
    node_class,
    parse_node_class,
)
from agent.manifests.kinds.kubelet_config import kubelet_configuration
from agent.manifests.kinds.kubelet_prediction import kubelet_settings, planned_kubelet
from agent.manifests.kinds.nodeoverlay import parse_node_overlay
from agent.manifests.kinds.nodepool_to_model import parse_node_pool
from agent.manifests.kinds.shared_conversions import meta_of
from agent.manifests.yaml_documents import (
    CLUSTER,
    ParsedFile,
    YamlDocument,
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
