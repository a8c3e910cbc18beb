"""Tells when new nodes get another kernel series, cgroup version or containerd major than the workers have.

An image does not show any of them, so only a node that has run counts: one of the pool, or that of `joinery try`.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final

import msgspec

from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.installation.object_kinds import Manifest, list_items, read_object
from agent.kube.state_configmap import CONFIG_MAP, decode_stored_value, write
from agent.model import names
from agent.model.ec2 import NodeClass
from agent.model.plan import Snapshot

_TRIED: Final = "tried."
"""With a class's name, the key in Joinery's ConfigMap for what its last test node had."""
_CGROUP_V2_FROM: Final = {
    "Ubuntu": 22,
    "Debian": 11,
    "Amazon Linux": 2023,
    "Red Hat|CentOS|Rocky|AlmaLinux|Oracle": 9,
}
"""The first release that boots with cgroup v2, without Ubuntu's interim ones. A Node does not tell its cgroup version.

https://kubernetes.io/docs/concepts/architecture/cgroups/, https://docs.aws.amazon.com/linux/al2023/ug/cgroupv2.html
"""


class NodeSoftware(msgspec.Struct, frozen=True):
    """What a node runs. A field is empty if that is not known."""

    kernel: str = ""
    containerd: str = ""
    default_cgroup: str = ""

    @classmethod
    def of(cls, node: Manifest) -> NodeSoftware:
        """Return what a Node reports. Only digits are taken from it."""
        info = (node.get("status") or {}).get("nodeInfo") or {}
        kernel = re.match(r"[0-9]{1,3}\.[0-9]{1,3}", info.get("kernelVersion") or "")
        containerd = re.match(r"containerd://v?([0-9]{1,3})", info.get("containerRuntimeVersion") or "")
        cgroup = ""
        for name, first in _CGROUP_V2_FROM.items():
            if release := re.match(rf"(?:{name})\D*([0-9]{{1,4}})", info.get("osImage") or ""):
                cgroup = "v2" if int(release[1]) >= first else "v1"
        return cls(kernel[0] if kernel else "", containerd[1] if containerd else "", cgroup)


class _Tried(msgspec.Struct, frozen=True):
    images: list[str]
    system: NodeSoftware


def difference(new: NodeSoftware, workers: Sequence[NodeSoftware]) -> str:
    """Return a clause on what a new node has otherwise than these workers, or "" if nothing is known to differ."""
    parts = list[str]()
    for name, field, hedge in (
        ("kernel", "kernel", ""),
        ("containerd", "containerd", ""),
        ("cgroup", "default_cgroup", " (by their systems' defaults)"),
    ):
        own = getattr(new, field)
        if own and (others := sorted({getattr(one, field) for one in workers} - {"", own})):
            parts.append(f"{name} {own} instead of {' or '.join(others)}{hedge}")
    return f"unlike workers of yours, new nodes get {', and '.join(parts)}" if parts else ""


def worker_systems(api: KubeApi, chosen: Collection[str] = ()) -> list[NodeSoftware]:
    """Return the systems of the chosen workers, or of all if none is named. Raises ``KubeError``."""
    workers = list_items(api, api_paths.nodes(), {"labelSelector": f"!{names.NODEPOOL},!{names.CONTROL_PLANE}"})
    named = (one for one in workers if not chosen or one["metadata"]["name"] in chosen)
    return [NodeSoftware.of(one) for one in named]


def remember_trial(api: KubeApi, namespace: str, node_class: NodeClass, system: NodeSoftware) -> None:
    """Store what a test node had, for as long as its class keeps its images. Raises ``KubeError``."""
    tried = msgspec.json.encode(_Tried(_images(node_class), system)).decode()
    write(api, {_TRIED + node_class.name: tried}, namespace)


def new_systems(api: KubeApi, snapshot: Snapshot, namespace: str, pools: Iterable[str]) -> Iterator[NodeSoftware]:
    """Yield the system of each pool's newest node, or else of its class's test node. Raises ``KubeError``."""
    stored: Mapping[str, str] = (read_object(api, api_paths.config_maps(namespace, CONFIG_MAP)) or {}).get("data") or {}
    classes = {one.name: one for one in snapshot.classes}
    for pool in (one for one in snapshot.pools if one.name in pools and one.node_class in classes):
        own = (node for node in snapshot.nodes if node.meta.labels.get(names.NODEPOOL) == pool.name)
        tried = decode_stored_value(stored.get(_TRIED + pool.node_class, ""), _Tried)
        if newest := max(own, key=lambda node: node.meta.created_at or snapshot.now, default=None):
            yield NodeSoftware.of(read_object(api, api_paths.nodes(newest.name)) or {})
        elif tried is not None and tried.images == _images(classes[pool.node_class]):
            yield tried.system


def _images(node_class: NodeClass) -> list[str]:
    return sorted(image.id for image in node_class.images)
