"""Reads the account's vCPU quotas from Service Quotas.

EC2 limits how many vCPUs an account can run in a region. Each group of instance families has one quota for on-demand
and one for spot. Their codes are listed in docs.aws.amazon.com/ec2/latest/instancetypes/ec2-instance-quotas.html.
"""

from contextlib import suppress
from typing import Final

from agent.aws.errors import AwsError, Gone, translate_errors
from agent.aws.session import AwsSession

STANDARD_QUOTA_CODES: Final[dict[str, str]] = {"on-demand": "L-1216C47A", "spot": "L-34B43A08"}
"""The codes of the quotas for the families A, C, D, H, I, M, R, T and Z, by capacity type."""
_QUOTA_CODES_BY_GROUP: Final = {
    "Standard": STANDARD_QUOTA_CODES,
    "G and VT": {"on-demand": "L-DB2E81BA", "spot": "L-3819A6DF"},
}
"""The keys are the names that ``agent.model.vcpu_quotas.quota_group`` gives to the groups of families."""


def read_vcpu_quota(session: AwsSession, code: str) -> int:
    """Read the EC2 quota with this code, in vCPUs. Raises ``AwsError``."""
    with translate_errors("servicequotas:GetServiceQuota"):
        response = session.client("service-quotas").get_service_quota(ServiceCode="ec2", QuotaCode=code)
    return int(response["Quota"]["Value"])


def read_common_quotas(session: AwsSession) -> dict[str, int]:
    """Return the vCPU quotas of the common families, by keys such as ``Standard/spot``.

    A quota that does not exist is skipped. After any other ``AwsError``, the quotas that were read so far are returned.
    """
    quotas: dict[str, int] = {}
    with suppress(AwsError):
        for group, codes in _QUOTA_CODES_BY_GROUP.items():
            for capacity_type, code in codes.items():
                with suppress(Gone):
                    quotas[f"{group}/{capacity_type}"] = read_vcpu_quota(session, code)
    return quotas
