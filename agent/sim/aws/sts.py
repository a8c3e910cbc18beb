"""Simulates STS's GetCallerIdentity for instances, including the verification of the request's signature.

With ``admission: attested``, an instance proves its identity to Joinery with a signed GetCallerIdentity request, which
Joinery passes on to STS. Moto verifies no signatures and knows no instance credentials, so it would accept a forged
proof. This module rejects a bad request with AWS's own errors.

An instance's credentials are derived from its ID, so nothing has to be stored, and the simulated metadata service can
compute them too. For example, ``i-0abc`` has the access key ``ASIA0ABC``.
"""

import hashlib
import re
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NamedTuple
from xml.etree import ElementTree as ET

import msgspec
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from agent.sim.aws import moto_backends
from agent.sim.aws.moto_backends import MotoObject
from agent.sim.aws.query_protocol import (
    AwsCall,
    AwsResponse,
    descendants,
    element,
    local_name,
    parse_xml,
    text_elements,
    with_xml_body,
    xml_response,
)

_STS_XML_NAMESPACE: Final = "https://sts.amazonaws.com/doc/2011-06-15/"
_MAX_CLOCK_SKEW: Final = timedelta(minutes=15)
"""How far a signature's time may be from STS's own, in either direction."""
_AUTHORIZATION_PATTERN: Final = re.compile(
    r"AWS4-HMAC-SHA256 Credential=(?P<access_key>\w+)/(?P<date>\d{8})/(?P<region>[a-z0-9-]+)/sts/aws4_request, *"
    r"SignedHeaders=(?P<signed_headers>[a-z0-9;-]+), *Signature=(?P<signature>[0-9a-f]{64})"
)
_TEMPORARY_KEY_PREFIX: Final = "ASIA"
_TIMESTAMP_FORMAT: Final = "%Y%m%dT%H%M%SZ"
"""The format of X-Amz-Date. Such timestamps can be compared as strings."""
_FORBIDDEN: Final = 403


class _Authorization(NamedTuple):
    """The parts of a Signature Version 4 Authorization header."""

    access_key: str
    date: str
    region: str
    signed_headers: str
    """Their names, separated by semicolons."""
    signature: str


class RoleCredentials(msgspec.Struct, frozen=True):
    """The credentials of an instance's role, as its metadata service returns them."""

    access_key: str
    secret: str
    token: str


def derive_instance_credentials(instance_id: str) -> RoleCredentials:
    """Derive an instance's credentials from its ID. ``instance_id_of_key`` reverses this."""
    return RoleCredentials(
        access_key=_TEMPORARY_KEY_PREFIX + instance_id.removeprefix("i-").upper(),
        secret=hashlib.sha256(instance_id.encode()).hexdigest()[:40],
        token=f"session//of+{instance_id}==",
    )


def instance_id_of_key(access_key: str) -> str:
    """Return the instance ID that a temporary access key encodes, or "" for any other key. It may not exist."""
    if not access_key.startswith(_TEMPORARY_KEY_PREFIX):
        return ""
    return f"i-{access_key.removeprefix(_TEMPORARY_KEY_PREFIX).lower()}"


def instance_role_of_key(region: str, access_key: str) -> str:
    """Return the name of the role of the instance that an access key belongs to, or "" if there is none."""
    if not access_key.startswith(_TEMPORARY_KEY_PREFIX):
        return ""
    instance = _find_instance_of_key(region, access_key)
    return _role_name(instance) if instance is not None else ""


