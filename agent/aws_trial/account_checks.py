"""Finds out whether an account can run the trial, where, and at what price. It only reads."""

from typing import Final, NamedTuple

from agent.aws.errors import AwsError, Gone, NoCredentials, translate_errors
from agent.aws.session import AwsSession
from agent.aws.vcpu_quotas import STANDARD_QUOTA_CODES, read_vcpu_quota
from agent.aws_trial.errors import TrialError, describe
from agent.model.user_messages import shell_quote
from agent.preflight.account import vcpu_quotas

VCPUS: Final = 6
"""Two each for the control plane, the fixed worker and one node of Joinery's."""
WORKER_TYPE: Final = "t3.small"
USUAL_TYPE: Final = "t3.medium"
FREE_PLAN_TYPE: Final = "m7i-flex.large"
USD_PER_HOUR: Final = {WORKER_TYPE: 0.0208, USUAL_TYPE: 0.0416, FREE_PLAN_TYPE: 0.0958}
"""Prices in us-east-1, as are the two below."""
IDLE_USD_PER_HOUR: Final = 0.063
"""The NAT gateway, its address and three disks of 40 GB, which also cost while the machines are off."""
DOWNLOADS_USD: Final = 0.15
"""An estimate for packages and images: about 3 GB through the NAT gateway."""


class TrialEstimate(NamedTuple):
    """What the user is asked to agree to."""

    account: str
    zone: str
    instance_type: str
    text: str


def identify(session: AwsSession) -> tuple[str, str]:
    """Return the account number and the ARN of the credentials."""
    with translate_errors("sts:GetCallerIdentity"):
        caller = session.client("sts").get_caller_identity()
    return caller["Account"], caller["Arn"]


def make_offer(session: AwsSession) -> TrialEstimate:
    """Choose the zone and the type, and describe the trial. Raises ``TrialError`` if the account cannot run it."""
    account, caller = identify(session)
    _check_iam(session)
    instance_type, plan = _choose_type(session)
    quota = _check_quota(session)
    zone = _choose_zone(session, instance_type)
    hourly_usd = 2 * USD_PER_HOUR[instance_type] + USD_PER_HOUR[WORKER_TYPE] + IDLE_USD_PER_HOUR
    text = f"""\
Account  {account}, as {caller}
Plan     {plan}
Quota    {quota}
Creates  in {zone}: a VPC with a NAT gateway, three IAM roles, a bucket, a control plane ({instance_type}),
         a worker ({WORKER_TYPE}), six nodes ({instance_type}) one after the other, and a baked image with its builder
Price    about ${hourly_usd:.2f} an hour, and ${DOWNLOADS_USD:.2f} for downloads. Allow 45 minutes.
         These are the prices of us-east-1; other regions cost up to twice as much."""
    return TrialEstimate(account, zone, instance_type, text)


def _check_iam(session: AwsSession) -> None:
    """Raise unless the credentials can list roles, without which the trial could not make sure of its removal.

    IAM refuses a user's temporary keys that were made without MFA, though STS and EC2 accept them:
    docs.aws.amazon.com/STS/latest/APIReference/API_GetSessionToken.html.
    """
    try:
        with translate_errors("iam:ListRoles"):
            session.client("iam").list_roles(MaxItems=1)
    except NoCredentials as error:
        raise TrialError(
            f"IAM refuses your keys ({error.code}), as it does a user's temporary keys without MFA. "
            "Use a role or MFA; with aws-vault, you can also add --no-session"
        ) from error


def _choose_type(session: AwsSession) -> tuple[str, str]:
    """Return an instance type that the account's plan allows, and a description of the plan."""
    try:
        with translate_errors("freetier:GetAccountPlanState"):
            plan = session.client("freetier").get_account_plan_state()["accountPlanType"]
    except Gone:
        return USUAL_TYPE, "none, as in accounts that are older than the Free plan"
    except AwsError as error:
        return USUAL_TYPE, f"not known; the trial fails if it is the Free plan ({describe(error)})"
    if plan == "FREE":
        return FREE_PLAN_TYPE, f"Free, which does not allow {USUAL_TYPE}"
    return USUAL_TYPE, "Paid"


def _check_quota(session: AwsSession) -> str:
    """Return a description of the vCPU quota. Raises ``TrialError`` if it is known to be too small."""
    code = STANDARD_QUOTA_CODES["on-demand"]
    used = vcpu_quotas.in_use(session)["on-demand"]
    try:
        quota = read_vcpu_quota(session, code)
    except AwsError as error:
        return f"not known; the trial fails unless {VCPUS} vCPUs are free ({describe(error)})"
    description = f"{quota} on-demand vCPUs, of which {used} are in use; the trial needs {VCPUS}"
    if quota - used < VCPUS:
        raise TrialError(
            f"the account's quota is {description}. Ask for more in the Service Quotas console, or run: "
            f"`aws service-quotas request-service-quota-increase --region {shell_quote(session.region)} "
            f"--service-code ec2 --quota-code {shell_quote(code)} --desired-value "
            f"{shell_quote(str(max(32, used + VCPUS)))}`"
        )
    return description


def _choose_zone(session: AwsSession, instance_type: str) -> str:
    """Return the first Availability Zone that offers both this type and the worker's."""
    zones = _zones_offering(session, instance_type) & _zones_offering(session, WORKER_TYPE)
    # Local Zones, such as us-east-1-bos-1a, mostly have no NAT gateways.
    ordinary = [zone for zone in zones if zone[:-1] == session.region]
    if not ordinary:
        raise TrialError(f"no zone of {session.region} offers {instance_type} and {WORKER_TYPE}; choose another region")
    return min(ordinary)


def _zones_offering(session: AwsSession, instance_type: str) -> set[str]:
    paginator = session.client("ec2").get_paginator("describe_instance_type_offerings")
    with translate_errors("ec2:DescribeInstanceTypeOfferings"):
        pages = paginator.paginate(
            LocationType="availability-zone", Filters=[{"Name": "instance-type", "Values": [instance_type]}]
        )
        return {offering["Location"] for page in pages for offering in page["InstanceTypeOfferings"]}
