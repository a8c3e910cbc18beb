"""Sessions that call the simulated AWS as one of its instances."""

import pytest

from agent.aws.session import AwsSession
from agent.sim.aws.sts import derive_instance_credentials
from tests.sim.aws.server import REGION


@pytest.fixture
def session_on(monkeypatch):
    """Returns a session with the keys of an instance."""
    sessions = []

    def make(instance):
        keys = derive_instance_credentials(instance)
        with monkeypatch.context() as environment:
            environment.setenv("AWS_ACCESS_KEY_ID", keys.access_key)
            environment.setenv("AWS_SECRET_ACCESS_KEY", keys.secret)
            environment.setenv("AWS_SESSION_TOKEN", keys.token)
            sessions.append(AwsSession(REGION))
            for service in ("ec2", "iam", "ssm", "sts"):
                sessions[-1].client(service)
            sessions[-1].ec2_without_retries()
        return sessions[-1]

    yield make
    for session in sessions:
        session.close()
