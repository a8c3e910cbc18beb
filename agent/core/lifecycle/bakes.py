"""Works out what each class's images should contain, how far their bakes have got, and which images to use.

Progress is read from EC2: the tags of builders and images. The record on the class adds only what EC2 forgets, which
is when a bake began and why it failed. So the process may die between any two steps.
"""

import hashlib
from collections.abc import Iterator
from datetime import timedelta
from typing import Final

import msgspec

from agent.core.cluster import ClusterState
from agent.core.lifecycle.claims import intent_of
from agent.core.scheduling.daemonsets import daemon_tolerates
from agent.core.scheduling.node_affinity import node_affinity
from agent.core.scheduling.offerings import can_boot_image
from agent.core.scheduling.requirements import Requirements, normalized_labels, type_labels
from agent.model import names
from agent.model.baking import BakedImage, BakeRecord, Baking, BuilderConsole, bake_records, base_of
from agent.model.ec2 import Image, Machine, NodeClass
from agent.model.kubernetes import NodeClaim, NodePool
from agent.model.names import InstanceId, InstanceTypeName, Zone
from agent.model.reasons import duration

LAUNCHING: Final = "builder/"
"""Prefix of a class's name in ``Snapshot.busy`` while its builder is being launched."""
APPEARS_WITHIN: Final = timedelta(minutes=5)
"""A builder that EC2 does not list this long after the request was never launched."""
PULLS_WITHIN: Final = timedelta(minutes=10)
"""How much longer than a node's join a builder's work may take."""
IMAGES_WITHIN: Final = timedelta(hours=1)
"""How long EC2 may take to make an image."""
POWERED_OFF: Final = "Client.InstanceInitiatedShutdown"
"""EC2's state reason for a shutdown from inside. A builder does that only when it has succeeded."""
FAILED_JOINS: Final = 3
"""After this many failed joins in a row, even an image from which nodes have joined before is given up."""
_BOOT_FAILURES: Final = frozenset({POWERED_OFF, "Client.InternalError", "Client.InvalidSnapshot.NotFound"})
"""The state reasons of a node's instance that its image may have caused."""
_IMAGE_ERRORS: Final = ("InvalidSnapshot", "InvalidBlockDeviceMapping", "UnauthorizedOperation")
"""Prefixes of the launch errors that an image may have caused. An image that is gone is simply baked anew."""


class Recipe(msgspec.Struct, frozen=True):
    """What the baked image of one class and architecture should contain."""

    plain: Image
    base: str
    """A digest of the class's name, the plain image and the builder's script."""
    containers: tuple[str, ...]

    @property
    def id(self) -> str:
        """A digest of everything in the image. The IDs of its bakes begin with it."""
        return f"{self.base}-{_digest(*self.containers)[:8]}"


def recipes(cluster: ClusterState, node_class: NodeClass, script: str) -> dict[str, Recipe]:
    """Return what the class's baked images should contain, by architecture.

    An architecture is left out if none of the class's pools can launch it. ``script`` is the digest of the builder's
    script.
    """
    pools = [p for p in cluster.snapshot.pools if p.node_class == node_class.name and p.meta.deleted_at is None]
    found = {}
    for plain in sorted(node_class.images, key=lambda image: image.architecture):
        if users := [pool for pool in pools if _can_launch(cluster, pool, plain)]:
            containers = {image for pool in users for image in _daemon_images(cluster, pool, plain.architecture)}
            base = _digest(node_class.name, plain.id, script)[:16]
            found[plain.architecture] = Recipe(plain, base, tuple(sorted(containers)))
    return found


def _digest(*parts: str) -> str:
    return hashlib.sha256("\n".join(parts).encode()).hexdigest()


