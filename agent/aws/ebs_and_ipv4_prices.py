"""Estimates what an instance's EBS volumes and public IPv4 addresses cost.

AWS bills these in addition to the instance type's price. The estimate uses the list prices below, and calls no API.
Results are in nano-dollars (10^-9 USD) per hour, like all prices in Joinery.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from agent.model.times import HOURS_PER_MONTH


class _PerformancePrice(NamedTuple):
    """The price of a volume's provisioned IOPS, or of its throughput in MiB/s."""

    included_units: int
    """The amount that costs nothing extra."""
    usd_per_unit_month: float


_IPV4_NANO_USD_PER_HOUR: Final = 5_000_000

# The prices in us-east-1, by volume type.
_USD_PER_GIB_MONTH: Final = {
    "gp3": 0.08,
    "gp2": 0.10,
    "io1": 0.125,
    "io2": 0.125,
    "st1": 0.045,
    "sc1": 0.015,
    "standard": 0.05,
}
_IOPS_PRICES: Final = {
    "gp3": _PerformancePrice(3000, 0.005),
    "io1": _PerformancePrice(0, 0.065),
    "io2": _PerformancePrice(0, 0.065),
}
_THROUGHPUT_PRICES: Final = {"gp3": _PerformancePrice(125, 0.04)}
_NO_CHARGE: Final = _PerformancePrice(0, 0.0)

REGION_FACTORS: Final = {
    **dict.fromkeys(("us-east-1", "us-east-2", "us-west-2"), 1.0),
    "eu-north-1": 1.045,
    **dict.fromkeys(("ca-central-1", "eu-west-1"), 1.1),
    **dict.fromkeys(("ap-northeast-2", "ap-south-1"), 1.14),
    **dict.fromkeys(("eu-west-2", "eu-west-3"), 1.16),
    "eu-central-1": 1.19,
    **dict.fromkeys(("ap-northeast-1", "ap-northeast-3", "ap-southeast-1", "ap-southeast-2", "us-west-1"), 1.2),
    "sa-east-1": 1.9,
}
"""Each region's EBS prices as a multiple of those in us-east-1. A region that is not listed gets the factor 1."""


class EbsAndIpv4Cost(msgspec.Struct, frozen=True):
    """The cost of EBS volumes and of public IPv4 addresses, in nano-dollars per hour."""

    disks: int = 0
    addresses: int = 0

    @property
    def total(self) -> int:
        return self.disks + self.addresses


def estimate_ebs_and_ipv4_cost(region: str, volumes: Iterable[Mapping[str, Any]], addresses: int) -> EbsAndIpv4Cost:
    """Return the hourly cost of these volumes and of this number of public IPv4 addresses.

    ``volumes`` are in the format of DescribeVolumes. The size of a volume of an unknown type is priced as gp3.
    """
    monthly_usd = 0.0
    for volume in volumes:
        volume_type = volume.get("VolumeType") or "gp3"
        volume_type = volume_type.removesuffix("a")  # gp3a and io2a count as gp3 and io2
        monthly_usd += volume["Size"] * _USD_PER_GIB_MONTH.get(volume_type, _USD_PER_GIB_MONTH["gp3"])

        for field, prices in (("Iops", _IOPS_PRICES), ("Throughput", _THROUGHPUT_PRICES)):
            price = prices.get(volume_type, _NO_CHARGE)
            provisioned_units = volume.get(field) or 0
            billed_units = max(0, provisioned_units - price.included_units)
            monthly_usd += billed_units * price.usd_per_unit_month

    regional_monthly_usd = monthly_usd * REGION_FACTORS.get(region, 1.0)
    hourly_nano_usd = round(regional_monthly_usd * 1e9 / HOURS_PER_MONTH)
    return EbsAndIpv4Cost(disks=hourly_nano_usd, addresses=addresses * _IPV4_NANO_USD_PER_HOUR)
