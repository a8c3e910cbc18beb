"""Makes the nodes of an imported EC2NodeClass reserve memory for their operating system.

kubeadm reserves none, so pods may request nearly all of a node's memory. Joinery fills its nodes tightly, which would
leave too little for the kubelet and containerd. So an import sets ``kubelet.systemReserved.memory``.
"""

from collections.abc import Mapping
from typing import Any, Final

from agent.manifests import kubelet_settings
from agent.model.ec2 import SYSTEM_MEMORY_MIB, KubeletSettings

SYSTEM_RESERVED_MEMORY: Final = f"{SYSTEM_MEMORY_MIB}Mi"


def with_system_reserved(spec: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a class's spec that reserves ``SYSTEM_RESERVED_MEMORY``, unless it reserves memory already."""
    kubelet = spec.get("kubelet") or {}
    if kubelet_settings(KubeletSettings(), kubelet).reserves_memory:
        return dict(spec)
    system_reserved = kubelet.get("systemReserved", {}) | {"memory": SYSTEM_RESERVED_MEMORY}
    return {**spec, "kubelet": kubelet | {"systemReserved": system_reserved}}
