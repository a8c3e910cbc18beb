"""Simulates STS: identifies the instance that signed a GetCallerIdentity request, and rejects bad ones as AWS does.

An instance's keys are derived from its ID, so that the simulated metadata service can compute them too. Other callers
are left to moto.
"""

import hashlib
import re
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, Final
from xml.etree import ElementTree as ET

import msgspec
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from agent.sim.aws import moto_backends
from agent.sim.aws.query_protocol import AwsCall, AwsResponse, document, element, local_name

NAMESPACE: Final = "https://sts.amazonaws.com/doc/2011-06-15/"
VALID: Final = timedelta(minutes=15)
_AUTHORIZATION: Final = re.compile(
    r"AWS4-HMAC-SHA256 Credential=(\w+)/(\d{8})/([a-z0-9-]+)/sts/aws4_request, *SignedHeaders=([a-z0-9;-]+), *"
    r"Signature=([0-9a-f]{64})"
)
_PREFIX: Final = "ASIA"
_STAMP: Final = "%Y%m%dT%H%M%SZ"
FORBIDDEN: Final = 403


class RoleCredentials(msgspec.Struct, frozen=True):
    """The credentials of an instance's role, as its metadata service returns them."""

    access_key: str
    secret: str
    token: str


def instance_keys(instance_id: str) -> RoleCredentials:
    """Derive an instance's credentials from its ID."""
    secret = hashlib.sha256(instance_id.encode()).hexdigest()[:40]
    return RoleCredentials(_PREFIX + instance_id.removeprefix("i-").upper(), secret, f"session//of+{instance_id}==")


class SimulatedSts:
    """The simulated STS of one region."""

    def __init__(self, region: str, account: str, clock: Callable[[], datetime] = lambda: datetime.now(UTC)) -> None:
        self._region = region
        self._account = account
        self._clock = clock

    def caller(self, call: AwsCall) -> AwsResponse | None:
        """Answer a GetCallerIdentity signed with an instance's keys, after verifying the signature.

        Returns None if the caller is not an instance.
        """
        found = _AUTHORIZATION.fullmatch(call.environ.get("HTTP_AUTHORIZATION", ""))
        if found is None or not found[1].startswith(_PREFIX) or moto_backends.is_assumed_role(found[1]):
            return None
        instance = _instance_of_key(self._region, found[1])
        role = _role_name(instance)
        headers = _headers(call.environ)
        keys = instance_keys(instance.id) if instance is not None else None
        if keys is None or not role or headers.get("x-amz-security-token") != keys.token:
            return _error_answer("InvalidClientTokenId", "The security token included in the request is invalid.")
        refusal = self._signature_scope_error(found, headers)
        if refusal:
            return _error_answer("SignatureDoesNotMatch", refusal)
        if _expected_signature(call, headers, found, keys) != found[5]:
            return _error_answer(
                "SignatureDoesNotMatch",
                "The request signature we calculated does not match the signature you provided. Check your AWS Secret "
                "Access Key and signing method. Consult the service documentation for details.",
            )
        arn = f"arn:aws:sts::{self._account}:assumed-role/{role}/{instance.id}"
        fields = {"Arn": arn, "UserId": f"AROA{role.upper()}:{instance.id}", "Account": self._account}
        return document(call.action, element(f"{call.action}Result", *(element(k, text=v) for k, v in fields.items())))

    def shown(self, answer: AwsResponse) -> AwsResponse:
        """Return a DescribeInstances answer with the instance profiles added, which moto leaves out."""
        root = ET.fromstring(answer.body)  # noqa: S314 - moto's own XML
        profiles = {i.id: _instance_profile(i) for i in moto_backends.instances_of(self._region)}
        for item in (e for e in root.iter() if local_name(e) == "item"):
            fields = {local_name(c): c.text or "" for c in item}
            profile = profiles.get(fields.get("instanceId", "")) if "imageId" in fields else None
            if profile is not None and "iamInstanceProfile" not in fields:
                item.append(element("iamInstanceProfile", element("arn", text=profile.arn)))
        return AwsResponse(answer.status, ET.tostring(root, encoding="utf-8"), answer.content_type)

    def _signature_scope_error(self, found: re.Match[str], headers: Mapping[str, str]) -> str:
        """Return AWS's error message if the signature's headers, region or time are invalid, else an empty string."""
        _, day, region, names, _ = found.groups()
        signed = names.split(";")
        if "host" not in signed:
            return "'Host' must be a 'SignedHeader' in the AWS Authorization."
        if region != self._region:
            return f"Credential should be scoped to a valid region, not '{region}'. "
        stamp, now = headers.get("x-amz-date", ""), self._clock()
        if not stamp.startswith(day):
            return f"Date in Credential scope does not match YYYYMMDD from ISO-8601 version of date from HTTP: '{day}'"
        limits = f"{now - VALID:{_STAMP}}", f"{now + VALID:{_STAMP}}"
        if stamp < limits[0]:
            return f"Signature expired: {stamp} is now earlier than {limits[0]} ({now:{_STAMP}} - 15 min.)"
        if stamp > limits[1]:
            return f"Signature not yet current: {stamp} is still later than {limits[1]} ({now:{_STAMP}} + 15 min.)"
        return ""


