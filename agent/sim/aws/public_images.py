"""The public images of the simulated EC2, and the public SSM parameters that name them.

An EC2NodeClass selects its image by name and owner, or through a parameter under ``/aws/service/``. So the simulation
needs images whose names, owners and parameters look like those of the real distributions. The image IDs are made up,
and tests refer to them.

To add an image, put it into ``_IMAGES``. A new distribution also needs its account in ``_OWNER_BY_DISTRIBUTION``.
"""

from datetime import UTC, date, datetime
from typing import Final, NamedTuple

import msgspec

from agent.sim.aws.query_protocol import AwsResponse, json_error, json_response


class _BottlerocketImage(NamedTuple):
    image_id: str
    name: str
    architecture: str
    kubernetes_version: str


def _bottlerocket_images() -> list[_BottlerocketImage]:
    """Return Bottlerocket's images. Unlike the other distributions, it has one for each version of Kubernetes."""
    images = []
    for minor in range(28, 37):
        for architecture, architecture_in_name, architecture_in_id in (
            ("x86_64", "x86_64", "0"),
            ("arm64", "aarch64", "a"),
        ):
            image_id = f"ami-000000000b{minor}{architecture_in_id}1500"
            name = f"bottlerocket-aws-k8s-1.{minor}-{architecture_in_name}-v1.50.0-0a1b2c3d"
            images.append(_BottlerocketImage(image_id, name, architecture, f"1.{minor}"))
    return images


def _bottlerocket_parameters() -> dict[str, str]:
    parameters = {}
    for image in _bottlerocket_images():
        for version in ("latest", "1.50.0"):
            variant = f"/aws/service/bottlerocket/aws-k8s-{image.kubernetes_version}"
            parameters[f"{variant}/{image.architecture}/{version}/image_id"] = image.image_id
    return parameters


_IMAGES: Final = (
    # An older build of the next image, for tests that need two images of one distribution.
    ("ami-0000000000ubu24ol", "ubuntu/images/hvm-ssd-gp3/ubuntu-noble-24.04-amd64-server-20260901", "x86_64"),
    ("ami-0000000000ubu2404", "ubuntu/images/hvm-ssd-gp3/ubuntu-noble-24.04-amd64-server-20261101", "x86_64"),
    ("ami-0000000000ubu24a4", "ubuntu/images/hvm-ssd-gp3/ubuntu-noble-24.04-arm64-server-20261101", "arm64"),
    ("ami-0000000000ubu2204", "ubuntu/images/hvm-ssd/ubuntu-jammy-22.04-amd64-server-20261001", "x86_64"),
    ("ami-0000000000ubu22a4", "ubuntu/images/hvm-ssd/ubuntu-jammy-22.04-arm64-server-20261001", "arm64"),
    ("ami-000000000debian13", "debian-13-amd64-20261101-2286", "x86_64"),
    ("ami-00000000debian13a", "debian-13-arm64-20261101-2286", "arm64"),
    ("ami-000000000debian12", "debian-12-amd64-20261101-2286", "x86_64"),
    ("ami-00000000debian12a", "debian-12-arm64-20261101-2286", "arm64"),
    ("ami-0000000000al2023x", "al2023-ami-2023.9.20261101.0-kernel-6.1-x86_64", "x86_64"),
    ("ami-0000000000al2023a", "al2023-ami-2023.9.20261101.0-kernel-6.1-arm64", "arm64"),
    ("ami-00000000000rocky9", "Rocky-9-EC2-Base-9.6-20261101.0.x86_64", "x86_64"),
    ("ami-0000000000rocky9a", "Rocky-9-EC2-Base-9.6-20261101.0.aarch64", "arm64"),
    ("ami-0000000000flatcar", "Flatcar-stable-4459.2.1-hvm", "x86_64"),
    ("ami-000000000flatcara", "Flatcar-stable-4459.2.1-arm64-hvm", "arm64"),
    *((image.image_id, image.name, image.architecture) for image in _bottlerocket_images()),
)
"""The ID, name and architecture of each image."""
_OWNER_BY_DISTRIBUTION: Final = {
    "ubuntu": "099720109477",
    "debian": "136693071363",
    "al2023": "137112412989",
    "Rocky": "792107900819",
    "Flatcar": "075585003325",
    "bottlerocket": "092701018921",
}
"""The real account IDs of the publishers, by the first word of an image's name."""
_UBUNTU: Final = "/aws/service/canonical/ubuntu/server"
_IMAGE_ID_BY_PARAMETER: Final = {
    f"{_UBUNTU}/24.04/stable/current/amd64/hvm/ebs-gp3/ami-id": "ami-0000000000ubu2404",
    f"{_UBUNTU}/24.04/stable/current/arm64/hvm/ebs-gp3/ami-id": "ami-0000000000ubu24a4",
    f"{_UBUNTU}/22.04/stable/current/amd64/hvm/ebs-gp2/ami-id": "ami-0000000000ubu2204",
    f"{_UBUNTU}/22.04/stable/current/arm64/hvm/ebs-gp2/ami-id": "ami-0000000000ubu22a4",
    "/aws/service/debian/release/13/latest/amd64": "ami-000000000debian13",
    "/aws/service/debian/release/13/latest/arm64": "ami-00000000debian13a",
    "/aws/service/debian/release/12/latest/amd64": "ami-000000000debian12",
    "/aws/service/debian/release/12/latest/arm64": "ami-00000000debian12a",
    "/aws/service/ami-amazon-linux-latest/al2023-ami-kernel-default-x86_64": "ami-0000000000al2023x",
    "/aws/service/ami-amazon-linux-latest/al2023-ami-kernel-default-arm64": "ami-0000000000al2023a",
    **_bottlerocket_parameters(),
}

