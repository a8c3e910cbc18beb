"""What the daemon has found out about baked images in EC2, and about the EC2NodeClasses that want them.

A *baked image* is an AMI that Joinery builds from the *base image*, the AMI that the class selects, so that nodes start
sooner. A *bake* is one attempt to build one, on a temporary instance called the *builder*.

These values are saved as JSON with each snapshot, so a renamed field keeps its key with ``msgspec.field(name=...)``.
"""

from datetime import datetime
from typing import Literal

import msgspec

from agent.model import names
from agent.model.kubernetes import Condition
from agent.model.names import ClassName, InstanceId
from agent.model.reasons import Reason


class BakedImage(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """An image that this cluster's daemon has baked."""

    id: str
    bake: str
    """The ID of the bake that produced it."""
    node_class: ClassName
    state: Literal["pending", "available", "failed", "disabled"]
    created_at: datetime
    state_reason: str = ""
    """EC2's explanation, if the image has failed."""
    snapshot_ids: tuple[str, ...] = ()
    """The EBS snapshots that it uses. Empty until EC2 reports them."""


class BakedSnapshot(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The EBS snapshot of a baked image. It costs money until it is deleted, even if the image is gone."""

    id: str
    bake: str
    created_at: datetime


class NodeClassBakingState(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """What the daemon knows about baking for one EC2NodeClass."""

    script_digest: str = msgspec.field(default="", name="script")
    """A digest of the builder's script and disk settings, or "" if the class is not baked or is not ready."""
    not_baked_reason: Reason | None = msgspec.field(default=None, name="refusal")
    """Why the class is not baked, or None if nothing prevents it."""
    condition: Condition | None = None
    """The condition Baked as it is stored on the class."""
    is_wanted: bool = False
    """Whether the class has ``bake: true``."""


class BuilderConsole(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The progress that a builder has reported in its EC2 console output so far."""

    phase: str = ""
    """The name of the latest phase of its script."""
    failure: str = ""
    """The error that it has reported, or ""."""
    phase_description: str = msgspec.field(default="", name="doing")
    """The phase in words, such as "container images are being pulled"."""


class BakingState(msgspec.Struct, frozen=True, omit_defaults=True):
    """Everything that decisions about baking need, except for the builders, which are in ``Snapshot.instances``."""

    classes: dict[ClassName, NodeClassBakingState] = {}
    images: tuple[BakedImage, ...] = ()
    snapshots: tuple[BakedSnapshot, ...] = ()
    consoles: dict[InstanceId, BuilderConsole] = {}
    """By the builder's instance ID."""
    fault: Reason | None = None
    """Why EC2's images could not be listed. ``images`` and ``snapshots`` are then those of the last listing."""
    quotas: dict[str, int] = {}
    """The account's vCPU quotas, as far as they are known, by ``<quota group>/<capacity type>``: ``Standard/spot``."""


def base_image_of(image_id: str, instance_tags: dict[str, str]) -> str:
    """Return the base image from which an instance's AMI was baked, or ``image_id`` itself if it is not baked."""
    # The tag has a pair for each baked AMI that the launch allowed: "ami-baked1=ami-base1 ami-baked2=ami-base2".
    for pair in instance_tags.get(names.TAG_BAKED_FROM, "").split():
        baked_id, _, base_id = pair.partition("=")
        if baked_id == image_id:
            return base_id
    return image_id
