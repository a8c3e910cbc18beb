"""Helpers that test_csr_reviews_of_machines.py shares with other tests."""

from datetime import timedelta
from typing import Any

from agent.model import names
from agent.model.kubernetes import CertificateRequest, Meta
from tests.core.admission.admission_helpers import NOW, OURS, request

ATTESTED = OURS | {names.TAG_ATTESTED: "true"}
PROOF = f"ASIAEXAMPLEEXAMPLE {NOW:%Y%m%dT%H%M%SZ} {'a' * 64} token"
OWN_KEY, STOLEN_KEY = "own", "stolen"


def asking(name: str = "csr-own", key: str = OWN_KEY, proof: str = PROOF, **changes: Any) -> CertificateRequest:
    age = changes.pop("seconds_ago", 5)
    meta = Meta(
        name=name,
        uid=name,
        created_at=NOW - timedelta(seconds=age),
        annotations={names.CALLER_IDENTITY: proof} if proof else {},
    )
    return request(meta=meta, public_key=key, **changes)