def role_behind(region: str, access_key: str) -> str:
    """Return the name of the role that an instance's access key belongs to; empty for any other key."""
    return _role_name(_instance_of_key(region, access_key)) if access_key.startswith(_PREFIX) else ""


def instance_behind(access_key: str) -> str:
    """Return the ID of the instance that an access key belongs to; empty for any other key."""
    return f"i-{access_key.removeprefix(_PREFIX).lower()}" if access_key.startswith(_PREFIX) else ""


def _instance_of_key(region: str, access_key: str) -> Any:  # noqa: ANN401 - moto's own
    name = instance_behind(access_key)
    return next((i for i in moto_backends.instances_of(region) if i.id == name and i.state != "terminated"), None)


def _expected_signature(call: AwsCall, headers: Mapping[str, str], found: re.Match[str], keys: RoleCredentials) -> str:
    """Compute the SigV4 signature that the request should have, over the headers that it declares as signed."""
    own = {name: headers.get(name, "") for name in found[4].split(";")}
    request = AWSRequest("POST", f"https://{headers.get('host', '')}/", headers=own, data=call.body)
    request.context["timestamp"] = headers.get("x-amz-date", "")
    signer = SigV4Auth(Credentials(keys.access_key, keys.secret, keys.token), "sts", found[3])
    return str(signer.signature(signer.string_to_sign(request, signer.canonical_request(request)), request))


def _headers(environ: Mapping[str, Any]) -> dict[str, str]:
    found = {k[5:].replace("_", "-").lower(): str(v) for k, v in environ.items() if k.startswith("HTTP_")}
    return found | {"content-type": str(environ.get("CONTENT_TYPE", ""))}


def _instance_profile(instance: Any) -> Any:  # noqa: ANN401 - moto's own
    held = instance.ec2_backend.iam_instance_profile_associations.get(instance.id)
    return held.iam_instance_profile if held is not None else None


def _role_name(instance: Any) -> str:  # noqa: ANN401 - moto's own
    profile = _instance_profile(instance) if instance is not None else None
    return str(profile.roles[0].name) if profile is not None and profile.roles else ""


def _error_answer(code: str, message: str) -> AwsResponse:
    fields = (element("Type", text="Sender"), element("Code", text=code), element("Message", text=message))
    root = element("ErrorResponse", element("Error", *fields), element("RequestId", text="0"))
    root.set("xmlns", NAMESPACE)
    return AwsResponse(FORBIDDEN, ET.tostring(root, encoding="utf-8"))
