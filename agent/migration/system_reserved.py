"""Gives an imported class a reserve of memory for its nodes' own system, which kubeadm does not make."""

from collections.abc import Mapping
from typing import Any, Final

from agent.manifests import kubelet_settings
from agent.model.ec2 import SYSTEM_MEMORY_MIB, KubeletSettings

RESERVE: Final = f"{SYSTEM_MEMORY_MIB}Mi"


def with_reserve(spec: Mapping[str, Any]) -> dict[str, Any]:
    """Return a class's spec with the reserve, unless it reserves memory already."""
    kubelet = spec.get("kubelet") or {}
    if kubelet_settings(KubeletSettings(), kubelet).reserves_memory:
        return dict(spec)
    return {**spec, "kubelet": kubelet | {"systemReserved": kubelet.get("systemReserved", {}) | {"memory": RESERVE}}}
