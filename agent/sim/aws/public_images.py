"""The public images of the simulated EC2, and the public SSM parameters that name them."""

from datetime import UTC, date, datetime
from typing import Final

import msgspec

from agent.sim.aws.query_protocol import AwsResponse, json_answer, json_error

_BOTTLEROCKET: Final = {
    (f"1.{minor}", spelled): (
        f"ami-000000000b{minor}{letter}1500",
        f"bottlerocket-aws-k8s-1.{minor}-{named}-v1.50.0-0a1b2c3d",
    )
    for minor in range(28, 37)
    for spelled, named, letter in (("x86_64", "x86_64", "0"), ("arm64", "aarch64", "a"))
}
"""The ID and name of Bottlerocket's image, by version of Kubernetes and architecture."""
IMAGES: Final = (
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
    *((image, name, architecture) for (_, architecture), (image, name) in _BOTTLEROCKET.items()),
)
_OWNERS: Final = {
    "ubuntu": "099720109477",
    "debian": "136693071363",
    "al2023": "137112412989",
    "Rocky": "792107900819",
    "Flatcar": "075585003325",
    "bottlerocket": "092701018921",
}
_UBUNTU: Final = "/aws/service/canonical/ubuntu/server"
PUBLIC_PARAMETERS: Final = {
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
    **{
        f"/aws/service/bottlerocket/aws-k8s-{kubernetes}/{architecture}/{version}/image_id": image
        for (kubernetes, architecture), (image, _) in _BOTTLEROCKET.items()
        for version in ("latest", "1.50.0")
    },
}


def ami_file() -> bytes:
    """Return the content of moto's MOTO_AMIS_PATH file, which describes ``IMAGES``."""
    return msgspec.json.encode(
        [
            {
                "ami_id": image_id,
                "name": name,
                "description": name,
                "architecture": architecture,
                "owner_id": _OWNERS[name.replace("/", "-").partition("-")[0]],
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
            for image_id, name, architecture in IMAGES
        ]
    )


def _creation_date(name: str) -> str:
    """Return an image's date in the format of DescribeImages. The newest are a week old, whenever the sandbox runs.

    The dates in their names say how much older the others are.
    """
    words = name.replace(".", "-").split("-")
    day = next((word for word in words if len(word) == len("20260101") and word.isdigit()), "20261101")
    age = date(2026, 11, 8) - date.fromisoformat(day)
    return f"{datetime.now(UTC).date() - age}T00:00:00.000Z"


def public_parameter(name: str) -> AwsResponse | None:
    """Answer GetParameter for a public parameter under /aws/service/; return None for any other name."""
    value = PUBLIC_PARAMETERS.get(name)
    if value is None:
        return json_error("ParameterNotFound", "") if name.startswith("/aws/service/") else None
    parameter = {"Name": name, "Type": "String", "Value": value, "Version": 1, "DataType": "text"}
    return json_answer({"Parameter": parameter | {"LastModifiedDate": 1_761_955_200.0}})
