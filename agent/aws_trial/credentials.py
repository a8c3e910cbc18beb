"""Makes sure that the user's AWS credentials last through a trial, and passes them on to Terraform.

A trial creates a test cluster, and removes it most of an hour later. If the credentials expired in between, or needed
another MFA code while the user is away, the cluster would remain and cost money. So the MFA code is asked for once at
the start, keys that expire too soon are rejected, and Terraform can fetch renewed keys while it runs.
"""

import json
import os
import secrets
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from typing import Final

import botocore.session

from agent.aws.errors import AwsError, translate_errors
from agent.aws.session import AwsSession
from agent.aws_trial.errors import TrialError, describe
from agent.model.times import parse_time

_MIN_KEY_LIFETIME_MINUTES: Final = 50
"""How long keys must last if nothing renews them. Fresh keys of a role last an hour."""
_ADVERTISED_KEY_LIFETIME: Final = timedelta(minutes=4)
"""How soon Terraform must fetch the keys again. botocore renews keys at least five minutes before they expire."""
_EXPIRY_VARIABLES: Final = ("AWS_CREDENTIAL_EXPIRATION", "AWS_SESSION_EXPIRATION")
_CONNECTION_VARIABLES: Final = ("AWS_ENDPOINT_URL", "AWS_USE_", "AWS_RETRY_MODE", "AWS_MAX_ATTEMPTS")
"""Prefixes of the AWS variables that Terraform inherits. They configure the connection, and select no credentials."""


def ask_for_mfa_once(region: str) -> None:
    """Assume the profile's role now if it needs an MFA code, and export its keys to this process's environment.

    Otherwise botocore would ask again 15 minutes before the keys expire, and the removal would wait for an absent user.
    """
    if _has_exported_keys() or not _profile_needs_mfa():
        return
    keys = AwsSession(region).current_keys()
    os.environ.update(
        AWS_ACCESS_KEY_ID=keys.access_key,
        AWS_SECRET_ACCESS_KEY=keys.secret_key,
        AWS_SESSION_TOKEN=keys.token or "",
        AWS_CREDENTIAL_EXPIRATION=keys.expires_at.isoformat() if keys.expires_at else "",
    )


def _has_exported_keys() -> bool:
    """Return whether the environment has keys. They override any profile, and nothing renews them."""
    return bool(os.environ.get("AWS_ACCESS_KEY_ID"))


def _profile_needs_mfa() -> bool:
    """Return whether the profile, or one that it gets its credentials from, assumes a role with an MFA code."""
    with translate_errors("session"):
        session = botocore.session.get_session()
        unvisited_profiles = dict(session.full_config["profiles"])
        profile_name = session.profile or "default"

    while True:
        # Each profile is removed as it is visited, so that a cycle of source profiles ends.
        profile = unvisited_profiles.pop(profile_name, {})
        if "role_arn" not in profile:
            return False
        if "mfa_serial" in profile:
            return True
        profile_name = profile.get("source_profile", "")


def require_lasting_keys() -> None:
    """Raise ``TrialError`` if the environment has keys that are known to expire before the trial is removed."""
    parsed_times = (parse_time(os.environ.get(variable, "")) for variable in _EXPIRY_VARIABLES)
    expiry_times = [time for time in parsed_times if time is not None]
    if not expiry_times or not _has_exported_keys():
        return
    minutes_left = (min(expiry_times) - datetime.now(UTC)) // timedelta(minutes=1)
    if minutes_left < _MIN_KEY_LIFETIME_MINUTES:
        raise TrialError(
            f"your AWS keys have {max(minutes_left, 0)} min left, and the trial needs {_MIN_KEY_LIFETIME_MINUTES} min "
            "to be sure that it can clean up. Nothing was created. If you exported the keys from an AWS login, unset "
            "them so that the trial uses the login itself: "
            "`unset AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY AWS_SESSION_TOKEN AWS_CREDENTIAL_EXPIRATION`. A role "
            "with MFA needs a duration_seconds of at least 3600."
        )


@contextmanager
def serve_credentials(session: AwsSession) -> Iterator[dict[str, str]]:
    """Serve the session's keys on loopback, and yield an environment in which a program finds these and no others.

    Terraform cannot ask for an MFA code, or assume a role after `aws login`, and exported keys could expire while it
    runs. So it gets them as an ECS container does: from a URL, with a password that only its environment has.
    """
    password = secrets.token_hex(32)

    class Handler(BaseHTTPRequestHandler):
        timeout = 10  # seconds

        def do_GET(self) -> None:
            given_password = self.headers.get("Authorization", "")
            if not secrets.compare_digest(given_password.encode(), password.encode()):
                self.send_error(HTTPStatus.FORBIDDEN)
                return
            status, body = _container_credentials(session)
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

        def log_message(self, *_: object) -> None:
            """Keep the requests out of the trial's output."""

    with ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield _environment_without_credentials() | {
                "AWS_CONTAINER_CREDENTIALS_FULL_URI": f"http://127.0.0.1:{server.server_address[1]}/",
                "AWS_CONTAINER_AUTHORIZATION_TOKEN": password,
            }
        finally:
            server.shutdown()


def _container_credentials(session: AwsSession) -> tuple[HTTPStatus, dict[str, str]]:
    """Return the HTTP status and body with the keys, or with an error, in the format for container credentials."""
    try:
        keys = session.current_keys()
    except AwsError as error:
        return HTTPStatus.INTERNAL_SERVER_ERROR, {"code": error.code, "message": describe(error)}
    return HTTPStatus.OK, {
        "AccessKeyId": keys.access_key,
        "SecretAccessKey": keys.secret_key,
        "Token": keys.token or "",
        "Expiration": f"{datetime.now(UTC) + _ADVERTISED_KEY_LIFETIME:%Y-%m-%dT%H:%M:%SZ}",
    }


def _environment_without_credentials() -> dict[str, str]:
    """Return this process's environment without keys and profiles. The connection settings are kept."""
    session = botocore.session.get_session()
    # Terraform will not see the profile, so its connection settings are passed as variables.
    profile_settings = {
        "AWS_CA_BUNDLE": session.get_config_variable("ca_bundle"),
        "AWS_ENDPOINT_URL": session.get_scoped_config().get("endpoint_url"),
    }
    environment = {name: value for name, value in profile_settings.items() if value}
    environment |= {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("AWS_") or name.startswith(_CONNECTION_VARIABLES)
    }
    # These turn off the SDK's other sources of credentials.
    return environment | {
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "AWS_EC2_METADATA_DISABLED": "true",
    }
