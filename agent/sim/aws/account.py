"""Simulates the limits and discounts of an AWS account, which moto does not have.

A real launch can fail because of the account: it is on the Free plan, lacks the service-linked role for spot, or has
used up a vCPU quota. And its Reserved Instances and Savings Plans change what an instance costs. Tests set all this by
posting a ``SimulatedAccount`` to the admin path ``/_account``, so the field names below are JSON keys::

    {"plan": "FREE", "quotas": {"Standard/spot": 4}}

A *quota group* is a set of instance families with a capacity type, such as ``Standard/spot``. EC2 limits the vCPUs that
run in each group.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final, Literal

import msgspec

from agent.model.vcpu_quotas import quota_group
from agent.sim.aws import moto_backends
from agent.sim.aws.prices import simulated_on_demand_prices
from agent.sim.aws.query_protocol import (
    AwsCall,
    AwsResponse,
    Rejection,
    element,
    json_error,
    json_response,
    list_items,
    text_elements,
    xml_response,
)

SPOT_ROLE: Final = "AWSServiceRoleForEC2Spot"
"""The service-linked role without which EC2 launches no spot instance."""
_GROUP_BY_QUOTA_CODE: Final = {"L-1216C47A": "Standard/on-demand", "L-34B43A08": "Standard/spot"}
"""The quotas that GetServiceQuota knows here."""
_STATES_THAT_USE_QUOTA: Final = {"pending", "running"}

_SAVINGS_PLAN_PRICE_FRACTION: Final = 0.5
"""A Savings Plan's rate, as a fraction of the on-demand price."""
_PAGE_SIZE: Final = 200
"""The size of a page of Savings Plans or rates, whatever the caller requests. AWS may also return fewer items."""
_PRODUCTS: Final = (("Linux/UNIX", "shared", 1), ("Windows", "shared", 2), ("Linux/UNIX", "dedicated", 3))
"""Platform, tenancy and a multiplier of the rate. The rates differ so that tests notice a caller's missing filter."""


class SimulatedCommitments(msgspec.Struct, forbid_unknown_fields=True, rename="camel"):
    """The account's Reserved Instances and Savings Plans. Each has the field names of AWS's own response."""

    reserved_instances: list[dict[str, str]] = []
    savings_plans: list[dict[str, str]] = []
    rates_in_capitals: bool = False
    """Whether rates spell platform and tenancy in upper case. AWS does not document their spelling."""

    def describe(self, call: AwsCall, region: str) -> AwsResponse:
        """Handle DescribeReservedInstances, DescribeSavingsPlans or DescribeSavingsPlanRates."""
        if call.action == "DescribeReservedInstances":
            return self._describe_reserved_instances(call)
        if call.action == "DescribeSavingsPlans":
            return self._describe_savings_plans(call)
        return self._describe_rates(call, region)

    def _describe_reserved_instances(self, call: AwsCall) -> AwsResponse:
        # Only the filter on state is supported, and only its first value.
        filters = list_items(call.form, "Filter")
        states = [ec2_filter["Value.1"] for ec2_filter in filters if ec2_filter["Name"] == "state"]
        items = [
            element("item", *text_elements(reservation))
            for reservation in self.reserved_instances
            if not states or reservation["state"] in states
        ]
        return xml_response(call.action, element("reservedInstancesSet", *items))

    def _describe_savings_plans(self, call: AwsCall) -> AwsResponse:
        states = call.json.get("states")
        plans = [plan for plan in self.savings_plans if not states or plan["state"] in states]
        return _page_of(call, "savingsPlans", plans)

    def _describe_rates(self, call: AwsCall, region: str) -> AwsResponse:
        """Return one page of a plan's rates: one rate for each instance type that it covers and each product."""
        plan = next((plan for plan in self.savings_plans if plan["savingsPlanId"] == call.json["savingsPlanId"]), None)
        if plan is None:
            return json_error("ResourceNotFoundException", "The Savings Plan was not found", 404)
        filters = {rate_filter["name"]: rate_filter["values"] for rate_filter in call.json.get("filters", ())}

        # A Compute plan has neither a family nor a region. It covers all families, and is listed for ``region`` only.
        plan_region = plan.get("region", region)
        rates = []
        for instance_type, price_nano_usd in simulated_on_demand_prices(region).items():
            family = instance_type.partition(".")[0]
            if plan.get("ec2InstanceFamily", family) != family:
                continue
            for platform, tenancy, multiplier in _PRODUCTS:
                properties = {
                    "region": plan_region,
                    "productDescription": platform.upper() if self.rates_in_capitals else platform,
                    "tenancy": tenancy.upper() if self.rates_in_capitals else tenancy,
                    "instanceType": instance_type,
                }
                if _passes_filters(properties, filters):
                    hourly_usd = multiplier * _SAVINGS_PLAN_PRICE_FRACTION * price_nano_usd / 1e9
                    rates.append(_rate_json(hourly_usd, properties))
        return _page_of(call, "searchResults", rates)


