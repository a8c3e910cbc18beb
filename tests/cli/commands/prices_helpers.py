"""Helpers that test_prices.py shares with other tests."""

from tests.sim.aws.server import UBUNTU, ZONE_A

END = "2028-03-01T00:00:00.000Z"


def reserved(name, kind, number, **fields):
    usual = {"state": "active", "scope": "Region", "productDescription": "Linux/UNIX", "instanceTenancy": "default"}
    return (
        usual | {"reservedInstancesId": name, "instanceType": kind, "instanceCount": str(number), "end": END} | fields
    )


def savings_plan(name, dollars, **fields):
    kind = "EC2Instance" if fields.get("ec2InstanceFamily") else "Compute"
    return {
        "savingsPlanId": name,
        "commitment": dollars,
        "savingsPlanType": kind,
        "state": "active",
        "end": END,
    } | fields


def start(world, kind, number, zone=ZONE_A):
    launch = {"ImageId": UBUNTU, "InstanceType": kind, "SubnetId": world.subnets[zone]}
    for _ in range(number):
        world.session.client("ec2").run_instances(MinCount=1, MaxCount=1, **launch)
