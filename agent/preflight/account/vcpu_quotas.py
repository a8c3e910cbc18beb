"""Compares the account's vCPU quotas with the limits of the NodePools."""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final

from agent.aws.bundled_instance_types import load_bundled_catalog
from agent.aws.errors import Denied, Gone, translate_errors
from agent.aws.session import AwsSession
from agent.aws.vcpu_quotas import STANDARD_QUOTA_CODES, read_vcpu_quota
from agent.core.scheduling.requirements import Requirements
from agent.model import names
from agent.model.kubernetes import NodePool
from agent.model.resources import CPU
from agent.model.vcpu_quotas import quota_group, quota_name
from agent.preflight.account.suggested_iam_statements import QUOTA, statements_for
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding

if TYPE_CHECKING:
    from types_boto3_ec2.type_defs import FilterTypeDef

SMALLEST: Final = 2
"""vCPUs of the smallest instance of today's families."""


def check_quotas(site: CheckContext) -> Iterator[Finding]:
    """Check that the account's vCPU quotas are large enough. Yields one finding each for on-demand and spot.

    Each quota is compared with the vCPUs in use and with the pools' CPU limits. A capacity type that no pool allows is
    skipped.
    """
    used = in_use(site.session)
    for capacity_type, code in STANDARD_QUOTA_CODES.items():
        pools = [pool for pool in site.pools if _may_buy(pool, capacity_type)]
        if not pools:
            continue
        try:
            quota = read_vcpu_quota(site.session, code)
        except (Denied, Gone) as error:
            fix = f"to check it, allow `{statements_for(QUOTA, site)}`"
            yield Finding("quota", "unknown", f"vCPUs of {capacity_type} instances: {error}", fix)
            continue
        yield compare_quota(capacity_type, quota, pools, used[capacity_type])


def compare_quota(capacity_type: str, quota: int, pools: Sequence[NodePool], used: int = 0) -> Finding:
    """Compare a vCPU quota with the ``used`` vCPUs and with the sum of the pools' CPU limits.

    The finding is "fail" if no further node fits in the quota, "warn" if the limits exceed it, and otherwise "ok".
    """
    limits = [pool.limits[CPU] for pool in pools if CPU in pool.limits]
    wanted = sum(limits) // 1000
    taken = f", of which {used} are in use" if used else ""
    sentence = f"{quota} vCPUs of {capacity_type} instances{taken}; pools are limited to {wanted}"
    if len(limits) < len(pools):
        sentence += ", and some have no limit"
    fix = f'raise "{quota_name("m5.large", capacity_type)}" in the AWS console, under Service Quotas, Amazon EC2'
    if quota - used < SMALLEST:
        return Finding("quota", "fail", f"there is no room for another node; the quota is {sentence}", fix)
    if wanted > quota:
        return Finding("quota", "warn", sentence, f"{fix}, or lower the pools' limits")
    return Finding("quota", "ok", sentence)


def _may_buy(pool: NodePool, capacity_type: str) -> bool:
    """Return whether the pool allows the capacity type. One that names none allows all, and prefers spot."""
    allowed = Requirements.of(pool.requirements) & Requirements.from_labels(pool.labels)
    return allowed.get(names.CAPACITY_TYPE).allows(capacity_type)


def in_use(session: AwsSession) -> Counter[str]:
    """Return the vCPUs of the account's running instances in the standard families, by capacity type.

    Raises ``AwsError``.
    """
    sizes = {str(facts.name): facts.vcpus for facts in load_bundled_catalog().types}
    used: Counter[str] = Counter()
    alive: FilterTypeDef = {"Name": "instance-state-name", "Values": ["pending", "running"]}
    with translate_errors("ec2:DescribeInstances"):
        for page in session.client("ec2").get_paginator("describe_instances").paginate(Filters=[alive]):
            for instance in (i for r in page["Reservations"] for i in r.get("Instances", ())):
                name = str(instance.get("InstanceType", ""))
                bought = "spot" if instance.get("InstanceLifecycle") == "spot" else "on-demand"
                if quota_group(name, bought) == "Standard":
                    used[bought] += sizes.get(name, 0)
    return used
