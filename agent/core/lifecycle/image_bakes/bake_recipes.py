"""Works out what each EC2NodeClass's baked images should contain.

A *baked image* is an AMI that Joinery builds from a stock AMI (the *base image*) so that nodes start faster. A *bake*
is one attempt to build it, on a *builder* instance.
"""

import hashlib
from collections.abc import Iterator
from typing import Final

import msgspec

from agent.core.scheduling.daemonsets import daemonset_tolerates
from agent.core.scheduling.node_affinity import node_affinity
from agent.core.scheduling.offerings import can_boot_image
from agent.core.scheduling.requirements import Requirements, normalized_labels, type_labels
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.baking.bake_ids import format_recipe_id
from agent.model.ec2 import Image, NodeClass
from agent.model.kubernetes import NodePool, Taint

_NOT_READY_TAINT: Final = Taint("node.kubernetes.io/not-ready", "NoSchedule")


class BakeRecipe(msgspec.Struct, frozen=True):
    """What the baked image of one EC2NodeClass and architecture should contain."""

    base_image: Image
    base_digest: str
    """A digest of the class's name, the base image and the builder's script. Images that share it can replace each
    other, because they differ only in the container images that they have pulled. It is stored in the images' tags, so
    changing how it is computed makes all existing images unusable.
    """
    container_images: tuple[str, ...]
    """The container images to pull in advance, sorted."""

    @property
    def id(self) -> str:
        """A digest of everything in the image. The IDs of its bakes begin with it."""
        return format_recipe_id(self.base_digest, _digest(*self.container_images)[:8])


def build_recipes(cluster: ClusterState, node_class: NodeClass, script_digest: str) -> dict[str, BakeRecipe]:
    """Return what the class's baked images should contain, by architecture.

    An architecture is left out if none of the class's pools can launch it. ``script_digest`` identifies the script that
    the builder runs.
    """
    class_pools = pools_of(cluster, node_class)
    recipe_by_architecture = {}
    for base_image in sorted(node_class.images, key=lambda image: image.architecture):
        pools = [pool for pool in class_pools if _can_launch(cluster, pool, base_image)]
        if not pools:
            continue

        container_images: set[str] = set()
        # A node with instance store disks would have to copy the container images there from its cold root volume,
        # which takes longer than pulling them.
        if not node_class.local_disks:
            for pool in pools:
                container_images.update(_startup_container_images(cluster, pool, base_image.architecture))
        base_digest = _digest(node_class.name, base_image.id, script_digest)[:16]
        recipe = BakeRecipe(base_image, base_digest, tuple(sorted(container_images)))
        recipe_by_architecture[base_image.architecture] = recipe
    return recipe_by_architecture


def pools_of(cluster: ClusterState, node_class: NodeClass) -> list[NodePool]:
    """Return the pools that use the class and are not being deleted."""
    pools = cluster.snapshot.pools
    return [pool for pool in pools if pool.node_class == node_class.name and pool.meta.deleted_at is None]


def requirements_of(pool: NodePool) -> Requirements:
    """Return the intersection of the pool's requirements and its template's labels."""
    return Requirements.of(pool.requirements) & Requirements.from_labels(pool.labels)


def _digest(*parts: str) -> str:
    return hashlib.sha256("\n".join(parts).encode()).hexdigest()


def _can_launch(cluster: ClusterState, pool: NodePool, image: Image) -> bool:
    """Return whether the pool allows an instance type that can boot the image."""
    requirements = requirements_of(pool)
    if not requirements.get(names.ARCH).allows(image.architecture):
        return False
    for instance_type in cluster.snapshot.instance_types.get(pool.node_class, ()):
        labels = type_labels(instance_type.requirements)
        if can_boot_image(image, labels) and labels.overlaps(requirements):
            return True
    return False


def _startup_container_images(cluster: ClusterState, pool: NodePool, architecture: str) -> Iterator[str]:
    """Yield the container images of the DaemonSets that a node of the pool may need in order to become Ready.

    These are the DaemonSets that can run before the node is Ready and has a pod network. Other images are not baked in,
    because a volume that was just restored from a snapshot may deliver them more slowly than a registry.
    """
    # Only the labels that every node of the pool has, so a DaemonSet for certain types or zones does not match.
    labels = {
        key: values.only_value for key, values in Requirements.of(pool.requirements) if values.only_value is not None
    }
    labels |= normalized_labels(pool.labels)
    labels |= {names.NODEPOOL: pool.name, names.NODECLASS: pool.node_class, names.ARCH: architecture, names.OS: "linux"}

    for daemonset in cluster.snapshot.daemonsets:
        pod = daemonset.template
        runs_before_ready = daemonset.host_network and daemonset_tolerates(pod, (*pool.taints, _NOT_READY_TAINT))
        if runs_before_ready and any(terms.admits(labels) for terms in node_affinity(pod)):
            yield from daemonset.images
