"""The trial works with the kinds of AWS credentials that users have."""

import os
import subprocess
import sys
from datetime import UTC, datetime, timedelta

import pytest
import urllib3

from agent.aws_trial.credentials import serve_credentials
from agent.aws_trial.state_file import TrialState, save_trial
from agent.sim.aws.interruption_notices import ACCOUNT
from tests.aws_trial.profiles import write_profiles
from tests.sim.aws.server import REGION

# It asks for keys as the provider does, prints their token, and fails.
TERRAFORM = """#!/bin/sh
exec "$PYTHON" -c 'import botocore.session as s; c = s.Session().get_credentials(); exit(f"{c.method} {c.token[:4]}")'
"""


@pytest.fixture
def run(world, tmp_path):
    (tmp_path / "terraform").write_text(TERRAFORM)
    (tmp_path / "terraform").chmod(0o755)
    trial = ("trial", REGION, "--wheel", __file__, "--into", str(tmp_path / "trials"))
    environment = write_profiles(tmp_path) | {
        "PATH": str(tmp_path),
        "PYTHON": sys.executable,
        "AWS_ENDPOINT_URL": world.server.endpoint,
        "AWS_EC2_METADATA_DISABLED": "true",
    }

    def command(*words, typed="", **variables):
        done = subprocess.run(
            [sys.executable, "-m", "agent.aws_trial", *(words or trial)],
            env=environment | variables,
            input=typed,
            capture_output=True,
            text=True,
            check=False,
            start_new_session=True,  # without a terminal, the MFA code is read from the input
        )
        assert "Traceback" not in done.stderr, done.stderr
        return done.stdout + done.stderr

    return command


def exported_keys(minutes):
    end = (datetime.now(UTC) + timedelta(minutes=minutes)).isoformat(timespec="seconds")
    return {"AWS_ACCESS_KEY_ID": "admin", "AWS_SECRET_ACCESS_KEY": "admin", "AWS_CREDENTIAL_EXPIRATION": end}


@pytest.mark.parametrize(
    ("profile", "sentence"),
    [("login", "Begin?"), ("logged-out", "; log in"), ("sso", "; log in"), ("brief-after-mfa", "29 min left")],
)
@pytest.mark.slow
def test_aws_profile_gets_trial_offer_or_explanatory_error(run, profile, sentence):
    assert sentence in run(AWS_PROFILE=profile, typed="123456\n")


@pytest.mark.slow
def test_one_mfa_code_is_enough_for_offer_terraform_and_removal(run):
    output = run(AWS_PROFILE="mfa", typed="123456\ny\n")

    assert output.count("Enter MFA code") == 1
    assert "container-role FQoG" in output  # the simulated STS's tokens begin so
    assert "terminating the trial's instances" in output


@pytest.mark.parametrize(("minutes", "sentence"), [(15, "14 min left"), (59, "Begin?")])
@pytest.mark.slow
def test_exported_keys_must_outlast_the_trial(run, minutes, sentence):
    assert sentence in run(**exported_keys(minutes))


def test_a_removal_with_expired_keys_names_the_cause_and_the_command(run, tmp_path):
    save_trial(tmp_path, TrialState("trial-0123456789ab", ACCOUNT, REGION, "", "", "", "", datetime.now(UTC)))

    output = run("remove", str(tmp_path), **exported_keys(-1))

    assert "no valid AWS credentials (ExpiredToken)" in output
    assert "aws-trial-remove" in output


def test_credentials_endpoint_requires_authorization_token(world):
    with serve_credentials(world.session) as environment, urllib3.PoolManager() as pool:
        url = environment["AWS_CONTAINER_CREDENTIALS_FULL_URI"]
        password = {"Authorization": environment["AWS_CONTAINER_AUTHORIZATION_TOKEN"]}

        assert pool.request("GET", url).status == 403
        assert pool.request("GET", url, headers=password).json()["AccessKeyId"] == os.environ["AWS_ACCESS_KEY_ID"]
        assert "AWS_ACCESS_KEY_ID" not in environment
