"""Where the evidence for a certificate request comes from, and whom ``admission: attested`` asks for proof."""

from datetime import timedelta
from typing import Any

import msgspec
import pytest

from agent.aws.errors import Throttled
from agent.core.admission.client_certificates import why_caller_invalid
from agent.daemon.csr_reviews import CsrReviewer
from agent.join.sts_caller_identity import Signature, SignatureRejected
from agent.model.ec2 import Instance
from agent.model.kubernetes import CertificateRequest
from tests.core.admission.admission_helpers import BASE, CLUSTER, ID, NOW, OURS, machine, request
from tests.join.admitting_helpers import ATTESTED, OWN_KEY, PROOF, STOLEN_KEY, asking

NAME = "i-0123456789abcdef0.ap-northeast-2.compute.internal"


class Known:
    """An EC2 and a cluster that know one machine, one token and some requests."""

    def __init__(self, known: Instance, *requests: CertificateRequest) -> None:
        self._known = known
        self._requests = requests

    def get_instance(self, instance_id: str) -> Instance | None:
        return self._known if instance_id == self._known.id else None

    def list_instances(self) -> tuple[Instance, ...]:
        return (self._known,)

    def items(self, kind: str) -> tuple[Any, ...]:
        if kind == "certificatesigningrequests":
            return self._requests
        return (msgspec.defstruct("Token", [("id", str)])("abcdef"),) if kind == "tokens" else ()


class Aws:
    """Knows whose signature it is; one of somebody's key only."""

    def __init__(self, caller: str = ID, fault: Exception | None = None) -> None:
        self._caller = caller
        self._fault = fault
        self.asked = 0

    def signer_arn(self, _: Signature, key: str) -> str:
        self.asked += 1
        if self._fault is not None:
            raise self._fault
        if key != OWN_KEY:
            raise SignatureRejected("The request signature we calculated does not match (SignatureDoesNotMatch)")
        return self._caller

    def why_not_instance(self, caller: str, found: Instance) -> str:
        return why_caller_invalid(caller, found.id)


def admission(known: Known, aws: Aws | None = None, *, attested_only: bool = False) -> CsrReviewer:
    anything: Any = known
    callers: Any = aws
    return CsrReviewer(anything, anything, CLUSTER, "instance-id", lambda: NOW, callers, attested_only=attested_only)


def test_a_host_name_that_begins_with_an_instance_id_is_looked_up_as_a_host_name() -> None:
    """A VPC may name its machines so."""
    known: Any = Known(machine(private_dns=NAME))
    review = CsrReviewer(known, known, CLUSTER, "private-dns", lambda: NOW)

    assert review(request(common_name=f"system:node:{NAME}")).decision == "approve"


@pytest.mark.parametrize(
    ("tags", "proof", "attested_only", "decision"),
    [
        (ATTESTED, PROOF, False, "approve"),
        (ATTESTED, "", False, "deny"),
        # Older userData, Bottlerocket and Terraform's base workers.
        (OURS, "", False, "approve"),
        (BASE, "", False, "approve"),
        (OURS, "", True, "deny"),
        (BASE, "", True, "deny"),
        (OURS, PROOF, True, "approve"),
    ],
)
def test_proof_is_required_of_instances_that_support_it_and_of_all_with_attested_only(
    tags: dict[str, str], proof: str, attested_only: bool, decision: str
) -> None:
    review = admission(Known(machine(tags=tags)), Aws(), attested_only=attested_only)

    assert review(asking(proof=proof)).decision == decision


def test_a_proof_that_is_offered_must_be_right_even_where_none_is_needed() -> None:
    assert admission(Known(machine(tags=OURS)), Aws("i-0fffffffffffffff0"))(asking()).decision == "deny"


def test_no_proof_is_required_unless_admission_is_attested() -> None:
    assert admission(Known(machine(tags=ATTESTED)))(asking(proof="")).decision == "approve"


def test_sts_is_called_only_if_all_other_checks_pass() -> None:
    aws = Aws()
    gone = admission(Known(machine(tags=ATTESTED, state="terminated")), aws)
    right = admission(Known(machine(tags=ATTESTED)), aws)
    an_hour_ago = f"ASIAEXAMPLEEXAMPLE {NOW - timedelta(hours=1):%Y%m%dT%H%M%SZ} {'a' * 64} token"

    verdicts = [gone(asking()), right(asking(proof=an_hour_ago)), right(asking(proof="https://example.com"))]

    assert [v.decision for v in verdicts] == ["deny"] * 3
    assert "synchronize the instance's clock with the Amazon Time Sync Service (169.254.169.123)" in str(
        verdicts[1].reason
    )
    assert aws.asked == 0


def test_csr_is_neither_approved_nor_denied_while_sts_is_unavailable() -> None:
    with pytest.raises(Throttled):
        admission(Known(machine(tags=ATTESTED)), Aws(fault=Throttled("slow down")))(asking())


def test_csrs_made_with_a_stolen_token_cannot_displace_the_instances_own_csr() -> None:
    """By asking later, by being denied a moment ago, or by sending the machine's own request once more."""
    later = asking("csr-later", STOLEN_KEY, "", seconds_ago=1)
    denied = asking("csr-denied", STOLEN_KEY, "", decided=True, is_denied_or_failed=True)
    copied = asking("csr-copied", decided=True, issued=True)
    known = Known(machine(tags=ATTESTED), later, denied, copied, asking())

    assert admission(known, Aws())(asking()).decision == "approve"
    assert admission(known, Aws())(later).decision == "deny"


def test_a_key_that_has_a_certificate_needs_no_second_proof() -> None:
    """Kubelet asks again by itself when it runs without rotation."""
    first = asking("csr-first", decided=True, issued=True)

    assert admission(Known(machine(tags=ATTESTED), first), Aws())(asking(proof="")).decision == "approve"
    assert admission(Known(machine(tags=ATTESTED), first), Aws())(asking(key=STOLEN_KEY, proof="")).decision == "deny"


def test_an_instance_gets_no_certificate_for_a_second_key() -> None:
    first = asking("csr-first", "another", decided=True, issued=True)

    assert admission(Known(machine(tags=ATTESTED), first), Aws())(asking()).decision == "deny"
