"""Supplies what moto lacks: on-demand prices, spot prices, and the public SSM parameters that name images.

Prices come from the product's shipped table (us-east-1, on-demand Linux). For ap-northeast-2 they are multiplied by
1.25, as t3's real prices are; all other regions use them unchanged. Spot costs 35 % of on-demand, with small
differences between zones.
"""

from datetime import UTC, date, datetime
from functools import lru_cache
from typing import Any, Final

import msgspec

from agent.aws.bundled_instance_types import load_bundled_catalog
from agent.sim.aws.query_protocol import AwsCall, AwsResponse, document, element, json_answer, json_error

REGION_FACTORS: Final = {"ap-northeast-2": 1.25}
SPOT_SHARE: Final = 0.35
DEDICATED_FACTOR: Final = 1.06

NO_SPOT: Final = frozenset({("r7g", "c"), ("t3a", "a"), ("g5", "c")})
"""Pairs of a family and a zone's last letter for which there are no spot instances. AWS has such gaps too."""

COMMON_FAMILIES: Final = ("t3", "t3a", "t4g", "m5", "m6i", "m7g", "c5", "c6i", "c7g", "r5", "r6i", "r7g", "g4dn", "g5")
COMMON_SIZES: Final = ("nano", "micro", "small", "medium", "large", "xlarge", "2xlarge", "4xlarge", "8xlarge")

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


@lru_cache(maxsize=8)
def on_demand(region: str) -> dict[str, int]:
    """Return a region's on-demand prices in nano-dollars per hour, by instance type."""
    factor = REGION_FACTORS.get(region, 1.0)
    return {str(k): round(v * factor) for k, v in load_bundled_catalog().prices_nano_usd.items()}


def price(region: str, instance_type: str, zone: str, capacity_type: str) -> int:
    """Return an offering's price in nano-dollars per hour. An unknown type gets a prohibitively high price."""
    listed = on_demand(region).get(instance_type, 10**15)
    if capacity_type != "spot":
        return listed
    return round(listed * (SPOT_SHARE + 0.01 * (ord(zone[-1:] or "a") - ord("a"))))


def sells_spot(instance_type: str, zone: str) -> bool:
    """Return whether a zone sells an instance type as spot, provided that it offers the type at all."""
    return (instance_type.partition(".")[0], zone[-1:]) not in NO_SPOT


def sells_dedicated(instance_type: str) -> bool:
    """Return whether a type can have dedicated tenancy. Of the burstable families only t3 can."""
    return not instance_type.startswith(("t2.", "t3a.", "t4g."))


class PriceOverrides(msgspec.Struct):
    """Price overrides, by instance type or ``*``. They are dollars as text, so that tests can set invalid values."""

    on_demand: dict[str, str] = {}
    spot: dict[str, str] = {}


_TERMS: Final = {
    "operatingSystem": "Linux",
    "preInstalledSw": "NA",
    "capacitystatus": "Used",
    "marketoption": "OnDemand",
}
_PAGE: Final = 100


class SimulatedPrices:
    """Answers the calls for on-demand and spot prices."""

    def __init__(self, region: str) -> None:
        self._region = region
        self.written = PriceOverrides()

    def products(self, call: AwsCall) -> AwsResponse:
        """Answer the Pricing API's GetProducts with one page of up to 100 on-demand prices."""
        filters = {f["Field"]: f["Value"] for f in call.json.get("Filters", [])}
        region = filters.get("regionCode", "us-east-1")
        metal = "bare metal" in filters.get("productFamily", "")
        prices = on_demand(region)
        if filters.get("tenancy") == "Dedicated" and not metal:
            prices = {t: round(p * DEDICATED_FACTOR) for t, p in prices.items() if sells_dedicated(t)}
        listed = [(t, self._price_text(self.written.on_demand, t, prices[t])) for t in sorted(prices)]
        listed = [(t, p) for t, p in listed if (".metal" in t) == metal]
        if any(filters.get(k) != v for k, v in _TERMS.items()):
            # Without these filters AWS also lists Windows, licences and reserved capacity. Put a wrong price first.
            listed = [x for t, p in listed for x in ((t, "0.0000000001"), (t, p))]
        start = int(call.json.get("NextToken") or 0)
        page = [_product_json(t, p) for t, p in listed[start : start + _PAGE]]
        answer: dict[str, Any] = {"FormatVersion": "aws_v1", "PriceList": page}
        if start + _PAGE < len(listed):
            answer["NextToken"] = str(start + _PAGE)
        return json_answer(answer)

    def spot_history(self, offered: dict[str, set[str]], types: list[str]) -> AwsResponse:
        """Answer DescribeSpotPriceHistory with the current price of each type in each zone that sells it as spot.

        ``offered`` maps each instance type to its zones.
        """
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.000Z")
        rows = [
            element(
                "item",
                element("instanceType", text=t),
                element("productDescription", text="Linux/UNIX"),
                element("spotPrice", text=self._price_text(self.written.spot, t, price(self._region, t, z, "spot"))),
                element("timestamp", text=now),
                element("availabilityZone", text=z),
            )
            for t in types
            for z in sorted(offered.get(t, ()))
            if sells_spot(t, z)
        ]
        history = element("spotPriceHistorySet", *rows)
        return document("DescribeSpotPriceHistory", history, element("nextToken", text=""))

    def _price_text(self, written: dict[str, str], instance_type: str, nano: int) -> str:
        return written.get(instance_type) or written.get("*") or f"{nano / 1e9:.10f}"


def _product_json(instance_type: str, dollars: str) -> str:
    """Return one entry of GetProducts' price list, as JSON text."""
    dimension = {"unit": "Hrs", "pricePerUnit": {"USD": dollars}}
    return msgspec.json.encode(
        {
            "product": {"attributes": {"instanceType": instance_type}},
            "terms": {"OnDemand": {"a": {"priceDimensions": {"b": dimension}}}},
        }
    ).decode()


def public_parameter(name: str) -> AwsResponse | None:
    """Answer GetParameter for a public parameter under /aws/service/; return None for any other name."""
    value = PUBLIC_PARAMETERS.get(name)
    if value is None:
        return json_error("ParameterNotFound", "") if name.startswith("/aws/service/") else None
    parameter = {"Name": name, "Type": "String", "Value": value, "Version": 1, "DataType": "text"}
    return json_answer({"Parameter": parameter | {"LastModifiedDate": 1_761_955_200.0}})
