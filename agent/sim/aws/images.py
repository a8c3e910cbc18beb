"""Simulates making images of instances, with the rules that moto lacks.

Here an image is pending for a while and may fail, its name is unique, and its snapshot has tags and cannot be deleted
before the image is.
"""

import re
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, Final

from agent.sim.aws import moto_backends
from agent.sim.aws.instance_states import Delays
from agent.sim.aws.query_protocol import AwsCall, AwsResponse, document, element, numbered, query_error

_NAME: Final = re.compile(r"[A-Za-z0-9()\[\] ./'@_-]{3,128}")
_TAGGABLE: Final = frozenset({"image", "snapshot"})
_MOST_TAGS: Final = 50
_LONGEST_DESCRIPTION: Final = 255


class SimulatedImages:
    """Answers CreateImage and DeleteSnapshot, and finishes pending images. Called with the layer's lock held."""

    def __init__(self, region: str, delays: Callable[[], Delays]) -> None:
        self._region = region
        self._delays = delays
        self._pending_since: dict[str, float] = {}
        self.failure = ""
        """If set, pending images fail with this message."""

    def create(self, call: AwsCall) -> AwsResponse:
        """Answer CreateImage with an image that is pending."""
        backend, name = moto_backends.ec2_of(self._region), call.form.get("Name", "")
        instance_id = call.form.get("InstanceId", "")
        instance = next((i for i in moto_backends.instances_of(self._region) if i.id == instance_id), None)
        tags = {
            given["ResourceType"]: {tag["Key"]: tag["Value"] for tag in numbered(given, "Tag")}
            for given in numbered(call.form, "TagSpecification")
        }
        if (refused := self._refusal(name, instance, tags)) is not None:
            return query_error(*refused)
        if len(call.form.get("Description", "")) > _LONGEST_DESCRIPTION:
            return query_error("InvalidParameterValue", "The description is longer than 255 characters")
        assert instance is not None
        image = backend.create_image(instance_id, name, call.form.get("Description", ""), [])
        plain = backend.amis.get(instance.image_id)
        image.architecture = plain.architecture if plain is not None else image.architecture
        image.root_device_name = plain.root_device_name if plain is not None else image.root_device_name
        image.state = "pending"
        image.add_tags(tags.get("image", {}))
        image.ebs_snapshot.add_tags(tags.get("snapshot", {}))
        self._pending_since[image.id] = time.monotonic()
        return document(call.action, element("imageId", text=image.id))

    def _refusal(self, name: str, instance: Any, tags: dict[str, dict[str, str]]) -> tuple[str, str] | None:  # noqa: ANN401 - moto's own
        """Return EC2's error code and message if no such image can be made of the instance, else None."""
        if instance is None:
            return "InvalidInstanceID.NotFound", "The instance ID does not exist"
        if instance.state not in {"running", "stopping", "stopped"}:
            return "InvalidParameterValue", "Instance is not in state 'running' or 'stopping' or 'stopped'"
        if not _NAME.fullmatch(name):
            return "InvalidAMIName.Malformed", "AMI names must be between 3 and 128 characters long, and plain"
        if not _TAGGABLE.issuperset(tags):
            return "InvalidParameterValue", "Only images and snapshots can be tagged by CreateImage"
        if any(len(given) > _MOST_TAGS for given in tags.values()):
            return "TagLimitExceeded", "The maximum number of Tags for a resource has been reached."
        if taken := next((image for image in self._made() if image.name == name), None):
            return "InvalidAMIName.Duplicate", f"AMI name {name} is already in use by AMI {taken.id}"
        return None

    def delete_snapshot(self, call: AwsCall) -> AwsResponse:
        """Answer DeleteSnapshot. The snapshot of a registered image is not deleted."""
        backend, wanted = moto_backends.ec2_of(self._region), call.form.get("SnapshotId", "")
        if user := next((image for image in backend.amis.values() if image.ebs_snapshot.id == wanted), None):
            return query_error("InvalidSnapshot.InUse", f"The snapshot {wanted} is currently in use by {user.id}")
        if backend.snapshots.pop(wanted, None) is None:
            return query_error("InvalidSnapshot.NotFound", f"The snapshot '{wanted}' does not exist.")
        return document(call.action, element("return", text="true"))

    def tick(self) -> None:
        """Finish the images whose time is over. An image fails if its instance was terminated before that."""
        now, images = time.monotonic(), moto_backends.ec2_of(self._region).amis
        for image_id, since in list(self._pending_since.items()):
            image = images.get(image_id)
            if image is not None and now - since < self._delays().image:
                continue
            del self._pending_since[image_id]
            if image is not None:
                is_ended = image.instance.state in {"shutting-down", "terminated"}
                why = self.failure or "The instance was terminated during AMI creation" * is_ended
                image.state = "failed" if why else "available"
                image.state_reason = SimpleNamespace(code="Server.InternalError", message=why) if why else None

    def listed(self) -> list[dict[str, object]]:
        """Return the registered images that CreateImage has made, as JSON values."""
        self.tick()
        return [
            {
                "id": image.id,
                "name": image.name,
                "state": image.state,
                "instance": image.instance_id,
                "tags": {tag["key"]: tag["value"] for tag in image.get_tags()},
            }
            for image in self._made()
        ]

    def _made(self) -> list[Any]:
        return [image for image in moto_backends.ec2_of(self._region).amis.values() if image.instance_id]

    def clear(self) -> None:
        """Forget the pending images and the injected failure."""
        self._pending_since.clear()
        self.failure = ""
