"""Denials by a service control policy or permissions boundary get their own advice, and IAM limits policy size."""

import json
from typing import Any

import pytest
from botocore.exceptions import ClientError

from agent.aws.errors import Denied, error_from_code, translate_errors
from agent.aws.session import AwsSession
from tests.sim.aws.server import REGION, World
from tests.sim.conftest import server, session, world

__all__ = ["server", "session", "world"]
ALL = {"Effect": "Allow", "Action": "*", "Resource": "*"}
NO_EC2 = {"Effect": "Deny", "Action": "ec2:*", "Resource": "*"}
ONLY_SSM = {"Effect": "Allow", "Action": "ssm:*", "Resource": "*"}


def document(*statements: Any) -> str:
    return json.dumps({"Version": "2012-10-17", "Statement": statements})


def test_the_cause_at_the_end_of_a_long_message_is_read() -> None:
    user = f"arn:aws:sts::111122223333:assumed-role/{'platform-' * 7}/i-0123456789abcdef0"
    resource = "arn:aws:ec2:ap-northeast-2:111122223333:instance/*"
    message = (
        f"You are not authorized to perform this operation. User: {user} is not authorized to perform: "
        f"ec2:RunInstances on resource: {resource} with an explicit deny in a service control policy."
    )
    said = str(error_from_code("UnauthorizedOperation", message, "ec2:CreateFleet"))
    assert f"on {resource} by an explicit deny in a service control policy" in said
    assert "daemon's IAM role" not in said


@pytest.mark.parametrize(
    ("organization", "boundary", "cure"),
    [
        (
            [ALL, NO_EC2],
            [],
            "by an explicit deny in a service control policy (UnauthorizedOperation); ask your AWS organization's",
        ),
        (
            [ONLY_SSM],
            [],
            "because no service control policy allows it (UnauthorizedOperation); ask your AWS organization's",
        ),
        (
            [],
            [ONLY_SSM],
            "no permissions boundary allows it (UnauthorizedOperation); allow this action in the permissions boundary",
        ),
    ],
)
def test_denial_by_scp_or_permissions_boundary_names_that_cause_and_its_fix(
    world: World, monkeypatch: pytest.MonkeyPatch, organization: list[Any], boundary: list[Any], cure: str
) -> None:
    iam = world.session.client("iam")
    iam.create_role(RoleName="daemon", AssumeRolePolicyDocument="{}")
    iam.put_role_policy(RoleName="daemon", PolicyName="all", PolicyDocument=document(ALL))
    if boundary:
        arn = iam.create_policy(PolicyName="boundary", PolicyDocument=document(*boundary))["Policy"]["Arn"]
        iam.put_role_permissions_boundary(RoleName="daemon", PermissionsBoundary=arn)
    world.server.ask("/_account", {"service_control_policies": [{"Statement": organization}] if organization else []})
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "daemon")
    as_daemon = AwsSession(REGION)

    with pytest.raises(Denied) as refused, translate_errors("ec2:DescribeSubnets"):
        as_daemon.client("ec2").describe_subnets()

    as_daemon.close()
    assert cure in str(refused.value)


def test_oversized_policies_are_rejected(world: World) -> None:
    iam, large = world.session.client("iam"), document(*[ALL] * 140)
    iam.create_role(RoleName="daemon", AssumeRolePolicyDocument="{}")
    for _ in range(2):
        iam.put_role_policy(RoleName="daemon", PolicyName="first", PolicyDocument=large)
    with pytest.raises(ClientError, match="LimitExceeded"):
        iam.put_role_policy(RoleName="daemon", PolicyName="second", PolicyDocument=large)
    with pytest.raises(ClientError, match="LimitExceeded"):
        iam.create_policy(PolicyName="large", PolicyDocument=large)
