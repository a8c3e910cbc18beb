"""The simulated account: its plan, vCPU quotas, spot role, Reserved Instances and Savings Plans."""

from collections.abc import Sequence
from typing import Any, Final, Literal

import msgspec

from agent.model.vcpu_quotas import quota_group
from agent.sim.aws import moto_backends
from agent.sim.aws.prices import on_demand
from agent.sim.aws.query_protocol import AwsCall, AwsResponse, document, element, json_answer, json_error, numbered

SPOT_ROLE: Final = "AWSServiceRoleForEC2Spot"
QUOTAS: Final = {"L-1216C47A": "Standard/on-demand", "L-34B43A08": "Standard/spot"}
"""Maps each Service Quotas code to the quota group that it limits."""
ALIVE: Final = {"pending", "running"}
Refused = tuple[str, str]

PLAN_SHARE: Final = 0.5
"""A Savings Plan's rate, as a fraction of the on-demand price."""
_PAGE: Final = 200
"""Items per page. AWS, too, may return fewer items than were requested."""
_PRODUCTS: Final = (("Linux/UNIX", "shared", 1), ("Windows", "shared", 2), ("Linux/UNIX", "dedicated", 3))
"""Product, tenancy and a multiple of the rate. The rates differ so that a caller's missing filter is noticed."""


class SimulatedCommitments(msgspec.Struct, forbid_unknown_fields=True, rename="camel"):
    """The account's Reserved Instances and Savings Plans, set through ``/_account`` with AWS's own field names."""

    reserved_instances: list[dict[str, str]] = []
    savings_plans: list[dict[str, str]] = []
    rates_in_capitals: bool = False
    """Whether rates spell platform and tenancy in capitals. AWS does not document their spelling."""

    def answer(self, call: AwsCall, region: str) -> AwsResponse:
        """Answer DescribeReservedInstances, DescribeSavingsPlans or DescribeSavingsPlanRates."""
        if call.action == "DescribeReservedInstances":
            return self._describe_reserved_instances(call)
        return (
            self._describe_plans(call) if call.action == "DescribeSavingsPlans" else self._describe_rates(call, region)
        )

    def _describe_reserved_instances(self, call: AwsCall) -> AwsResponse:
        """Answer DescribeReservedInstances, applying its state filter."""
        states = [f["Value.1"] for f in numbered(call.form, "Filter") if f["Name"] == "state"]
        items = [
            element("item", *(element(name, text=value) for name, value in item.items()))
            for item in self.reserved_instances
            if not states or item["state"] in states
        ]
        return document(call.action, element("reservedInstancesSet", *items))

    def _describe_plans(self, call: AwsCall) -> AwsResponse:
        states = call.json.get("states")
        return _page(call, "savingsPlans", [p for p in self.savings_plans if not states or p["state"] in states])

    def _describe_rates(self, call: AwsCall, region: str) -> AwsResponse:
        """Answer DescribeSavingsPlanRates with one page of rates. A Compute plan lists only those of ``region``."""
        plan = next((p for p in self.savings_plans if p["savingsPlanId"] == call.json["savingsPlanId"]), None)
        if plan is None:
            return json_error("ResourceNotFoundException", "The Savings Plan was not found", 404)
        filters = {f["name"]: f["values"] for f in call.json.get("filters", ())}
        rates = []
        for name, price in on_demand(region).items():
            for product, tenancy, multiple in _PRODUCTS:
                about = {"region": plan.get("region", region), "productDescription": product, "tenancy": tenancy}
                if self.rates_in_capitals:
                    about |= {"productDescription": product.upper(), "tenancy": tenancy.upper()}
                about["instanceType"] = name
                family = name.partition(".")[0]
                if plan.get("ec2InstanceFamily", family) == family and all(
                    value in filters.get(key, [value]) for key, value in about.items()
                ):
                    properties = [{"name": key, "value": value} for key, value in about.items()]
                    rates.append({"rate": f"{multiple * PLAN_SHARE * price / 1e9:.6f}", "properties": properties})
        return _page(call, "searchResults", rates)