class SimulatedSts:
    """The STS endpoint of one region."""

    def __init__(self, region: str, account: str, clock: Callable[[], datetime] = lambda: datetime.now(UTC)) -> None:
        self._region = region
        self._account = account
        self._clock = clock

    def get_caller_identity(self, call: AwsCall) -> AwsResponse | None:
        """Verify and handle a GetCallerIdentity that is signed with an instance's key; for other keys return None."""
        match = _AUTHORIZATION_PATTERN.fullmatch(call.environ.get("HTTP_AUTHORIZATION", ""))
        if match is None:
            return None
        authorization = _Authorization(**match.groupdict())
        access_key = authorization.access_key
        # The keys that moto issues for AssumeRole have the same prefix as those of instances.
        if not access_key.startswith(_TEMPORARY_KEY_PREFIX) or moto_backends.is_assumed_role(access_key):
            return None

        instance = _find_instance_of_key(self._region, access_key)
        if instance is None:
            return _invalid_token_error()
        role = _role_name(instance)
        headers = _request_headers(call.environ)
        credentials = derive_instance_credentials(instance.id)
        if not role or headers.get("x-amz-security-token") != credentials.token:
            return _invalid_token_error()

        if message := self._signature_scope_error(authorization, headers):
            return _sts_error("SignatureDoesNotMatch", message)
        if _expected_signature(call, headers, authorization, credentials) != authorization.signature:
            return _sts_error(
                "SignatureDoesNotMatch",
                "The request signature we calculated does not match the signature you provided. Check your AWS Secret "
                "Access Key and signing method. Consult the service documentation for details.",
            )

        identity = {
            "Arn": f"arn:aws:sts::{self._account}:assumed-role/{role}/{instance.id}",
            "UserId": f"AROA{role.upper()}:{instance.id}",
            "Account": self._account,
        }
        return xml_response(call.action, element(f"{call.action}Result", *text_elements(identity)))

    def with_instance_profiles(self, response: AwsResponse) -> AwsResponse:
        """Return a DescribeInstances response with the instance profiles added, which moto leaves out."""
        root = parse_xml(response)
        profiles = {instance.id: _instance_profile(instance) for instance in moto_backends.all_instances(self._region)}
        for item in descendants(root, "item"):
            fields = {local_name(child): child.text or "" for child in item}
            # Every list in the response consists of <item> elements. Only those of instances have an imageId.
            if "imageId" not in fields or "iamInstanceProfile" in fields:
                continue
            profile = profiles.get(fields.get("instanceId", ""))
            if profile is not None:
                item.append(element("iamInstanceProfile", element("arn", text=profile.arn)))
        return with_xml_body(response, root)

    def _signature_scope_error(self, authorization: _Authorization, headers: Mapping[str, str]) -> str:
        """Return AWS's error message if the signature's headers, region or time are invalid, else ""."""
        if "host" not in authorization.signed_headers.split(";"):
            return "'Host' must be a 'SignedHeader' in the AWS Authorization."
        if authorization.region != self._region:
            return f"Credential should be scoped to a valid region, not '{authorization.region}'. "

        signed_at = headers.get("x-amz-date", "")
        now = self._clock()
        if not signed_at.startswith(authorization.date):
            return (
                "Date in Credential scope does not match YYYYMMDD from ISO-8601 version of date from HTTP: "
                f"'{authorization.date}'"
            )
        current = now.strftime(_TIMESTAMP_FORMAT)
        earliest = (now - _MAX_CLOCK_SKEW).strftime(_TIMESTAMP_FORMAT)
        latest = (now + _MAX_CLOCK_SKEW).strftime(_TIMESTAMP_FORMAT)
        if signed_at < earliest:
            return f"Signature expired: {signed_at} is now earlier than {earliest} ({current} - 15 min.)"
        if signed_at > latest:
            return f"Signature not yet current: {signed_at} is still later than {latest} ({current} + 15 min.)"
        return ""


def _find_instance_of_key(region: str, access_key: str) -> MotoObject | None:
    """Return the instance that an access key belongs to, or None if it is unknown or terminated."""
    instance = moto_backends.find_instance(region, instance_id_of_key(access_key))
    if instance is None or instance.state == "terminated":
        return None
    return instance


def _expected_signature(
    call: AwsCall, headers: Mapping[str, str], authorization: _Authorization, credentials: RoleCredentials
) -> str:
    """Compute the signature that the request should have, over the headers that it declares as signed."""
    signed_headers = {name: headers.get(name, "") for name in authorization.signed_headers.split(";")}
    request = AWSRequest("POST", f"https://{headers.get('host', '')}/", headers=signed_headers, data=call.body)
    request.context["timestamp"] = headers.get("x-amz-date", "")
    signing_credentials = Credentials(credentials.access_key, credentials.secret, credentials.token)
    signer = SigV4Auth(signing_credentials, "sts", authorization.region)
    string_to_sign = signer.string_to_sign(request, signer.canonical_request(request))
    return str(signer.signature(string_to_sign, request))


def _request_headers(environ: Mapping[str, Any]) -> dict[str, str]:
    """Return the headers by lower-case name. WSGI stores X-Amz-Date as HTTP_X_AMZ_DATE, and Content-Type apart."""
    headers = {
        key.removeprefix("HTTP_").replace("_", "-").lower(): str(value)
        for key, value in environ.items()
        if key.startswith("HTTP_")
    }
    headers["content-type"] = str(environ.get("CONTENT_TYPE", ""))
    return headers


def _instance_profile(instance: MotoObject) -> MotoObject | None:
    association = instance.ec2_backend.iam_instance_profile_associations.get(instance.id)
    return association.iam_instance_profile if association is not None else None


def _role_name(instance: MotoObject) -> str:
    """Return the name of the instance's role, or "" if it has no instance profile or that has no role."""
    profile = _instance_profile(instance)
    if profile is None or not profile.roles:
        return ""
    return str(profile.roles[0].name)


def _invalid_token_error() -> AwsResponse:
    return _sts_error("InvalidClientTokenId", "The security token included in the request is invalid.")


def _sts_error(code: str, message: str) -> AwsResponse:
    """Build an error response in STS's format, which differs from EC2's."""
    error = element("Error", *text_elements({"Type": "Sender", "Code": code, "Message": message}))
    root = element("ErrorResponse", error, element("RequestId", text="0"))
    root.set("xmlns", _STS_XML_NAMESPACE)
    return AwsResponse(_FORBIDDEN, ET.tostring(root, encoding="utf-8"))
