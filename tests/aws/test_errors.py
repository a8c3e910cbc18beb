"""Each AWS or network failure becomes one error: its type decides the handling, and its message gives the fix."""

import json
from http.server import BaseHTTPRequestHandler

import pytest
from botocore.exceptions import (
    ClientError,
    ConnectTimeoutError,
    EndpointConnectionError,
    NoCredentialsError,
    ReadTimeoutError,
)
from botocore.parsers import ResponseParserError
from hypothesis import given
from hypothesis import strategies as st

from agent.aws import errors
from agent.aws.ec2 import Ec2
from agent.aws.errors import AwsError, error_from_code, error_type_for, translate_errors
from agent.aws.session import AwsSession
from agent.aws.ssm import Ssm
from tests.loopback import Loopback
from tests.sim.aws.server import CLUSTER, CLUSTER_UID, REGION, World

CAPACITY = [
    "InsufficientInstanceCapacity",
    "MaxSpotInstanceCountExceeded",
    "VcpuLimitExceeded",
    "UnfulfillableCapacity",
    "Unsupported",
    "InsufficientFreeAddressesInSubnet",
    "ReservationCapacityExceeded",
    "AuthFailure.ServiceLinkedRoleCreationNotPermitted",
]
GONE = [
    "InvalidCapacityReservationId.NotFound",
    "InvalidInstanceID.NotFound",
    "InvalidLaunchTemplateName.NotFoundException",
    "InvalidLaunchTemplateId.NotFound",
    "QueueDoesNotExist",
    "NoSuchEntity",
    "ParameterNotFound",
]


@pytest.mark.parametrize("code", CAPACITY)
def test_capacity_codes_map_to_capacity_unavailable(code: str) -> None:
    assert error_type_for(code, 500) is errors.CapacityUnavailable


@pytest.mark.parametrize("code", GONE)
def test_not_found_codes_map_to_gone(code: str) -> None:
    assert error_type_for(code, 400) is errors.Gone


@pytest.mark.parametrize(
    ("code", "status", "kind"),
    [
        ("RequestLimitExceeded", 503, errors.Throttled),
        ("SomethingThrottled", 400, errors.Throttled),
        ("Unheard", 429, errors.Throttled),
        ("UnauthorizedOperation", 403, errors.Denied),
        ("Unheard", 403, errors.Denied),
        ("ExpiredToken", 403, errors.NoCredentials),
        ("EntityAlreadyExists", 409, errors.AlreadyExists),
        ("InvalidLaunchTemplateName.AlreadyExistsException", 400, errors.AlreadyExists),
        ("InvalidSnapshot.NotFound", 400, errors.Gone),
        ("IdempotentParameterMismatch", 400, errors.TokenSpent),
        ("IdempotentInstanceTerminated", 400, errors.TokenSpent),
        ("MaxTemplateLimitExceeded", 400, errors.Retryable),
        ("PendingVerification", 400, errors.Retryable),
        ("InternalError", 500, errors.Retryable),
        ("Unheard", 500, errors.Retryable),
        ("Unheard", 0, errors.Retryable),
        ("Unheard", 400, errors.Invalid),
        ("InvalidParameterValue", 400, errors.Invalid),
    ],
)
def test_other_codes_are_mapped_by_table_then_suffix_then_http_status(
    code: str, status: int, kind: type[AwsError]
) -> None:
    assert error_type_for(code, status) is kind


@given(st.text(), st.text(), st.integers(0, 599))
def test_any_error_response_becomes_one_line_and_keeps_its_code(code: str, message: str, status: int) -> None:
    error = error_from_code(code, message, "ec2:CreateFleet", status)
    assert "\n" not in str(error).replace(code, "")
    assert (error.code, error.operation) == (code, "ec2:CreateFleet")


