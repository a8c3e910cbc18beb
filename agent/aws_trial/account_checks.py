"""Finds out whether an AWS account can run the trial, in which zone, and at what price.

The trial creates a small test cluster in the user's account. It should not fail halfway because of a quota, a missing
instance type or unsuitable credentials, so these are checked first. Nothing here creates or changes a resource.
"""

from typing import Final, NamedTuple

from agent.aws.errors import AwsError, Gone, NoCredentials, translate_errors
from agent.aws.session import AwsSession
from agent.aws.vcpu_quotas import STANDARD_QUOTA_CODES, read_vcpu_quota
from agent.aws_trial.errors import TrialError, describe
from agent.model.messages.quoting import shell_quote
from agent.preflight.account import vcpu_quotas

_NEEDED_VCPUS: Final = 6
"""Two each for the control plane, the fixed worker (which Terraform launches), and one node that Joinery launches."""
_SUGGESTED_VCPU_QUOTA: Final = 32
"""The least that the suggested request for a quota increase asks for."""

_WORKER_TYPE: Final = "t3.small"
"""The fixed worker's instance type. It must be the same as in terraform/trial."""
_DEFAULT_TYPE: Final = "t3.medium"
"""The instance type of the control plane and of Joinery's nodes."""
_FREE_PLAN_TYPE: Final = "m7i-flex.large"
"""Replaces that type in accounts on AWS's Free plan, which allows only a few types."""

_USD_PER_HOUR: Final = {_WORKER_TYPE: 0.0208, _DEFAULT_TYPE: 0.0416, _FREE_PLAN_TYPE: 0.0958}
"""On-demand prices. All prices here are those of us-east-1."""
IDLE_USD_PER_HOUR: Final = 0.063
"""The NAT gateway, its address and three disks of 40 GB, which are billed even while the instances are stopped."""
_DOWNLOADS_USD: Final = 0.15
"""An estimate for packages and images: about 3 GB through the NAT gateway."""


class TrialEstimate(NamedTuple):
    """Where and how the trial would run."""

    account: str
    zone: str
    instance_type: str
    text: str
    """The summary, with the price, that the user is asked to agree to."""


def get_caller_identity(session: AwsSession) -> tuple[str, str]:
    """Return the account number and the ARN of the credentials."""
    with translate_errors("sts:GetCallerIdentity"):
        caller = session.client("sts").get_caller_identity()
    return caller["Account"], caller["Arn"]


def estimate_trial(session: AwsSession) -> TrialEstimate:
    """Choose the zone and instance type, and estimate the price. Raises ``TrialError`` if the trial cannot run."""
    account, caller_arn = get_caller_identity(session)
    _check_iam(session)
    instance_type, plan_description = _choose_instance_type(session)
    quota_description = _check_quota(session)
    zone = _choose_zone(session, instance_type)

    # Two instances of the chosen type run at a time: the control plane, and one node that Joinery launches.
    hourly_usd = 2 * _USD_PER_HOUR[instance_type] + _USD_PER_HOUR[_WORKER_TYPE] + IDLE_USD_PER_HOUR
    text = f"""\
Account  {account}, as {caller_arn}
Plan     {plan_description}
Quota    {quota_description}
Creates  in {zone}: a VPC with a NAT gateway, three IAM roles, a bucket, a control plane ({instance_type}),
         a worker ({_WORKER_TYPE}), six nodes ({instance_type}) one after the other, and a baked image with its builder
Price    about ${hourly_usd:.2f} an hour, and ${_DOWNLOADS_USD:.2f} for downloads. Allow 45 minutes.
         These are the prices of us-east-1; other regions cost up to twice as much."""
    return TrialEstimate(account, zone, instance_type, text)


def _check_iam(session: AwsSession) -> None:
    """Raise unless the credentials can list IAM roles. Without that, the trial could not verify its own removal.

    IAM rejects a user's temporary keys that were issued without MFA, though STS and EC2 accept them:
    docs.aws.amazon.com/STS/latest/APIReference/API_GetSessionToken.html.
    """
    try:
        with translate_errors("iam:ListRoles"):
            session.client("iam").list_roles(MaxItems=1)
    except NoCredentials as error:
        raise TrialError(
            f"IAM rejects your AWS credentials ({error.code}). This usually means that they are an IAM user's "
            "temporary keys, issued without MFA. Use a role or MFA; with aws-vault, you can also add --no-session"
        ) from error


def _choose_instance_type(session: AwsSession) -> tuple[str, str]:
    """Return an instance type that the account's plan allows, and a description of the plan."""
    try:
        with translate_errors("freetier:GetAccountPlanState"):
            plan = session.client("freetier").get_account_plan_state()["accountPlanType"]
    except Gone:  # AWS has no plan on record for the account
        return _DEFAULT_TYPE, "none (normal for accounts that are older than the AWS Free plan)"
    except AwsError as error:
        return _DEFAULT_TYPE, f"not known; the trial fails if the account is on the AWS Free plan ({describe(error)})"
    if plan == "FREE":
        return _FREE_PLAN_TYPE, f"Free, which does not allow {_DEFAULT_TYPE}"
    return _DEFAULT_TYPE, "Paid"


def _check_quota(session: AwsSession) -> str:
    """Return a description of the vCPU quota. Raises ``TrialError`` if it is known to be too small."""
    quota_code = STANDARD_QUOTA_CODES["on-demand"]
    used_vcpus = vcpu_quotas.count_vcpus_in_use(session)["on-demand"]
    try:
        quota = read_vcpu_quota(session, quota_code)
    except AwsError as error:
        return f"not known; the trial fails unless {_NEEDED_VCPUS} vCPUs are free ({describe(error)})"
    description = f"{quota} on-demand vCPUs, of which {used_vcpus} are in use; the trial needs {_NEEDED_VCPUS}"
    if quota - used_vcpus < _NEEDED_VCPUS:
        desired_quota = max(_SUGGESTED_VCPU_QUOTA, used_vcpus + _NEEDED_VCPUS)
        raise TrialError(
            f"the account's quota is {description}. Request more in the Service Quotas console, or run: "
            f"`aws service-quotas request-service-quota-increase --region {shell_quote(session.region)} "
            f"--service-code ec2 --quota-code {shell_quote(quota_code)} --desired-value "
            f"{shell_quote(str(desired_quota))}`"
        )
    return description


def _choose_zone(session: AwsSession, instance_type: str) -> str:
    """Return the first Availability Zone that offers both this instance type and the fixed worker's."""
    zones = _zones_offering(session, instance_type) & _zones_offering(session, _WORKER_TYPE)
    # An Availability Zone is named after its region, plus one letter. This leaves out Local Zones, such as
    # us-east-1-bos-1a, which mostly have no NAT gateways.
    availability_zones = [zone for zone in zones if zone[:-1] == session.region]
    if not availability_zones:
        raise TrialError(
            f"no zone of {session.region} offers {instance_type} and {_WORKER_TYPE}; choose another region"
        )
    return min(availability_zones)


def _zones_offering(session: AwsSession, instance_type: str) -> set[str]:
    paginator = session.client("ec2").get_paginator("describe_instance_type_offerings")
    with translate_errors("ec2:DescribeInstanceTypeOfferings"):
        pages = paginator.paginate(
            LocationType="availability-zone", Filters=[{"Name": "instance-type", "Values": [instance_type]}]
        )
        zones: set[str] = set()
        for page in pages:
            zones.update(offering["Location"] for offering in page["InstanceTypeOfferings"])
        return zones
