"""A rebuilt cluster finds its predecessor's token in Parameter Store, under a KMS key that is gone."""

from contextlib import closing

import pytest

from agent.aws.errors import AwsError
from agent.aws.session import AwsSession
from agent.aws.ssm import Ssm
from tests.join.cluster import AwsAnswering
from tests.join.conftest import REGION

PENDING_DELETION = ("InvalidKeyId", "arn:aws:kms:us-east-1:1:key/old is pending deletion.")
DELETED = ("AccessDeniedException", "The ciphertext refers to a customer master key that does not exist")
NOT_ALLOWED = ("AccessDeniedException", "User: u is not authorized to perform: kms:Decrypt on resource: key/old")


class Store:
    """One parameter, which cannot be decrypted until it is overwritten."""

    def __init__(self, clock):
        self.refusal, self.value, self.is_writable = NOT_ALLOWED, "old", True
        self._clock, self._written_at = clock, clock.now.timestamp() - 900

    def answer(self, operation, body):
        if operation == "PutParameter":
            if not self.is_writable:
                return 400, {"__type": "AccessDeniedException", "message": "not yet"}
            self.refusal, self.value, self._written_at = None, body["Value"], self._clock.now.timestamp()
            return 200, {"Version": 2}
        if self.refusal and body.get("WithDecryption"):
            return 400, {"__type": self.refusal[0], "message": self.refusal[1]}
        return 200, {"Parameter": {"Value": self.value, "LastModifiedDate": self._written_at}}


@pytest.fixture
def store(world, monkeypatch):
    made = Store(world.time)
    with closing(AwsAnswering(made.answer)) as service, closing(AwsSession(REGION)) as session:
        monkeypatch.setenv("AWS_ENDPOINT_URL_SSM", service.url)
        world.ssm = Ssm(session)
        yield made


@pytest.mark.parametrize("refusal", [PENDING_DELETION, DELETED, NOT_ALLOWED])
def test_undecryptable_token_is_replaced_even_after_a_failed_first_attempt(world, store, refusal):
    store.refusal, store.is_writable = refusal, False
    with pytest.raises(AwsError, match="ssm:PutParameter"):
        world.rotation().repair()
    store.is_writable = True

    world.rotation().repair()

    assert world.cluster.user(store.value) is not None


def test_own_token_is_not_replaced_when_the_daemon_loses_permission_to_decrypt(world, store):
    world.rotation().repair()
    own, store.refusal = store.value, NOT_ALLOWED

    with pytest.raises(AwsError, match="kms:Decrypt"):
        world.rotation().repair()

    assert store.value == own