_NOMINAL_TODAY: Final = date(2026, 11, 8)
"""The dates in the images' names are relative to this day, on which the newest images are a week old."""
_NEWEST_IMAGE_DATE: Final = "20261101"


def moto_ami_file() -> bytes:
    """Return the content of the file in MOTO_AMIS_PATH, from which moto loads its images instead of its own."""
    return msgspec.json.encode([_describe_image(*image) for image in _IMAGES])


def _describe_image(image_id: str, name: str, architecture: str) -> dict[str, object]:
    distribution = name.replace("/", "-").partition("-")[0]
    return {
        "ami_id": image_id,
        "name": name,
        "description": name,
        "architecture": architecture,
        "owner_id": _OWNER_BY_DISTRIBUTION[distribution],
        "image_type": "machine",
        "platform": "Linux/UNIX",
        "root_device_name": "/dev/sda1" if name.startswith(("ubuntu", "Rocky")) else "/dev/xvda",
        "root_device_type": "ebs",
        "state": "available",
        "virtualization_type": "hvm",
        "hypervisor": "xen",
        "sriov": "simple",
        "public": True,
        "creation_date": _creation_date(name),
        "image_location": name,
    }


def _creation_date(name: str) -> str:
    """Return an image's CreationDate, shifted so that the image has the same age whenever the sandbox runs.

    An image without a date in its name counts as one of the newest.
    """
    words = name.replace(".", "-").split("-")
    dates = [word for word in words if len(word) == len(_NEWEST_IMAGE_DATE) and word.isdigit()]
    nominal_date = date.fromisoformat(dates[0] if dates else _NEWEST_IMAGE_DATE)
    age = _NOMINAL_TODAY - nominal_date
    return f"{datetime.now(UTC).date() - age}T00:00:00.000Z"


def get_public_parameter(name: str) -> AwsResponse | None:
    """Handle SSM's GetParameter for a name under ``/aws/service/``. Return None for any other name."""
    if not name.startswith("/aws/service/"):
        return None
    image_id = _IMAGE_ID_BY_PARAMETER.get(name)
    if image_id is None:
        return json_error("ParameterNotFound", "")
    parameter = {
        "Name": name,
        "Type": "String",
        "Value": image_id,
        "Version": 1,
        "DataType": "text",
        "LastModifiedDate": 1_761_955_200.0,
    }
    return json_response({"Parameter": parameter})
