"""S3 for the wheel: moto's, in a process of its own, because the simulated AWS passes no headers on.

Machines download through ``read_as_instance``, which checks the signature and the role's policies as moto does not.
"""

import re
import socket
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from email.message import Message
from typing import Any

import boto3
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from agent.sim.aws.iam_policy_evaluation import PermissionCheck, allows
from agent.sim.aws.sts import derive_instance_credentials
from agent.sim.aws.subprocess_client import REGION
from tests.real.cluster.processes import wait_until
from tests.real.nodes import aws
from tests.real.nodes.commands import running
from tests.real.nodes.isolation import GATEWAY

PORT = 4567
URL = f"http://{GATEWAY}:{PORT}"
DOMAIN = f"s3.{REGION}.amazonaws.com"
_REQUIRED_HEADERS = {"host", "x-amz-content-sha256", "x-amz-date", "x-amz-security-token"}


def client() -> Any:
    return boto3.Session("admin", "admin", region_name=REGION).client("s3", endpoint_url=URL)


@contextmanager
def serving() -> Iterator[None]:
    def listens() -> bool:
        with socket.socket() as connection:
            return connection.connect_ex((GATEWAY, PORT)) == 0

    with running("sh", "-c", f'exec "$0" -m moto.server -H {GATEWAY} -p {PORT} >/dev/null 2>&1', sys.executable):
        wait_until("simulated S3", listens)
        yield


def read_as_instance(path: str, headers: Message) -> bytes | None:
    """Return an object if an instance has signed the request and its role may read it, and otherwise None."""
    bucket = headers["Host"].removesuffix(f".{DOMAIN}")
    signer = next((one.id for one in aws.EC2.listed() if _has_signed(one.id, path, headers)), None)
    if signer is None or not allows(
        _policies_of(signer), PermissionCheck("s3:GetObject", f"arn:aws:s3:::{bucket}{path}")
    ):
        return None
    with closing(client()) as s3:
        return s3.get_object(Bucket=bucket, Key=path[1:])["Body"].read()


def _has_signed(instance: str, path: str, headers: Message) -> bool:
    """Return whether botocore comes to the request's signature with the instance's keys."""
    found = re.search(r"SignedHeaders=(\S+), Signature=(\w+)", headers.get("Authorization", ""))
    if found is None or not _REQUIRED_HEADERS.issubset(found[1].split(";")):
        return False
    keys = derive_instance_credentials(instance)
    request = AWSRequest("GET", f"https://{headers['Host']}{path}", {one: headers[one] for one in found[1].split(";")})
    request.context["timestamp"] = headers["x-amz-date"]
    signer = S3SigV4Auth(Credentials(keys.access_key, keys.secret, keys.token), "s3", REGION)
    return found[2] == signer.signature(signer.string_to_sign(request, signer.canonical_request(request)), request)


def _policies_of(instance: str) -> list[dict[str, Any]]:
    with closing(aws.client("ec2")) as ec2, closing(aws.client("iam")) as iam:
        [described] = ec2.describe_instances(InstanceIds=[instance])["Reservations"][0]["Instances"]
        profile = described["IamInstanceProfile"]["Arn"].rpartition("/")[2]
        role = iam.get_instance_profile(InstanceProfileName=profile)["InstanceProfile"]["Roles"][0]["RoleName"]
        names = iam.list_role_policies(RoleName=role)["PolicyNames"]
        return [iam.get_role_policy(RoleName=role, PolicyName=name)["PolicyDocument"] for name in names]
