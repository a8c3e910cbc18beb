"""Selects the certificate requests that the daemon answers, and orders them.

Only a few are reviewed at once, and anyone with the token can make any number. The order keeps such a flood from
delaying a machine, because it depends on nothing that the sender chooses.
"""

from collections import Counter

from agent.core.admission import serving_certificates
from agent.core.admission.client_certificates import asked_name, creation_order, is_worker, needs_answer, node_name_of
from agent.core.state.cluster import ClusterState, target
from agent.model.actions import ReviewCertificate
from agent.model.kubernetes import CertificateRequest
from agent.model.plan import Snapshot
from agent.model.reasons import Reason


def reviews(cluster: ClusterState) -> tuple[ReviewCertificate, ...]:
    """Return a review action for each certificate request that Joinery has to answer, most urgent first.

    Requests from instances that are expected to join come first. Serving certificates follow, then all other requests.
    Node names that were often refused before have to wait longest.
    """
    snapshot = cluster.snapshot
    if snapshot.settings.admission == "token":
        return ()  # the cluster's own approver answers
    tokens = frozenset(snapshot.token_ids)
    refusals = Counter(request.common_name for request in snapshot.certificate_requests if request.refused)
    pending = sorted(
        (request for request in snapshot.certificate_requests if needs_answer(request, tokens)),
        key=lambda request: (refusals[request.common_name], creation_order(request)),
    )
    expected = _expected_names(snapshot) if pending else set()
    ordered = (
        *(request for request in pending if asked_name(request) in expected),
        *serving_certificates.approvable(snapshot),
        *(request for request in pending if asked_name(request) not in expected),
    )
    return tuple(map(_review, ordered))


def _expected_names(snapshot: Snapshot) -> set[str]:
    """Return the node names of running workers that have no Node."""
    workers = (machine for machine in snapshot.machines or () if is_worker(machine, snapshot.cluster))
    names = {node_name_of(machine, snapshot.settings.node_name) for machine in workers}
    return names - {"", *(node.name for node in snapshot.nodes)}


def _review(request: CertificateRequest) -> ReviewCertificate:
    reason = Reason("CertificateApproved", f"{request.username} requests a certificate for {request.common_name}")
    return ReviewCertificate(reason=reason, request=target(request.meta), asked=request.common_name)
