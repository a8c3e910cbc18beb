"""Selects the CertificateSigningRequests (CSRs) that the daemon reviews, and puts them in order.

Only a few CSRs are reviewed at once, and anyone with the bootstrap token can create any number of them. Such a flood
must not delay a real instance. So CSRs for instances that are expected to join come first, and a sender cannot choose
any other value that would move a CSR forward.
"""

from collections import Counter
from typing import Final

from agent.core.admission import serving_certificates
from agent.core.admission.client_certificates import (
    creation_order,
    is_worker,
    needs_review,
    node_name_of,
    requested_node_name,
)
from agent.core.state.cluster import ClusterState
from agent.model.actions import ReviewCertificate, object_ref
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import CertificateRequest
from agent.model.reasons import Reason

_REVIEW_REASON_CODE: Final = "CertificateApproved"
"""The code of every review, whatever its verdict will be. Users' programs read reason codes, so it keeps this value."""


def plan_csr_reviews(cluster: ClusterState) -> tuple[ReviewCertificate, ...]:
    """Return a review action for each CSR that Joinery has to decide, most urgent first.

    The order is: CSRs for instances that are expected to join, then serving certificates, then all others.
    """
    snapshot = cluster.snapshot
    if snapshot.settings.admission == "token":
        return ()  # in this mode, kube-controller-manager approves the CSRs

    token_ids = frozenset(snapshot.token_ids)
    pending = [request for request in snapshot.certificate_requests if needs_review(request, token_ids)]
    # A name that was often denied waits longest, so that a flood for one name does not hold up the others.
    denials_by_name = Counter(
        request.common_name for request in snapshot.certificate_requests if request.is_denied_or_failed
    )
    pending.sort(key=lambda request: (denials_by_name[request.common_name], creation_order(request)))

    expected_names = _names_expected_to_join(snapshot) if pending else set()
    expected = [request for request in pending if requested_node_name(request) in expected_names]
    unexpected = [request for request in pending if requested_node_name(request) not in expected_names]
    serving = serving_certificates.approvable_requests(snapshot)
    return tuple(_review_action(request) for request in expected + serving + unexpected)


def _names_expected_to_join(snapshot: Snapshot) -> set[str]:
    """Return the node names of this cluster's running worker instances that have no Node yet."""
    workers = (instance for instance in snapshot.instances or () if is_worker(instance, snapshot.cluster))
    worker_names = {node_name_of(instance, snapshot.settings.node_name) for instance in workers}
    # "" comes from an instance without a private DNS name. It would match every CSR that names no node.
    worker_names.discard("")
    return worker_names - {node.name for node in snapshot.nodes}


def _review_action(request: CertificateRequest) -> ReviewCertificate:
    """Return the action that reviews the CSR. The verdict is reached when the action runs."""
    reason = Reason(_REVIEW_REASON_CODE, f"{request.username} requests a certificate for {request.common_name}")
    return ReviewCertificate(reason=reason, request=object_ref(request.meta), common_name=request.common_name)