def test_a_denial_names_the_action_that_is_missing_and_hides_the_encoded_blob() -> None:
    message = (
        "You are not authorized to perform this operation. User: arn:aws:sts::1:assumed-role/x is not authorized to "
        "perform: iam:PassRole on resource: arn:aws:iam::1:role/node because no identity-based policy allows the "
        "iam:PassRole action. Encoded authorization failure message: " + "A" * 900
    )
    error = error_from_code("UnauthorizedOperation", message, "ec2:CreateFleet", 403)
    assert isinstance(error, errors.Denied)
    assert str(error) == (
        "ec2:CreateFleet: access denied for iam:PassRole on arn:aws:iam::1:role/node (UnauthorizedOperation); "
        "allow this action in the policy of the daemon's IAM role; to generate a script that grants all of Joinery's "
        "permissions: `joinery import node --iam shell >iam.sh`"
    )


def test_termination_protection_is_not_reported_as_missing_permission() -> None:
    message = "The instance 'i-1' may not be terminated. Modify its 'disableApiTermination' instance attribute."
    error = error_from_code("OperationNotPermitted", message, "ec2:TerminateInstances", 400)
    assert isinstance(error, errors.Denied)
    assert "may not be terminated" in str(error)
    assert "turn off the instance's termination protection" in str(error)
    assert "policy" not in str(error)


@pytest.mark.parametrize(
    ("code", "message"),
    [
        ("AuthFailure", "AWS was not able to validate the provided access credentials"),
        ("AuthFailure", "Not authorized for images: [ami-1]"),
        ("Blocked", "Your account is currently blocked"),
        ("MaxFleetCountExceeded", "No more fleets for this account"),
    ],
)
def test_denial_unrelated_to_iam_policy_keeps_aws_message(code: str, message: str) -> None:
    error = error_from_code(code, message, "ec2:CreateFleet", 401)
    assert isinstance(error, errors.Denied)
    assert message in str(error)
    assert "in the policy" not in str(error)


def test_denial_without_action_name_includes_aws_message() -> None:
    message = "The ciphertext refers to a customer master key that does not exist"
    error = error_from_code("AccessDeniedException", message, "ssm:GetParameter", 400)
    assert str(error).startswith(f"ssm:GetParameter: access denied: {message} (")
    assert "check that the KMS key exists" in str(error)


@pytest.mark.parametrize(
    ("raised", "kind", "hint"),
    [
        (NoCredentialsError(), errors.NoCredentials, "instance profile"),
        (EndpointConnectionError(endpoint_url="https://ec2.nowhere"), errors.Retryable, "region in Joinery's settings"),
        (ConnectTimeoutError(endpoint_url="https://ec2"), errors.Retryable, "security groups"),
        (ReadTimeoutError(endpoint_url="https://ec2"), errors.Retryable, "may have executed the request"),
        (ResponseParserError("<!doctype html>"), errors.Retryable, "CreateFleet: the response is not from AWS (Resp"),
        (ClientError({}, "CreateFleet"), errors.Retryable, ""),
    ],
)
def test_connection_and_credential_errors_say_what_to_check(raised: Exception, kind: type[AwsError], hint: str) -> None:
    with pytest.raises(kind) as caught, translate_errors("ec2:CreateFleet"):
        raise raised
    assert caught.value.__cause__ is raised
    assert hint in str(caught.value)


@pytest.mark.parametrize(
    ("code", "status", "kind"),
    [
        ("UnauthorizedOperation", 403, errors.Denied),
        ("RequestLimitExceeded", 503, errors.Throttled),
        ("InternalError", 500, errors.Retryable),
        ("InvalidParameterValue", 400, errors.Invalid),
        ("InsufficientInstanceCapacity", 500, errors.CapacityUnavailable),
        ("AuthFailure", 401, errors.Denied),
    ],
)
def test_http_error_responses_map_to_same_error_types(
    world: World, code: str, status: int, kind: type[AwsError]
) -> None:
    world.server.fault("TerminateInstances", code=code, status=status, times=-1)
    instance = world.launch()
    with pytest.raises(kind) as caught:
        world.ec2.terminate(instance)
    assert caught.value.code == code
    assert len(world.server.calls("TerminateInstances")) == 1