def _can_launch(cluster: ClusterState, pool: NodePool, image: Image) -> bool:
    """Return whether the pool allows an instance type that can boot the image."""
    required = Requirements.of(pool.requirements) & Requirements.from_labels(pool.labels)
    if not required.get(names.ARCH).allows(image.architecture):
        return False
    described = (type_labels(kind.requirements) for kind in cluster.snapshot.instance_types.get(pool.node_class, ()))
    return any(can_boot_image(image, labels) and labels.overlaps(required) for labels in described)


def _daemon_images(cluster: ClusterState, pool: NodePool, architecture: str) -> Iterator[str]:
    """Yield the container images of the DaemonSets that run on the pool's nodes, whatever their type and zone.

    A DaemonSet for certain types only, such as a GPU driver, is left out: it would fill the disks of all other nodes.
    """
    labels = {key: values.single for key, values in Requirements.of(pool.requirements) if values.single is not None}
    labels |= normalized_labels(pool.labels)
    labels |= {names.NODEPOOL: pool.name, names.NODECLASS: pool.node_class, names.ARCH: architecture, names.OS: "linux"}
    for daemonset in cluster.snapshot.daemonsets:
        pod = daemonset.template
        if daemon_tolerates(pod, pool.taints) and any(terms.admits(labels) for terms in node_affinity(pod)):
            yield from daemonset.images


def builder_timeout(cluster: ClusterState) -> timedelta:
    """Return how long a builder may run before it must have powered itself off."""
    return timedelta(seconds=cluster.snapshot.limits.registration_timeout_seconds) + PULLS_WITHIN


def bake_timeout(cluster: ClusterState) -> timedelta:
    """Return how long a whole bake may take."""
    return builder_timeout(cluster) + IMAGES_WITHIN


def is_open(record: BakeRecord) -> bool:
    """Return whether the bake has neither given an image nor failed."""
    return not record.image and not record.failure


def builder_of(cluster: ClusterState, bake: str) -> Machine | None:
    """Return the builder of a bake, even if it is terminated, or None if EC2 lists none."""
    return next((machine for machine in cluster.machine.values() if machine.bake == bake), None)


def image_of(baking: Baking, bake: str) -> BakedImage | None:
    """Return the image of a bake, in whatever state, or None if EC2 lists none."""
    return next((image for image in baking.images if image.bake == bake), None)


def builders(cluster: ClusterState) -> tuple[Machine, ...]:
    """Return the builder instances that count against maxNodes and maxPricePerHour.

    A builder that is being launched and that EC2 does not list yet is represented by a placeholder.
    """
    found = [machine for machine in cluster.machine.values() if machine.bake and machine.alive]
    for node_class in cluster.snapshot.classes:
        records = bake_records(node_class.meta.annotations).values()
        recent = (r for r in records if is_open(r) and cluster.snapshot.now - r.at < APPEARS_WITHIN)
        unseen = [record.offering for record in recent if builder_of(cluster, record.bake) is None]
        if not unseen and LAUNCHING + node_class.name in cluster.snapshot.busy:
            unseen = [("", "")]
        for number, (kind, zone) in enumerate(unseen):
            name, tags = InstanceId(f"{LAUNCHING}{node_class.name}/{number}"), {names.TAG_CLASS: str(node_class.name)}
            found.append(Machine(name, InstanceTypeName(kind), Zone(zone), "pending", cluster.snapshot.now, tags=tags))
    return tuple(found)


def with_outcome(cluster: ClusterState, baking: Baking, record: BakeRecord) -> BakeRecord:
    """Check how a running bake has ended, and return its record with the image or the failure filled in.

    The record is returned unchanged if the bake is still running.
    """
    snapshot, replace = cluster.snapshot, msgspec.structs.replace
    image, builder = image_of(baking, record.bake), builder_of(cluster, record.bake)
    if image is not None and image.state == "available":
        return replace(record, image=image.id)
    if image is not None and image.state != "pending":
        failure = f"EC2 could not make image {image.id} ({image.state_reason or image.state})"
    elif snapshot.now - record.at >= bake_timeout(cluster):
        failure = f"no image was made within {duration(bake_timeout(cluster).total_seconds())}"
    elif image is not None:
        return record
    elif builder is None:
        is_lost = (snapshot.machines_at or snapshot.now) - record.at >= APPEARS_WITHIN
        return replace(record, failure="EC2 does not list its builder") if is_lost else record
    else:
        failure = _builder_failure(cluster, builder, baking.consoles.get(builder.id, BuilderConsole()))
    return replace(record, failure=failure, at=snapshot.now) if failure else record


