"""The name, labels and taints that a user gives to an existing machine when it joins as a fixed node."""

from typing import Annotated, Final

from pydantic import AfterValidator

from agent.manifests.kinds.requirements_and_taints import Taint, restriction
from agent.manifests.validation.base_models import SpecModel
from agent.manifests.validation.string_formats import LabelKey, LabelValue, ObjectName, fault
from agent.model import names

_KUBERNETES: Final = ("kubernetes.io", "k8s.io")
_KUBELET_DOMAINS: Final = ("kubelet.kubernetes.io", "node.kubernetes.io")
_ALLOWED_LABELS: Final = frozenset({names.ZONE, names.REGION, names.ARCH, names.OS})
_JOINERY: Final = "joinery.sh"


def _is_in_domains(domain: str, parents: tuple[str, ...]) -> bool:
    return any(domain == parent or domain.endswith(f".{parent}") for parent in parents)


def _check_label_key(key: str) -> str:
    """Return the label key unchanged. Raises a validation error if it is restricted or the kubelet may not set it.

    The kubelet may set only a few of Kubernetes' own labels. It exits at once if ``--node-labels`` has any other.
    """
    domain = key.partition("/")[0] if "/" in key else ""
    if (why := restriction(key)) is not None:
        raise fault(why)
    if _is_in_domains(domain, (_JOINERY,)):
        raise fault(f"{key} is restricted, because only nodes that Joinery launches have its labels")
    if (
        _is_in_domains(domain, _KUBERNETES)
        and not _is_in_domains(domain, _KUBELET_DOMAINS)
        and key not in _ALLOWED_LABELS
    ):
        raise fault(f"{key} cannot be set by the kubelet; set it once the node has joined: kubectl label node")
    return key


class FixedNode(SpecModel):
    """Name, labels and taints with which kubelet registers."""

    name: ObjectName | None = None
    """None: the machine's host name."""
    labels: dict[Annotated[LabelKey, AfterValidator(_check_label_key)], LabelValue] = {}
    """Labels of the node."""
    taints: tuple[Taint, ...] = ()
    """Taints of the node."""
