"""Stories with baked images: steps for tests, a scenario for the crash matrix, and events for random histories."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from agent.model import names
from agent.model.baking import BAKED, REQUEST, TAG_BAKE, TAG_PLAIN_IMAGE
from agent.model.ec2 import Image
from tests.virtual.kubernetes import CLASSES, Json
from tests.virtual.land import Joining
from tests.virtual.world import CLASS, World

if TYPE_CHECKING:
    from tests.virtual.chaos import Chaos

ON: dict[str, Any] = {"bakeImages": True, "leaseDurationSeconds": 300}
"""The settings of these stories. They last for hours, in which a short Lease would be most of the work."""
HOUR = 3600.0


def edit_class(world: World, **spec: object) -> None:
    """Change fields of the class's spec; None removes one."""
    held = world.cluster.get(f"/{CLASSES}/{CLASS}")
    assert held is not None
    world.cluster.put(
        f"/{CLASSES}/{CLASS}", {"spec": {k: v for k, v in (held["spec"] | spec).items() if v is not None}}
    )


def prepare(world: World) -> None:
    """Let the class be baked, and add images and snapshots that look much like ours and are not."""
    edit_class(world, bake=True)
    ours = {names.TAG_CLUSTER: "team", names.TAG_CLUSTER_UID: world.identity.uid, names.TAG_MANAGED: "true"}
    ours |= {TAG_BAKE: "0-0-0", TAG_PLAIN_IMAGE: "ami-1", names.TAG_CLASS: CLASS}
    name = f"joinery/team/{world.identity.uid[:8]}/0-0-0"
    world.images.add_foreign("a backup", ours, "[Copied snap-1 from us-east-1]")
    world.images.add_foreign(name, ours | {names.TAG_CLUSTER_UID: "another"}, "Created by CreateImage(i-1)")


def condition(world: World) -> Json:
    """Return the class's condition Baked; empty if it has none."""
    held = world.cluster.get(f"/{CLASSES}/{CLASS}") or {}
    return next((c for c in held.get("status", {}).get("conditions", ()) if c["type"] == BAKED), {})


def until(world: World, reason: str, seconds: float = HOUR) -> None:
    """Run until the condition has this reason."""
    world.until(lambda: condition(world).get("reason") == reason, seconds, step=5.0)


def daemonset(world: World, image: str, name: str = "flannel", **spec: object) -> None:
    pod = {"containers": [{"name": "main", "image": image}], "tolerations": [{"operator": "Exists"}]} | spec
    path = f"/apis/apps/v1/namespaces/kube-system/daemonsets/{name}"
    world.cluster.put(path, {"metadata": {}, "spec": {"template": {"spec": pod}}})


def ask(world: World) -> None:
    """`joinery bake --again`."""
    world.cluster.change(f"/{CLASSES}/{CLASS}", {"metadata": {"annotations": {REQUEST: f"{world.fibers.now:012.1f}"}}})


def rebaked(world: World) -> None:
    """An image is baked and a node starts from it. A DaemonSet changes: a second image is baked, the first removed."""
    prepare(world)
    until(world, "Baked")
    world.land.deploy("web", 1)
    world.run(150)
    daemonset(world, "flannel:2")
    world.land.deploy("web", 0)
    until(world, "Outdated")
    until(world, "Baked", 2 * HOUR)
    world.land.deploy("web", 1)
    world.run(150)


def _changes_daemonset(chaos: Chaos) -> None:
    daemonset(chaos.world, f"flannel:{chaos.random.randint(1, 3)}")
    chaos.tell("a DaemonSet gets another image")


def _changes_plain_image(chaos: Chaos) -> None:
    chaos.world.resolver.images = (Image(f"ami-{chaos.random.randint(1, 3)}", "ubuntu"),)
    chaos.tell(f"the plain image is {chaos.world.resolver.images[0].id}")


def _asks(chaos: Chaos) -> None:
    ask(chaos.world)
    chaos.tell("joinery bake --again")


def _opts_out(chaos: Chaos) -> None:
    edit_class(chaos.world, bake=False)
    chaos.for_a_while(lambda: edit_class(chaos.world, bake=True), "the class opts out of baking")


def _spoils(chaos: Chaos) -> None:
    images = chaos.world.images
    name, bad, good = chaos.random.choice(
        (
            ("build_failure", "apt-get failed", ""),
            ("build_seconds", None, 120.0),
            ("image_failure", "a snapshot failed", ""),
            ("is_denied", lambda action: action == "CreateImage", lambda _: False),
            ("is_denied", lambda action: action == "DescribeSnapshots", lambda _: False),
        )
    )
    setattr(images, name, bad)
    chaos.for_a_while(lambda: setattr(images, name, good), f"baking goes wrong by {name}")


def _ends_builder(chaos: Chaos) -> None:
    cloud = chaos.world.cloud
    for builder in (one for one in chaos.world.images.builders if one.alive):
        chaos.random.choice((cloud.stop, cloud.end))(builder)
        chaos.tell(f"builder {builder.id} is {builder.state} by hand")


def _loses_image(chaos: Chaos) -> None:
    for image in chaos.world.images.own()[-1:]:
        del chaos.world.images.images[image.id]
        chaos.tell(f"{image.id} is deregistered by hand")


def _bad_image(chaos: Chaos) -> None:
    land, bad = chaos.world.land, {image.id for image in chaos.world.images.own()}
    land.joining = lambda instance: Joining(boot_seconds=None if instance.image in bad else 40.0)
    chaos.tell(f"no node starts from {', '.join(sorted(bad)) or 'images that do not exist'}")


EVENTS: tuple[Callable[[Chaos], None], ...] = (
    _changes_daemonset,
    _changes_plain_image,
    _asks,
    _asks,
    _opts_out,
    _spoils,
    _spoils,
    _ends_builder,
    _loses_image,
    _bad_image,
)
