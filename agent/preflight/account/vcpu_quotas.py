"""Compares the account's vCPU quotas with the CPU limits of the NodePools.

EC2 rejects launches beyond a quota, however high the pools' limits are. Only the on-demand and spot quotas of the
"Standard" instance families are checked; GPU and other special families have quotas of their own.
"""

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
from agent.preflight.account.suggested_iam_statements import READ_QUOTA_ACTION, statements_for
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding

if TYPE_CHECKING:
    from types_boto3_ec2.type_defs import FilterTypeDef, InstanceTypeDef

_SMALLEST_INSTANCE_VCPUS: Final = 2
"""The size of the smallest instance in current families."""
_STANDARD_INSTANCE_TYPE: Final = "m5.large"
"""Any type of the Standard families would do. It only serves to look up their quota's name."""


def check_quotas(context: CheckContext) -> Iterator[Finding]:
    """Yield one finding each for the on-demand and the spot quota, unless no pool allows that capacity type."""
    used_vcpus = count_vcpus_in_use(context.session)
    for capacity_type, quota_code in STANDARD_QUOTA_CODES.items():
        pools = [pool for pool in context.pools if allows_capacity_type(pool, capacity_type)]
        if not pools:
            continue
        try:
            quota = read_vcpu_quota(context.session, quota_code)
        except (Denied, Gone) as error:
            fix = f"to check it, allow `{statements_for(READ_QUOTA_ACTION, context)}`"
            yield Finding("quota", "unknown", f"the {capacity_type} vCPU quota cannot be read: {error}", fix)
            continue
        yield compare_quota(capacity_type, quota, pools, used_vcpus[capacity_type])


def compare_quota(capacity_type: str, quota: int, pools: Sequence[NodePool], used: int = 0) -> Finding:
    """Compare a vCPU quota with the ``used`` vCPUs and with the sum of the pools' CPU limits.

    The finding is "fail" if no further node fits in the quota, "warn" if the limits exceed it, and otherwise "ok".
    A pool without a CPU limit adds nothing to the sum, and so causes no warning.
    """
    limits_millicores = [pool.limits[CPU] for pool in pools if CPU in pool.limits]
    limit_vcpus = sum(limits_millicores) // 1000
    usage = f", of which {used} are in use" if used else ""
    limits = f"the CPU limits of the NodePools that allow {capacity_type} total {limit_vcpus} vCPUs"
    if not limits_millicores:
        limits = f"no NodePool that allows {capacity_type} has a CPU limit, so nodes can use up the quota"
    elif len(limits_millicores) < len(pools):
        limits += ", but some have no limit"
    elif used + limit_vcpus <= quota and quota - used >= _SMALLEST_INSTANCE_VCPUS:
        limits += ", which fits"
    message = f"the EC2 quota for {capacity_type} instances is {quota} vCPUs{usage}; {limits}"

    name = quota_name(_STANDARD_INSTANCE_TYPE, capacity_type)
    fix = f'raise "{name}" in the AWS console, under Service Quotas, Amazon EC2'
    if quota - used < _SMALLEST_INSTANCE_VCPUS:
        return Finding("quota", "fail", f"another node would exceed the EC2 vCPU quota; {message}", fix)
    if limit_vcpus > quota:
        return Finding("quota", "warn", message, f"{fix}, or lower the NodePools' limits")
    return Finding("quota", "ok", message)


def allows_capacity_type(pool: NodePool, capacity_type: str) -> bool:
    """Return whether the pool's requirements and labels allow the capacity type. A pool that names none allows all."""
    requirements = Requirements.of(pool.requirements) & Requirements.from_labels(pool.labels)
    return requirements.get(names.CAPACITY_TYPE).allows(capacity_type)


def count_vcpus_in_use(session: AwsSession) -> Counter[str]:
    """Return the vCPUs that count against the Standard quotas, by capacity type. Raises ``AwsError``.

    This covers all instances in the region, not only Joinery's. A type that the bundled catalog lacks counts as 0.
    """
    vcpus_by_type = {str(facts.name): facts.vcpus for facts in load_bundled_catalog().types}
    used_vcpus: Counter[str] = Counter()
    for instance in _list_running_instances(session):
        instance_type = str(instance.get("InstanceType", ""))
        capacity_type = "spot" if instance.get("InstanceLifecycle") == "spot" else "on-demand"
        if quota_group(instance_type, capacity_type) == "Standard":
            used_vcpus[capacity_type] += vcpus_by_type.get(instance_type, 0)
    return used_vcpus


def _list_running_instances(session: AwsSession) -> Iterator[InstanceTypeDef]:
    state_filter: FilterTypeDef = {"Name": "instance-state-name", "Values": ["pending", "running"]}
    with translate_errors("ec2:DescribeInstances"):
        for page in session.client("ec2").get_paginator("describe_instances").paginate(Filters=[state_filter]):
            for reservation in page["Reservations"]:
                yield from reservation.get("Instances", ())
