"""Chooses what the test node of `joinery try` is tested against.

A node can be Ready and still be useless for the cluster's real workloads. So the test also checks that:

* the cluster's DaemonSets become ready on the node;
* a pod on another node, the peer, reaches a pod on the test node;
* the node can pull an image that the cluster really uses.

This module picks the DaemonSets, the peer and the image, such that a failure points to a problem of the new node.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec

from agent import wire
from agent.aws.errors import AwsError
from agent.aws.session import AwsSession
from agent.core.provisioning.nodepool_fit import may_run_in
from agent.core.scheduling.daemonsets import daemonset_tolerates
from agent.core.scheduling.node_affinity import node_affinity
from agent.join.existing_workers import find_node_instances
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.raw_objects import Manifest, list_items
from agent.model import names
from agent.model.kubernetes import DaemonSet, Node, NodePool


class ProbeTargets(msgspec.Struct, frozen=True):
    """What a test node is tested against. A field is empty if the cluster has nothing suitable."""

    daemonsets: dict[str, str] = {}
    """``namespace/name`` of each DaemonSet that should run on the node, by UID."""
    untolerating_daemonset_count: int = 0
    """How many more DaemonSets would run there, but do not tolerate the taint that keeps pods off a test node."""
    peer: str = ""
    """The name of the node from which a pod connects to the test pod."""
    is_peer_in_subnet: bool = False
    """Whether the peer is known to be in the test node's subnet."""
    image: str = ""
    """The container image that the node has to pull."""


class _ImageRank(NamedTuple):
    """How suitable an image is for the pull test. The lowest rank wins, so False is better in each field."""

    is_not_from_ecr: bool
    is_from_public_registry: bool
    may_lack_architecture: bool
    is_for_other_pool: bool
    is_from_kube_system: bool


def select_probe_targets(api: KubeApi, session: AwsSession, pool: NodePool, image: str, node_name: str) -> ProbeTargets:
    """Return the targets for a test node. ``image`` is the user's choice, or "" to pick one. Raises ``KubeError``."""
    manifests = list_items(api, api_paths.nodes())
    all_nodes = (wire.node(msgspec.json.encode(manifest)) for manifest in manifests)
    nodes_by_name = {str(node.name): node for node in all_nodes}
    test_node = nodes_by_name.get(node_name)
    if test_node is None:
        return ProbeTargets()

    subnets_by_node: dict[str, str] = {}
    with suppress(AwsError):  # a peer in any subnet is better than none
        instances = find_node_instances(manifests, session)
        subnets_by_node = {name: instance.get("SubnetId", "") for name, instance in instances.items()}

    all_daemonsets = (
        wire.daemonset(msgspec.json.encode(manifest)) for manifest in list_items(api, api_paths.daemonsets())
    )
    matching = [daemonset for daemonset in all_daemonsets if _would_run_without_test_taint(daemonset, test_node)]
    expected = [daemonset.meta for daemonset in matching if daemonset_tolerates(daemonset.template, test_node.taints)]

    peer = _choose_peer(test_node, nodes_by_name.values(), subnets_by_node)
    if not image:
        candidates = _ranked_images(list_items(api, api_paths.pods()), pool, test_node, nodes_by_name)
        _rank, image = min(candidates, default=(None, ""))
    return ProbeTargets(
        daemonsets={meta.uid: f"{meta.namespace}/{meta.name}" for meta in expected},
        untolerating_daemonset_count=len(matching) - len(expected),
        peer=peer,
        is_peer_in_subnet=node_name in subnets_by_node and subnets_by_node.get(peer) == subnets_by_node[node_name],
        image=image,
    )


def _would_run_without_test_taint(daemonset: DaemonSet, test_node: Node) -> bool:
    if daemonset.meta.deleted_at is not None:
        return False
    other_taints = (taint for taint in test_node.taints if taint.key != names.TEST_NODE)
    if not daemonset_tolerates(daemonset.template, other_taints):
        return False
    return any(terms.admits(test_node.meta.labels) for terms in node_affinity(daemonset.template))


def _choose_peer(test_node: Node, nodes: Iterable[Node], subnets_by_node: Mapping[str, str]) -> str:
    """Return the name of another node that can run a test pod, or "" if there is none."""
    candidates = [
        node
        for node in nodes
        if node.name != test_node.name
        and node.ready == "True"
        and not node.unschedulable
        and node.meta.deleted_at is None
        and node.meta.labels.get(names.OS) != "windows"
    ]
    if not candidates:
        return ""

    def rank(node: Node) -> tuple[bool, bool, bool, str]:
        """The lowest rank wins, so False is better in each field."""
        # Prefer the same subnet. There, some pod networks send packets without a tunnel, which no other pair can test.
        is_in_other_subnet = subnets_by_node.get(node.name) != subnets_by_node.get(test_node.name)
        is_launched_by_joinery = not node.is_fixed
        is_control_plane = names.CONTROL_PLANE in node.meta.labels
        return is_in_other_subnet, is_launched_by_joinery, is_control_plane, node.name

    return min(candidates, key=rank).name


def _ranked_images(
    pods: Sequence[Manifest], pool: NodePool, test_node: Node, nodes_by_name: Mapping[str, Node]
) -> Iterator[tuple[_ImageRank, str]]:
    """Yield (rank, image) for each of the pods' images that the test node should be able to pull without a secret.

    An image qualifies if it already runs on the test node's architecture, which proves that it exists for that. An ECR
    image also qualifies if its pod is Pending and may run in this pool.
    """
    for manifest in pods:
        pod = wire.pod(msgspec.json.encode(manifest))
        spec = manifest["spec"]
        fits_pool = may_run_in(pod, pool)
        pod_node = nodes_by_name.get(pod.node_name or "")
        architecture = None
        if pod_node is not None and pod.phase == "Running":
            architecture = pod_node.meta.labels.get(names.ARCH)
        runs_on_same_architecture = architecture == test_node.meta.labels.get(names.ARCH)
        if spec.get("imagePullSecrets") or pod.is_mirror or pod.node_name == test_node.name:
            continue

        for container in spec["containers"]:
            image = container.get("image", "")
            is_ecr = names.is_ecr_image(image)
            waits_for_pool = is_ecr and fits_pool and pod.phase == "Pending"
            if container.get("imagePullPolicy") == "Never" or not (runs_on_same_architecture or waits_for_pool):
                continue
            rank = _ImageRank(
                is_not_from_ecr=not is_ecr,
                is_from_public_registry=not names.private_registry_of(image),
                may_lack_architecture=not runs_on_same_architecture,
                is_for_other_pool=not fits_pool,
                is_from_kube_system=pod.meta.namespace == "kube-system",
            )
            yield rank, image
