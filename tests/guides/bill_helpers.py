"""What the simulated EC2 charges."""

from agent.model.times import HOURS_PER_MONTH
from agent.sim.aws.prices import simulated_price
from agent.sim.aws.subprocess_client import REGION
from tests.migration.invoice_helpers import GP3_GIB_MONTH


def hourly_bill(instances) -> float:
    """Return what an hour of the listed instances that run costs."""
    return sum(simulated_price(REGION, one.type, one.zone, one.capacity_type) for one in instances if one.alive) / 1e9


def monthly_invoice(instances, ec2_client) -> float:
    """Return what a month of the listed instances that run costs, with their disks."""
    alive = {one.id for one in instances if one.alive}
    volumes = ec2_client.describe_volumes()["Volumes"]
    gib = sum(one["Size"] for one in volumes if any(at["InstanceId"] in alive for at in one["Attachments"]))
    return hourly_bill(instances) * HOURS_PER_MONTH + gib * GP3_GIB_MONTH