class SimulatedAccount(msgspec.Struct, forbid_unknown_fields=True):
    """The settings of the account. The defaults restrict almost nothing."""

    plan: Literal["FREE", "PAID"] = "PAID"
    vcpus: int = 1024
    """The quota of each group that is not in ``quotas``. A new real account has 5 for Standard, and 0 for some."""
    quotas: dict[str, int] = {}
    """The vCPU quotas that differ from ``vcpus``, by quota group."""
    ebs_key: str = ""
    """The ID of the default KMS key for EBS. Empty means the key that AWS manages, which everybody may use."""
    commitments: SimulatedCommitments = msgspec.field(default_factory=SimulatedCommitments)
    service_control_policies: list[dict[str, Any]] = []
    """The policies of the account's organization, if it is in one. They restrict only roles with IAM policies."""

    def vcpu_quota(self, group: str) -> int:
        return self.quotas.get(group, self.vcpus)

    def check_launch(self, region: str, instance_type: str, capacity_type: str, count: int) -> Rejection | None:
        """Return EC2's error if the account may not launch ``count`` more such instances, else None."""
        if self.plan == "FREE" and not moto_backends.is_free_tier_eligible(instance_type):
            message = (
                "The specified instance type is not eligible for Free Tier. For a list of Free Tier instance types, "
                "run 'describe-instance-types' with the filter 'free-tier-eligible=true'."
            )
            return "InvalidParameterCombination", message

        is_spot = capacity_type == "spot"
        if is_spot and SPOT_ROLE not in moto_backends.role_names():
            message = "The provided credentials may not create the service-linked role for EC2 Spot Instances."
            return "AuthFailure.ServiceLinkedRoleCreationNotPermitted", message

        group = _quota_group_of(instance_type, is_spot=is_spot)
        limit = self.vcpu_quota(group)
        if _vcpus_in_use(region, group) + count * moto_backends.vcpu_count(instance_type) <= limit:
            return None
        if is_spot:
            return "MaxSpotInstanceCountExceeded", "Max spot instance count exceeded"
        message = (
            f"You have requested more vCPU capacity than your current vCPU limit of {limit} allows for the instance "
            "bucket that the specified instance type belongs to."
        )
        return "VcpuLimitExceeded", message

    def get_account_plan_state(self) -> AwsResponse:
        return json_response({"accountId": "123456789012", "accountPlanType": self.plan, "accountPlanStatus": "ACTIVE"})

    def get_service_quota(self, call: AwsCall) -> AwsResponse:
        group = _GROUP_BY_QUOTA_CODE.get(call.json.get("QuotaCode", ""))
        if group is None:
            return json_error("NoSuchResourceException", "The request failed because the quota does not exist")
        quota = {"ServiceCode": "ec2", "QuotaCode": call.json["QuotaCode"], "Value": self.vcpu_quota(group)}
        return json_response({"Quota": quota})


def _quota_group_of(instance_type: str, *, is_spot: bool) -> str:
    """Return a name such as ``Standard/spot``. Instances in capacity reservations count as on-demand."""
    capacity_type = "spot" if is_spot else "on-demand"
    return f"{quota_group(instance_type, capacity_type)}/{capacity_type}"


def _vcpus_in_use(region: str, group: str) -> int:
    vcpus = 0
    for instance in moto_backends.all_instances(region):
        if instance.state not in _STATES_THAT_USE_QUOTA:
            continue
        if _quota_group_of(instance.instance_type, is_spot=instance.lifecycle == "spot") == group:
            vcpus += moto_backends.vcpu_count(instance.instance_type)
    return vcpus


def _passes_filters(properties: Mapping[str, str], filters: Mapping[str, Sequence[str]]) -> bool:
    """Return whether a rate passes. A filter on anything other than its ``properties`` is ignored."""
    return all(name not in filters or value in filters[name] for name, value in properties.items())


def _rate_json(hourly_usd: float, properties: Mapping[str, str]) -> dict[str, Any]:
    return {
        "rate": f"{hourly_usd:.6f}",
        "properties": [{"name": name, "value": value} for name, value in properties.items()],
    }


def _page_of(call: AwsCall, list_key: str, items: Sequence[dict[str, Any]]) -> AwsResponse:
    """Return the requested page of ``items``, under ``list_key``. A page token is the index of its first item."""
    start = int(call.json.get("nextToken") or 0)
    end = start + _PAGE_SIZE
    body: dict[str, object] = {list_key: items[start:end]}
    if end < len(items):
        body["nextToken"] = str(end)
    return json_response(body)
