"""STS for ``admission: attested``: instances sign a GetCallerIdentity request, and the daemon asks who signed it.

A signature is a plain digest of the values that the real one covers. So STS rejects it for another key, cluster or
time, as the real one does. The arithmetic of Signature Version 4 is tested against agent/sim/aws/sts.py.
"""

import hashlib
import re
from datetime import UTC, datetime, timedelta

from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from tests.virtual.models.cloud import ACCOUNT, Cloud, Json

DAEMON_CREDENTIALS = Credentials("ASIAOFTHECONTROLPLANE", "secret")
TIME_FORMAT = "%Y%m%dT%H%M%SZ"
VALID_FOR = timedelta(minutes=15)
_INSTANCE_KEY_PREFIX = "ASIA"


def role_of(instance_profile: str) -> str:
    """Return the profile's role. Its name differs from the profile's, so the daemon has to ask IAM for it."""
    return f"role-of-{instance_profile}"


def signed_identity(instance_id: str, cluster_uid: str, key_digest: str, now: datetime) -> str:
    """Return the annotation by which an instance proves that a certificate request for this key is its own."""
    access_key = _INSTANCE_KEY_PREFIX + instance_id.removeprefix("i-")
    date = now.strftime(TIME_FORMAT)
    return f"{access_key} {date} {_signature(access_key, date, cluster_uid, key_digest)} session-token"


def get_caller_identity(cloud: Cloud, request: AWSRequest, now: datetime) -> tuple[int, Json]:
    """Return the HTTP status and the parsed response."""
    headers = request.headers
    access_key, signature = re.findall(r"(?:Credential|Signature)=(\w+)", headers["Authorization"])
    if access_key == DAEMON_CREDENTIALS.access_key:
        return 200, {"Arn": f"arn:aws:sts::{ACCOUNT}:assumed-role/control-plane/daemon"}

    instance = cloud.instances.get("i-" + access_key.removeprefix(_INSTANCE_KEY_PREFIX))
    if instance is None or not instance.profile:
        return _error("InvalidClientTokenId", "The security token included in the request is invalid.")
    date = headers["X-Amz-Date"]
    if signature != _signature(access_key, date, headers["X-Joinery-Cluster"], headers["X-Joinery-Key"]):
        return _error("SignatureDoesNotMatch", "The request signature we calculated does not match.")
    if now - datetime.strptime(date, TIME_FORMAT).replace(tzinfo=UTC) > VALID_FOR:
        return _error("SignatureDoesNotMatch", "Signature expired")
    return 200, {"Arn": f"arn:aws:sts::{ACCOUNT}:assumed-role/{role_of(instance.profile)}/{instance.id}"}


def _signature(*values: str) -> str:
    return hashlib.sha256(" ".join(values).encode()).hexdigest()


def _error(code: str, message: str) -> tuple[int, Json]:
    return 403, {"Error": {"Code": code, "Message": message}}