def _builder_failure(cluster: ClusterState, builder: Machine, console: BuilderConsole) -> str:
    """Return why no image can be made of the builder, or an empty string if it is working or has succeeded."""
    name, timeout = f"builder {builder.id}", builder_timeout(cluster)
    if console.failure:
        return f"{name} {console.failure}"
    if not builder.alive or (builder.state == "stopped" and builder.state_reason != POWERED_OFF):
        ended = "stopped" if builder.alive else "terminated"
        return f"{name} was {ended} before it had finished ({builder.state_reason or 'EC2 gives no reason'})"
    if builder.state in {"pending", "running"} and cluster.snapshot.now - builder.launched_at >= timeout:
        where = f"it is in phase {console.phase}" if console.phase else "its script has printed nothing"
        return f"{name} did not finish within {duration(timeout.total_seconds())}; {where}"
    return ""


def usable_image(baking: Baking, recipe: Recipe, record: BakeRecord | None) -> BakedImage | None:
    """Return the newest baked image from which nodes of the recipe can start, or None.

    It may lack container images that the recipe has gained since.
    """
    rejected = record.rejected if record is not None else ()
    fitting = (i for i in baking.images if i.state == "available" and base_of(i.bake) == recipe.base)
    return max((i for i in fitting if i.id not in rejected), key=lambda i: (i.created_at, i.id), default=None)


def why_rejected(cluster: ClusterState, image: BakedImage) -> str:
    """Return why the baked image must not be used any more, or "" if it seems to work.

    An image is rejected if EC2 refuses to launch it, or if a node launched from it fails to join. If another node from
    the image is running, it takes several failed joins in a row.
    """
    claims = [claim for claim in cluster.snapshot.claims if claim.node_class == image.node_class]
    is_proven = any(claim.image_id == image.id and claim.is_true("Initialized") for claim in claims)
    for claim in claims:
        failures = cluster.snapshot.memory.join_failures.get(claim.pool, 0) if claim.pool is not None else 0
        if claim.is_true("Initialized"):
            continue
        if refusal := _launch_refusal(cluster, claim, image):
            return f"EC2 refuses to launch image {image.id} ({refusal})"
        if (not is_proven or failures >= FAILED_JOINS) and _failed_to_join(cluster, claim, image):
            return f"NodeClaim {claim.name} did not become a node from image {image.id}"
    return ""


def _launch_refusal(cluster: ClusterState, claim: NodeClaim, image: BakedImage) -> str:
    """Return EC2's error if it has refused the claim's request for the image in a way that points to the image."""
    answer = cluster.snapshot.memory.answers.get(claim.uid)
    if answer is None or not answer.code.startswith(_IMAGE_ERRORS) or (intent := intent_of(claim)) is None:
        return ""
    is_named = intent.attempt == answer.attempt and any(one.image_id == image.id for one in intent.overrides)
    return answer.message if is_named else ""


def _failed_to_join(cluster: ClusterState, claim: NodeClaim, image: BakedImage) -> bool:
    """Return whether the claim's instance booted the image, and then ended by itself or ran out of time."""
    machine = cluster.machine_of(claim)
    if machine is None or machine.image_id != image.id or claim.interruption is not None:
        return False
    timeout = timedelta(seconds=cluster.snapshot.limits.registration_timeout_seconds)
    deleted, created = claim.meta.deleted_at, claim.meta.created_at
    is_late = deleted is not None and created is not None and deleted - created >= timeout
    return is_late or machine.state_reason in _BOOT_FAILURES
