"""Tells when new nodes get another kernel series, cgroup version or containerd major version than the old workers.

Such a change can break pods that ran well before, so the user should hear of it before the pods move. An image's
description shows none of these versions. They are only known from a node that has run: either a node of the pool, or
the test node of `joinery try`. That test node is terminated again, so its versions are stored in Joinery's ConfigMap.
"""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final

import msgspec

from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.raw_objects import Manifest, list_items, read_object
from agent.kube.state_configmap import CONFIG_MAP, decode_stored_value, write
from agent.model import names
from agent.model.ec2 import NodeClass
from agent.model.inputs.snapshot import Snapshot

_TRIAL_KEY_PREFIX: Final = "tried."
"""Followed by the name of an EC2NodeClass, this is the key of its ``_TrialRecord`` in Joinery's ConfigMap."""
_FIRST_CGROUP_V2_RELEASE: Final = {
    "Ubuntu": 22,
    "Debian": 11,
    "Amazon Linux": 2023,
    "Red Hat|CentOS|Rocky|AlmaLinux|Oracle": 9,
}
"""The first release that boots with cgroup v2, without Ubuntu's interim ones. Each key is a regular expression.

https://kubernetes.io/docs/concepts/architecture/cgroups/, https://docs.aws.amazon.com/linux/al2023/ug/cgroupv2.html
"""


class NodeSoftware(msgspec.Struct, frozen=True):
    """The versions that a node runs. A field is empty if it is not known. The field names are stored as JSON."""

    kernel: str = ""
    """The series, such as ``6.8``."""
    containerd: str = ""
    """The major version, such as ``2``."""
    default_cgroup: str = ""
    """``v1`` or ``v2``. A Node does not report its cgroup version, so this is the default of its operating system."""

    @classmethod
    def of(cls, node: Manifest) -> NodeSoftware:
        """Return the versions in a Node's status. Only digits are copied, and none of the kubelet's other text."""
        info = (node.get("status") or {}).get("nodeInfo") or {}
        # These find 6.8 in "6.8.0-1021-aws", and 1 in "containerd://1.7.24".
        kernel = re.match(r"[0-9]{1,3}\.[0-9]{1,3}", info.get("kernelVersion") or "")
        containerd = re.match(r"containerd://v?([0-9]{1,3})", info.get("containerRuntimeVersion") or "")
        return cls(
            kernel=kernel[0] if kernel else "",
            containerd=containerd[1] if containerd else "",
            default_cgroup=_default_cgroup_version(info.get("osImage") or ""),
        )


class _TrialRecord(msgspec.Struct, frozen=True):
    """What the last test node of an EC2NodeClass ran. The field names are stored as JSON."""

    images: list[str]
    """The class's image IDs at that time, sorted. The record is outdated once they change."""
    system: NodeSoftware


def describe_software_difference(new: NodeSoftware, workers: Sequence[NodeSoftware]) -> str:
    """Return a message on how a new node differs from these workers, or "" if nothing is known to differ."""
    phrases = []
    for name, new_version, worker_versions, caveat in (
        ("kernel", new.kernel, {worker.kernel for worker in workers}, ""),
        ("containerd", new.containerd, {worker.containerd for worker in workers}, ""),
        ("cgroup", new.default_cgroup, {worker.default_cgroup for worker in workers}, " (by their systems' defaults)"),
    ):
        other_versions = sorted(worker_versions - {"", new_version})
        if new_version and other_versions:
            phrases.append(f"{name} {new_version} instead of {' or '.join(other_versions)}{caveat}")
    return f"unlike your existing workers, new nodes get {', and '.join(phrases)}" if phrases else ""


def read_worker_software(api: KubeApi, node_names: Collection[str] = ()) -> list[NodeSoftware]:
    """Return the versions on the workers that Joinery did not launch: the named ones, or all if none is named.

    Raises ``KubeError``.
    """
    workers = list_items(api, api_paths.nodes(), {"labelSelector": f"!{names.NODEPOOL},!{names.CONTROL_PLANE}"})
    if node_names:
        workers = [node for node in workers if node["metadata"]["name"] in node_names]
    return [NodeSoftware.of(node) for node in workers]


def remember_trial(api: KubeApi, namespace: str, node_class: NodeClass, system: NodeSoftware) -> None:
    """Store the versions that a test node of this class ran, for ``read_new_node_software``. Raises ``KubeError``."""
    record_json = msgspec.json.encode(_TrialRecord(_image_ids(node_class), system)).decode()
    write(api, {_TRIAL_KEY_PREFIX + node_class.name: record_json}, namespace)


def read_new_node_software(
    api: KubeApi, snapshot: Snapshot, namespace: str, pools: Collection[str]
) -> Iterator[NodeSoftware]:
    """Yield the versions on each named pool's newest node, or else on its class's test node. Raises ``KubeError``.

    A pool for which neither is known is skipped.
    """
    config_map = read_object(api, api_paths.config_maps(namespace, CONFIG_MAP)) or {}
    stored_values: Mapping[str, str] = config_map.get("data") or {}
    classes_by_name = {node_class.name: node_class for node_class in snapshot.classes}
    for pool in snapshot.pools:
        if pool.name not in pools or pool.node_class not in classes_by_name:
            continue
        trial = decode_stored_value(stored_values.get(_TRIAL_KEY_PREFIX + pool.node_class, ""), _TrialRecord)
        pool_nodes = [node for node in snapshot.nodes if node.meta.labels.get(names.NODEPOOL) == pool.name]
        if pool_nodes:
            newest_node = max(pool_nodes, key=lambda node: node.meta.created_at or snapshot.now)
            # Read the Node again, because the snapshot's copy lacks these versions.
            yield NodeSoftware.of(read_object(api, api_paths.nodes(newest_node.name)) or {})
        elif trial is not None and trial.images == _image_ids(classes_by_name[pool.node_class]):
            yield trial.system


def _default_cgroup_version(os_image: str) -> str:
    """Return ``v1`` or ``v2`` for a Node's ``osImage``, or "" if its operating system is not known."""
    for system, first_v2_release in _FIRST_CGROUP_V2_RELEASE.items():
        # Finds the first number after the system's name, such as 22 in "Ubuntu 22.04.5 LTS".
        if release := re.match(rf"(?:{system})\D*([0-9]{{1,4}})", os_image):
            return "v2" if int(release[1]) >= first_v2_release else "v1"
    return ""


def _image_ids(node_class: NodeClass) -> list[str]:
    return sorted(image.id for image in node_class.images)
