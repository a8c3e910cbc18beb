"""An invoice by AWS's billing rules. It imports nothing of Joinery, so that it cannot share its mistakes."""

from dataclasses import dataclass

HOURS = 730
LARGE = {"c5": 0.085, "m5": 0.096, "m5a": 0.086, "m6a": 0.0864, "m6g": 0.077, "m7g": 0.0816, "t3": 0.0832}
"""By family, the hourly price of the size large in us-east-1."""
GP3_GIB_MONTH = 0.0912
SURPLUS_VCPU_HOUR = {"t3": 0.05, "t3a": 0.05, "t4g": 0.04}
BASELINE_VCPUS = {"small": 0.4, "medium": 0.4, "large": 0.6, "xlarge": 1.6, "2xlarge": 3.2}
UNITS = {"small": 1, "medium": 2, "large": 4, "xlarge": 8, "2xlarge": 16, "4xlarge": 32, "8xlarge": 64}
PLAN_RATE = 0.5
"""What the simulated Savings Plans pay for an instance, as a share of its list price."""


@dataclass
class Machine:
    kind: str
    price: float
    zone: str = ""
    is_spot: bool = False
    gib: int = 0
    used_vcpus: float = 0

    @property
    def family(self):
        return self.kind.partition(".")[0]

    @property
    def size(self):
        return self.kind.partition(".")[2]


def list_price(kind):
    family, _, size = kind.partition(".")
    return LARGE[family] * UNITS[size] / UNITS["large"]


def hour(machines, reserved=(), plans=()):
    """Return the dollars of one hour, without the fees of the commitments, which no change alters."""
    unpaid = [1.0] * len(machines)
    on_demand = [(number, one) for number, one in enumerate(machines) if not one.is_spot]
    for purchase in sorted(reserved, key=lambda one: one["scope"] == "Region"):
        family, _, size = purchase["instanceType"].partition(".")
        units = int(purchase["instanceCount"]) * UNITS[size]
        for number, one in sorted(on_demand, key=lambda pair: UNITS[pair[1].size]):
            is_exact = (one.kind, one.zone) == (purchase["instanceType"], purchase.get("availabilityZone"))
            if is_exact or (purchase["scope"] == "Region" and one.family == family):
                taken = min(units, unpaid[number] * UNITS[one.size])
                units, unpaid[number] = units - taken, unpaid[number] - taken / UNITS[one.size]
    for plan in sorted(plans, key=lambda one: one["savingsPlanType"] == "Compute"):
        dollars = float(plan["commitment"])
        for number, one in on_demand:
            if plan.get("ec2InstanceFamily", one.family) == one.family:
                taken = min(dollars, unpaid[number] * one.price * PLAN_RATE)
                dollars, unpaid[number] = dollars - taken, unpaid[number] - taken / (one.price * PLAN_RATE)
    total = 0.0
    for share, one in zip(unpaid, machines, strict=True):
        total += share * one.price + one.gib * GP3_GIB_MONTH / HOURS
        if one.family in SURPLUS_VCPU_HOUR:
            total += max(0, one.used_vcpus - BASELINE_VCPUS[one.size]) * SURPLUS_VCPU_HOUR[one.family]
    return total


def monthly_fall(before, staying, new, open_share=1.0, **commitments):
    """Return how many dollars less a month costs. The ``new`` machines run only for a share of the hours."""
    after = open_share * hour([*staying, *new], **commitments) + (1 - open_share) * hour(staying, **commitments)
    return (hour(before, **commitments) - after) * HOURS
