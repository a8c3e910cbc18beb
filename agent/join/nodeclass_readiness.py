"""Finds EC2NodeClasses that lack an image or valid userData, judging by the manifest alone."""

import hashlib
from base64 import encodebytes
from collections.abc import Iterable, Iterator
from typing import Final

from agent.join.cluster_info import JoinFacts
from agent.join.errors import TemplateFault
from agent.join.userdata import RenderOptions, render
from agent.manifests import Document, parse_node_class
from agent.manifests.userdata_checks.ami_families import default_alias, published, unsupported
from agent.manifests.validation.error_messages import Fault

_NOISE: Final = hashlib.shake_256().digest(780)
"""As many bytes as kubeadm's CA certificate has."""
_FACTS: Final = JoinFacts(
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
"""Placeholder details of a cluster. userData's size is limited, so they are as long and as random as real ones."""


def node_class_faults(documents: Iterable[Document], *, attested: bool = False) -> Iterator[Fault]:
    """Yield a fault for each EC2NodeClass that has no usable image, or whose userData cannot be rendered.

    Classes that fail to parse are skipped, because their faults are reported elsewhere. With ``attested``, the proof
    of a machine's identity takes about 1,200 bytes of userData's limit.
    """
    for document in documents:
        if document.kind != "EC2NodeClass" or document.model is None:
            continue
        node_class = parse_node_class(document.obj)
        spec = node_class.spec
        if spec is None or node_class.faults:
            continue  # already reported
        alias = next((term.alias for term in spec.ami_selector_terms if term.alias), "")
        if why := unsupported(spec.family):
            path = "spec.amiFamily"
        elif alias and published(alias) is None:
            path, why = "spec.amiSelectorTerms", f"the image alias {alias} is not known"
        elif not spec.ami_selector_terms and not default_alias(spec.family):
            path, why = "spec.amiSelectorTerms", f"is required: amiFamily {spec.family} has no default image"
        else:
            try:
                render(spec, _FACTS, node_class.meta.annotations, RenderOptions(attested=attested))
            except TemplateFault as error:
                path, why = "", str(error)
            else:
                continue
        yield Fault(document.source, document.kind, document.name, path, why)
