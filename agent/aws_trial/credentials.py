"""Makes the user's AWS credentials last through a trial, and lends them to Terraform."""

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

NEEDED_MINUTES: Final = 50
"""How long keys must last if nothing renews them. Fresh keys of a role last an hour."""
_LENT_FOR: Final = timedelta(minutes=4)
"""When Terraform must ask again. botocore renews keys at least five minutes before their end."""
_EXPIRY_VARIABLES: Final = ("AWS_CREDENTIAL_EXPIRATION", "AWS_SESSION_EXPIRATION")
_CONNECTION_VARIABLES: Final = ("AWS_ENDPOINT_URL", "AWS_USE_", "AWS_RETRY_MODE", "AWS_MAX_ATTEMPTS")
"""Prefixes of the variables of AWS that Terraform inherits. They select no credentials."""


def ask_for_mfa_once(region: str) -> None:
    """Assume the profile's role now if it needs an MFA code, and make its keys those of this process.

    botocore would ask again a quarter of an hour before their end, and the removal would wait for an absent user.
    """
    if os.environ.get("AWS_ACCESS_KEY_ID") or not _profile_needs_mfa():
        return
    keys = AwsSession(region).current_keys()
    os.environ.update(
        AWS_ACCESS_KEY_ID=keys.access_key,
        AWS_SECRET_ACCESS_KEY=keys.secret_key,
        AWS_SESSION_TOKEN=keys.token or "",
        AWS_CREDENTIAL_EXPIRATION=keys.expires_at.isoformat() if keys.expires_at else "",
    )


def _profile_needs_mfa() -> bool:
    """Return whether the profile, or one that it gets its credentials from, assumes a role with an MFA code."""
    with translate_errors("session"):
        session = botocore.session.get_session()
        profiles, name = dict(session.full_config["profiles"]), session.profile or "default"
    while "role_arn" in (profile := profiles.pop(name, {})):
        if "mfa_serial" in profile:
            return True
        name = profile.get("source_profile", "")
    return False


def refuse_short_keys() -> None:
    """Raise ``TrialError`` if keys that nothing renews are known to end before the trial's removal."""
    ends = [end for name in _EXPIRY_VARIABLES if (end := parse_time(os.environ.get(name, "")))]
    if not (ends and os.environ.get("AWS_ACCESS_KEY_ID")):
        return
    minutes = (min(ends) - datetime.now(UTC)) // timedelta(minutes=1)
    if minutes < NEEDED_MINUTES:
        raise TrialError(
            f"your AWS keys have {max(minutes, 0)} min left, and the trial needs {NEEDED_MINUTES} to be sure of its "
            "removal. Nothing was created. If you have exported them, use the login itself: "
            "`unset AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY AWS_SESSION_TOKEN AWS_CREDENTIAL_EXPIRATION`. "
            "A role with MFA needs a duration_seconds of at least 3600."
        )


@contextmanager
def lending_credentials(session: AwsSession) -> Iterator[dict[str, str]]:
    """Serve the session's keys on loopback, and yield an environment in which a program finds these and no others.

    Terraform cannot ask for an MFA code, or assume a role after `aws login`, and exported keys could end while it runs.
    So it gets them as a container does: from a URL, with a password that only its environment has.
    """
    password = secrets.token_hex(32)

    class Handler(BaseHTTPRequestHandler):
        timeout = 10

        def do_GET(self) -> None:
            if not secrets.compare_digest(self.headers.get("Authorization", "").encode(), password.encode()):
                self.send_error(HTTPStatus.FORBIDDEN)
                return
            status, answer = _container_credentials(session)
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(answer).encode())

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
    """Return the status and the body with which AWS's SDKs expect a container's keys, or why there are none."""
    try:
        keys = session.current_keys()
    except AwsError as error:
        return HTTPStatus.INTERNAL_SERVER_ERROR, {"code": error.code, "message": describe(error)}
    return HTTPStatus.OK, {
        "AccessKeyId": keys.access_key,
        "SecretAccessKey": keys.secret_key,
        "Token": keys.token or "",
        "Expiration": f"{datetime.now(UTC) + _LENT_FOR:%Y-%m-%dT%H:%M:%SZ}",
    }


def _environment_without_credentials() -> dict[str, str]:
    """Return this process's environment without keys and profiles. The profile's way to reach AWS is kept."""
    session = botocore.session.get_session()
    of_profile = {
        "AWS_CA_BUNDLE": session.get_config_variable("ca_bundle"),
        "AWS_ENDPOINT_URL": session.get_scoped_config().get("endpoint_url"),
    }
    environment = {name: value for name, value in of_profile.items() if value}
    environment |= {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("AWS_") or name.startswith(_CONNECTION_VARIABLES)
    }
    return environment | {
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "AWS_EC2_METADATA_DISABLED": "true",
    }
