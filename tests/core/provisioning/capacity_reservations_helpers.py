"""Helpers that test_capacity_reservations.py shares with other tests."""

from typing import Any

import msgspec

from agent.model import names
from agent.model.ec2 import InstanceType, Offering
from agent.model.names import ClassName
from agent.model.scheduling_constraints import Requirement
from tests.build import TYPES, ZONE_A

DEFAULT = ClassName("default")


def reserved(kind: InstanceType, left: int | None, name: str = "cr-1", **fields: Any) -> InstanceType:
    """The type with one more offering: a reservation with so much room, near to free as Karpenter has it."""
    about: dict[str, Any] = {
        "zone": ZONE_A,
        "capacity_type": "reserved",
        "price_nano_usd": kind.offerings[0].price_nano_usd // 10_000_000,
        "requirements": (Requirement(names.RESERVATION, "In", (name,)),),
        "reservation_capacity": left,
    }
    return msgspec.structs.replace(kind, offerings=(*kind.offerings, Offering(**(about | fields))))


MEDIUM, LARGE, XLARGE = TYPES
