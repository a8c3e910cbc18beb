"""Finds EC2NodeClasses that could never launch a node, from their manifests alone.

A manifest can match the schema and still have no usable AMI, or userData that is invalid or exceeds EC2's size limit.
To report that without a cluster or AWS, this module renders each class's userData for a made-up cluster.
"""

import hashlib
from base64 import encodebytes
from collections.abc import Iterable, Iterator
from typing import Final

from agent.join.cluster_info import JoinFacts
from agent.join.errors import UserDataRenderError
from agent.join.userdata import RenderOptions, render_user_data
from agent.manifests import YamlDocument, parse_node_class
from agent.manifests.kinds.ec2nodeclass import EC2NodeClassSpec
from agent.manifests.userdata_checks.ami_families import (
    default_alias,
    find_unsupported_family_problem,
    resolve_ami_alias,
)
from agent.manifests.validation.error_messages import ManifestError

_NOISE: Final = hashlib.shake_256().digest(780)
"""Fixed pseudo-random bytes, as many as kubeadm's CA certificate has."""
_PLACEHOLDER_FACTS: Final = JoinFacts(
    cluster="cluster",
    region="us-east-1",
    endpoint="control-plane.example:6443",
    ca_cert_hashes=(f"sha256:{_NOISE[:32].hex()}",),
    token_parameter="/joinery/cluster/bootstrap-token",  # noqa: S106 - the name of a parameter
    kubernetes_version="v1.36.0",
    certificate_authority=f"-----BEGIN CERTIFICATE-----\n{encodebytes(_NOISE).decode()}-----END CERTIFICATE-----\n",
    service_subnet="10.96.0.0/12",
    pod_subnet="10.244.0.0/16",
    cluster_uid=_NOISE[32:50].hex(),
)
"""The made-up cluster. userData's size counts after compression, so the values compress as badly as real ones."""


def find_nodeclass_errors(documents: Iterable[YamlDocument], *, attested: bool = False) -> Iterator[ManifestError]:
    """Yield one error for each EC2NodeClass that has no usable AMI, or whose userData cannot be rendered.

    ``attested`` stands for the setting ``admission: attested``, with which an instance must prove its identity to join.
    The code for that proof takes about 1,200 bytes of userData's size limit.
    """
    for document in documents:
        if document.kind != "EC2NodeClass" or document.model is None:
            continue
        node_class = parse_node_class(document.obj)
        spec = node_class.spec
        if spec is None or node_class.faults:
            continue  # the validation of manifests has already reported these errors

        if image_error := _image_error(spec):
            field_path, message = image_error
            yield ManifestError(document.source, document.kind, document.name, field_path, message)
            continue
        try:
            render_user_data(spec, _PLACEHOLDER_FACTS, node_class.meta.annotations, RenderOptions(attested=attested))
        except UserDataRenderError as error:
            yield ManifestError(document.source, document.kind, document.name, "", str(error))


def _image_error(spec: EC2NodeClassSpec) -> tuple[str, str] | None:
    """Return (field path, message) if no AMI can be selected for the class, otherwise None."""
    if message := find_unsupported_family_problem(spec.family):
        return "spec.amiFamily", message
    alias = next((term.alias for term in spec.ami_selector_terms if term.alias), "")
    if alias and resolve_ami_alias(alias) is None:
        return "spec.amiSelectorTerms", f"the image alias {alias} is not known"
    if not spec.ami_selector_terms and not default_alias(spec.family):
        return "spec.amiSelectorTerms", f"is required: amiFamily {spec.family} has no default image"
    return None