def test_errors_of_json_protocol_services_map_to_same_types(world: World) -> None:
    world.server.fault("GetParameter", code="AccessDeniedException", message="", status=400)
    with pytest.raises(errors.Denied, match="ssm:GetParameter"):
        Ssm(world.session).get("/joinery/team/bootstrap-token")


def test_a_read_survives_one_throttle_because_the_sdk_repeats_it(world: World) -> None:
    world.server.fault("DescribeInstances", code="RequestLimitExceeded", status=503, times=1)
    assert world.ec2.list_instances() == ()
    assert len(world.server.calls("DescribeInstances")) == 2


@pytest.mark.usefixtures("world")
def test_missing_credentials_error_suggests_instance_profile(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    session = AwsSession(REGION)
    assert not session.has_credentials()
    with pytest.raises(errors.NoCredentials, match="instance profile"):
        Ec2(session, CLUSTER, CLUSTER_UID).list_instances()
    session.close()


@pytest.mark.usefixtures("world")
def test_client_created_without_credentials_picks_them_up_later(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    session = AwsSession(REGION)
    ec2 = Ec2(session, CLUSTER, CLUSTER_UID)
    with pytest.raises(errors.NoCredentials):
        ec2.list_instances()
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "AKIAEXAMPLE")
    assert ec2.list_instances() == ()
    assert session.client("ec2") is session.client("ec2")
    session.close()


class Metadata(BaseHTTPRequestHandler):
    """The metadata service of a machine that is just starting: it refuses at first."""

    ready = False

    def do_PUT(self) -> None:
        self._answer(b"token")

    def do_GET(self) -> None:
        role = {"Code": "Success", "AccessKeyId": "A", "SecretAccessKey": "S", "Token": "T"}
        document = json.dumps(role | {"Expiration": "2099-01-01T00:00:00Z"}).encode()
        self._answer(b"control-plane" if self.path.endswith("/security-credentials/") else document)

    def _answer(self, body: bytes) -> None:
        self.send_response(200 if Metadata.ready else 503)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *arguments: object) -> None:  # noqa: A002 - as it is overridden
        pass


@pytest.mark.usefixtures("world")
def test_metadata_service_is_queried_again_after_it_was_not_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    service = Loopback(Metadata)
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "false")
    monkeypatch.setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", service.url)
    session = AwsSession(REGION)
    ec2 = Ec2(session, CLUSTER, CLUSTER_UID)
    try:
        with pytest.raises(errors.NoCredentials):
            ec2.list_instances()
        monkeypatch.setattr(Metadata, "ready", True)
        assert ec2.list_instances() == ()
    finally:
        session.close()
        service.close()


@pytest.mark.usefixtures("world")
def test_invalid_region_error_shows_a_valid_example() -> None:
    with pytest.raises(errors.Invalid, match="ap-northeast-2"):
        Ec2(AwsSession("not a region"), CLUSTER, CLUSTER_UID).list_instances()


@pytest.mark.usefixtures("world")
def test_unreachable_endpoint_is_retryable_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ENDPOINT_URL_EC2", "http://127.0.0.1:9")
    session = AwsSession(REGION, connect_timeout_seconds=1)
    with pytest.raises(errors.Retryable, match="region in Joinery's settings"):
        Ec2(session, CLUSTER, CLUSTER_UID).terminate("i-1")
    session.close()


def test_per_service_endpoint_is_honored(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:9")
    monkeypatch.setenv("AWS_ENDPOINT_URL_SSM", world.server.endpoint)
    session = AwsSession(REGION, connect_timeout_seconds=1)
    assert Ssm(session).get("/nothing") is None
    session.close()


def test_read_timeout_is_retryable_error(world: World) -> None:
    world.server.fault("TerminateInstances", delay_seconds=1.0, moment="delay")
    instance = world.launch()
    hasty = AwsSession(REGION, read_timeout_seconds=0.3)
    with pytest.raises(errors.Retryable, match="ReadTimeoutError"):
        Ec2(hasty, CLUSTER, CLUSTER_UID).terminate(instance)
    hasty.close()
