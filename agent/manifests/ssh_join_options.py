"""Validates the name, labels and taints that a user gives to an existing host that joins as a fixed worker.

A fixed worker is a node that Joinery did not launch. Its kubelet registers with these options, and exits at once if
``--node-labels`` has a label that it may not set. So the labels are checked here, before the host is touched.
"""

from typing import Annotated, Final

from pydantic import AfterValidator

from agent.manifests.kinds.requirements_and_taints import Taint, find_label_restriction
from agent.manifests.validation.base_models import SpecModel
from agent.manifests.validation.string_formats import LabelKey, LabelValue, ObjectName, validation_error
from agent.model import names

_KUBERNETES_DOMAINS: Final = ("kubernetes.io", "k8s.io")
"""The kubelet may not set labels in these domains, except for ``_KUBELET_DOMAINS`` and ``_KUBELET_LABELS``."""
_KUBELET_DOMAINS: Final = ("kubelet.kubernetes.io", "node.kubernetes.io")
_KUBELET_LABELS: Final = frozenset({names.ZONE, names.REGION, names.ARCH, names.OS})
_JOINERY_DOMAINS: Final = ("joinery.sh",)


def _is_in_domains(domain: str, parents: tuple[str, ...]) -> bool:
    """Return whether the domain is one of ``parents``, or a subdomain of one."""
    return any(domain == parent or domain.endswith(f".{parent}") for parent in parents)


def _check_label_key(key: str) -> str:
    """Return the label key unchanged. Raises a validation error if it is restricted or the kubelet may not set it."""
    problem = find_label_restriction(key)  # what a NodePool may not use is forbidden here too
    if problem is not None:
        raise validation_error(problem)

    domain = key.partition("/")[0] if "/" in key else ""
    if _is_in_domains(domain, _JOINERY_DOMAINS):
        raise validation_error(
            f"{key} is restricted, because labels of this domain are only for nodes that Joinery launches"
        )
    is_exempt = _is_in_domains(domain, _KUBELET_DOMAINS) or key in _KUBELET_LABELS
    if _is_in_domains(domain, _KUBERNETES_DOMAINS) and not is_exempt:
        raise validation_error(
            f"{key} is a label that Kubernetes does not let a kubelet set on its own node; add the label after the "
            "node has joined, with kubectl label node"
        )
    return key


class FixedNode(SpecModel):
    """Name, labels and taints with which kubelet registers."""

    name: ObjectName | None = None
    """None: the machine's host name."""
    labels: dict[Annotated[LabelKey, AfterValidator(_check_label_key)], LabelValue] = {}
    """Labels of the node."""
    taints: tuple[Taint, ...] = ()
    """Taints of the node."""