class SimulatedAccount(msgspec.Struct, forbid_unknown_fields=True):
    """The plan, quotas and commitments of the simulated account, set through ``/_account``.

    A new account on AWS has 5 vCPUs for the Standard families, and none for some others.
    """

    plan: Literal["FREE", "PAID"] = "PAID"
    vcpus: int = 1024
    """The default vCPU quota of each group of families, separately for on-demand and spot."""
    quotas: dict[str, int] = {}
    """Quotas that differ from the default, by group, such as ``Standard/spot``."""
    ebs_key: str = ""
    """The ID of its default KMS key for EBS. Empty: the key that AWS manages, which everybody may use."""
    commitments: SimulatedCommitments = msgspec.field(default_factory=SimulatedCommitments)
    service_control_policies: list[dict[str, Any]] = []
    """The policies of its organization, which hold for all roles that have policies. Empty: it is in none."""

    def quota(self, group: str) -> int:
        """Return how many vCPUs may run in a quota group."""
        return self.quotas.get(group, self.vcpus)

    def refusal(self, region: str, name: str, kind: str, count: int) -> Refused | None:
        """Return EC2's error code and message if the account may not launch these instances, else None.

        ``name`` is their instance type and ``kind`` their capacity type.
        """
        if self.plan == "FREE" and not moto_backends.free_tier(name):
            message = (
                "The specified instance type is not eligible for Free Tier. For a list of Free Tier instance types, "
                "run 'describe-instance-types' with the filter 'free-tier-eligible=true'."
            )
            return "InvalidParameterCombination", message
        if kind == "spot" and SPOT_ROLE not in {role.name for role in moto_backends.iam().get_roles()}:
            message = "The provided credentials may not create the service-linked role for EC2 Spot Instances."
            return "AuthFailure.ServiceLinkedRoleCreationNotPermitted", message
        bought = "spot" if kind == "spot" else "on-demand"
        group = f"{quota_group(name, bought)}/{bought}"
        limit = self.quota(group)
        if _vcpus_in_use(region, group) + count * moto_backends.vcpus(name) <= limit:
            return None
        if bought == "spot":
            return "MaxSpotInstanceCountExceeded", "Max spot instance count exceeded"
        message = (
            f"You have requested more vCPU capacity than your current vCPU limit of {limit} allows for the instance "
            "bucket that the specified instance type belongs to."
        )
        return "VcpuLimitExceeded", message

    def described_plan(self, _: AwsCall) -> AwsResponse:
        """Answer GetAccountPlanState."""
        return json_answer({"accountId": "123456789012", "accountPlanType": self.plan, "accountPlanStatus": "ACTIVE"})

    def described_quota(self, call: AwsCall) -> AwsResponse:
        """Answer GetServiceQuota."""
        group = QUOTAS.get(call.json.get("QuotaCode", ""))
        if group is None:
            return json_error("NoSuchResourceException", "The request failed because the quota does not exist")
        quota: dict[str, Any] = {"ServiceCode": "ec2", "QuotaCode": call.json["QuotaCode"], "Value": self.quota(group)}
        return json_answer({"Quota": quota})


def _vcpus_in_use(region: str, group: str) -> int:
    """Return how many vCPUs of a quota group are in use."""
    found = ((i.instance_type, "spot" if i.lifecycle == "spot" else "on-demand") for i in _live_instances(region))
    return sum(moto_backends.vcpus(name) for name, kind in found if f"{quota_group(name, kind)}/{kind}" == group)


def _live_instances(region: str) -> list[Any]:
    return [i for i in moto_backends.instances_of(region) if i.state in ALIVE]


def _page(call: AwsCall, key: str, items: Sequence[dict[str, Any]]) -> AwsResponse:
    start = int(call.json.get("nextToken") or 0)
    more = {"nextToken": str(start + _PAGE)} if start + _PAGE < len(items) else {}
    return json_answer({key: items[start : start + _PAGE]} | more)
