"""Simulates CreateImage, with which Joinery makes baked images (AMIs that have the node's software preinstalled).

In moto an image is available at once, and nearly any request succeeds. Here, as in EC2, an image is pending for a
while and may fail, its name must be unique, its snapshot gets tags, and that snapshot cannot be deleted before the
image is deregistered.
"""

import re
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Final

from agent.sim.aws import moto_backends
from agent.sim.aws.instance_states import Delays
from agent.sim.aws.moto_backends import MotoObject
from agent.sim.aws.query_protocol import (
    AwsCall,
    AwsResponse,
    Rejection,
    element,
    list_items,
    query_error,
    tags_of_specification,
    xml_response,
)

# EC2's limits for CreateImage
_VALID_NAME: Final = re.compile(r"[A-Za-z0-9()\[\] ./'@_-]{3,128}")
_TAGGABLE_RESOURCE_TYPES: Final = frozenset({"image", "snapshot"})
_MAX_TAGS: Final = 50
_MAX_DESCRIPTION_LENGTH: Final = 255


class SimulatedImages:
    """Handles CreateImage and DeleteSnapshot. Not thread-safe: callers hold the lock of ``SimulatedAws``."""

    def __init__(self, region: str, get_delays: Callable[[], Delays]) -> None:
        self._region = region
        self._get_delays = get_delays
        self._pending_since: dict[str, float] = {}
        """By image ID, in seconds of ``time.monotonic``."""
        self.failure_message = ""
        """While a test has set this, pending images fail with it instead of becoming available."""

    def create_image(self, call: AwsCall) -> AwsResponse:
        """Create a pending image, which ``tick`` finishes later."""
        name = call.form.get("Name", "")
        description = call.form.get("Description", "")
        instance_id = call.form.get("InstanceId", "")
        instance = moto_backends.find_instance(self._region, instance_id)
        tags_by_type = {
            specification["ResourceType"]: tags_of_specification(specification)
            for specification in list_items(call.form, "TagSpecification")
        }
        if instance is None:
            return query_error("InvalidInstanceID.NotFound", "The instance ID does not exist")
        if rejection := self._check_request(instance, name, description, tags_by_type):
            return query_error(*rejection)

        backend = moto_backends.ec2_backend(self._region)
        image = backend.create_image(instance_id, name, description, [])
        base_image = backend.amis.get(instance.image_id)
        if base_image is not None:
            image.architecture = base_image.architecture
            image.root_device_name = base_image.root_device_name
        image.state = "pending"
        image.add_tags(tags_by_type.get("image", {}))
        image.ebs_snapshot.add_tags(tags_by_type.get("snapshot", {}))
        self._pending_since[image.id] = time.monotonic()
        return xml_response(call.action, element("imageId", text=image.id))

    def _check_request(
        self, instance: MotoObject, name: str, description: str, tags_by_type: dict[str, dict[str, str]]
    ) -> Rejection | None:
        """Return EC2's error if no such image can be made of the instance, else None."""
        if instance.state not in {"running", "stopping", "stopped"}:
            return "InvalidParameterValue", "Instance is not in state 'running' or 'stopping' or 'stopped'"
        if not _VALID_NAME.fullmatch(name):
            return "InvalidAMIName.Malformed", "AMI names must be between 3 and 128 characters long, and plain"
        if not _TAGGABLE_RESOURCE_TYPES.issuperset(tags_by_type):
            return "InvalidParameterValue", "Only images and snapshots can be tagged by CreateImage"
        if any(len(tags) > _MAX_TAGS for tags in tags_by_type.values()):
            return "TagLimitExceeded", "The maximum number of Tags for a resource has been reached."
        for image in self._created_images():
            if image.name == name:
                return "InvalidAMIName.Duplicate", f"AMI name {name} is already in use by AMI {image.id}"
        if len(description) > _MAX_DESCRIPTION_LENGTH:
            return "InvalidParameterValue", "The description is longer than 255 characters"
        return None

    def delete_snapshot(self, call: AwsCall) -> AwsResponse:
        """Delete a snapshot, unless a registered image uses it."""
        backend = moto_backends.ec2_backend(self._region)
        snapshot_id = call.form.get("SnapshotId", "")
        for image in backend.amis.values():
            if image.ebs_snapshot.id == snapshot_id:
                message = f"The snapshot {snapshot_id} is currently in use by {image.id}"
                return query_error("InvalidSnapshot.InUse", message)
        if backend.snapshots.pop(snapshot_id, None) is None:
            return query_error("InvalidSnapshot.NotFound", f"The snapshot '{snapshot_id}' does not exist.")
        return xml_response(call.action, element("return", text="true"))

    def tick(self) -> None:
        """Finish the images that have been pending long enough. There is no timer: each AWS call triggers this."""
        now = time.monotonic()
        images_by_id = moto_backends.ec2_backend(self._region).amis
        for image_id, pending_since in list(self._pending_since.items()):
            image = images_by_id.get(image_id)
            if image is None:  # it was deregistered while pending
                del self._pending_since[image_id]
            elif now - pending_since >= self._get_delays().image:
                del self._pending_since[image_id]
                self._finish(image)

    def _finish(self, image: MotoObject) -> None:
        """Make a pending image available, or failed if a test wants that or its instance has been terminated."""
        is_instance_terminated = image.instance.state in {"shutting-down", "terminated"}
        failure = self.failure_message
        if not failure and is_instance_terminated:
            failure = "The instance was terminated during AMI creation"

        if failure:
            image.state = "failed"
            image.state_reason = SimpleNamespace(code="Server.InternalError", message=failure)
        else:
            image.state = "available"
            image.state_reason = None

    def list_created(self) -> list[dict[str, object]]:
        """Return the registered images that CreateImage has made, as JSON for the admin API."""
        self.tick()
        return [_image_json(image) for image in self._created_images()]

    def _created_images(self) -> list[MotoObject]:
        # The public images have no instance.
        return [image for image in moto_backends.ec2_backend(self._region).amis.values() if image.instance_id]

    def clear(self) -> None:
        self._pending_since.clear()
        self.failure_message = ""


def _image_json(image: MotoObject) -> dict[str, object]:
    return {
        "id": image.id,
        "name": image.name,
        "state": image.state,
        "instance": image.instance_id,
        "tags": {tag["key"]: tag["value"] for tag in image.get_tags()},
    }
