"""Approves the serving certificates that kubelets request with ``serverTLSBootstrap: true``.

Kubernetes does not approve these CertificateSigningRequests (CSRs) by itself, and until somebody does, `kubectl logs`
fails for the node. Approving them blindly is unsafe: kube-controller-manager signs whatever names a CSR has, and a Node
can claim any address. So Joinery approves a CSR only if EC2 gave the instance every name and address in it.

Joinery never denies such a CSR, because another approver may have wider rules. It only warns the user.

A certificate cannot be revoked, so it stays valid after EC2 has given the node's address to another instance.
"""

import ipaddress
from collections.abc import Iterable, Iterator
from datetime import timedelta
from typing import Final

from agent.core.admission.client_certificates import (
    SERVING_SIGNER,
    CsrVerdict,
    creation_order,
    defer,
    is_worker,
    node_name_of,
    requested_node_name,
)
from agent.core.state.cluster import ClusterState
from agent.model.ec2 import Instance
from agent.model.inputs.snapshot import ClusterIdentity, Snapshot
from agent.model.kubernetes import CertificateRequest
from agent.model.plan import Notice
from agent.model.reasons import Reason

_NODES_GROUP: Final = "system:nodes"
_ALLOWED_USAGES: Final = (
    ("digital signature", "server auth"),
    ("digital signature", "key encipherment", "server auth"),  # RSA keys
)
"""Each entry must be sorted, because it is compared with the CSR's sorted usages."""
_WARN_AFTER: Final = timedelta(minutes=1)
"""How long another approver gets before Joinery warns about a CSR that it does not approve."""
_ABANDONED_AFTER: Final = timedelta(minutes=20)
"""An older CSR no longer matters: the kubelet waits for 15 minutes, and then makes a new one."""


def is_from_kubelet(request: CertificateRequest) -> bool:
    """Return whether a node asks for a serving certificate in its own name. The API server sets user and groups."""
    is_for_own_name = requested_node_name(request) != "" and request.username == request.common_name
    return request.signer == SERVING_SIGNER and is_for_own_name and _NODES_GROUP in request.groups


def review_serving(request: CertificateRequest, instance: Instance | None, cluster: ClusterIdentity) -> CsrVerdict:
    """Return a verdict that approves a kubelet's CSR for a serving certificate, or else ignores it.

    ``instance`` is the instance behind the requesting node, or None if there is none. An ignored CSR has a reason only
    if it comes from one of this cluster's workers.
    """
    if request.decided or not is_from_kubelet(request):
        return CsrVerdict("ignore")
    if instance is None or not is_worker(instance, cluster):
        return CsrVerdict("ignore")

    node_name = requested_node_name(request)
    if problem := _why_not_approvable(request, instance):
        return defer(f"the kubelet serving certificate of node {node_name} is not approved: {problem}")
    message = (
        f"the kubelet serving certificate of node {node_name} is approved for {_format_sans(request.sans)}, because "
        f"EC2 confirms that each name and address belongs to instance {instance.id}"
    )
    return CsrVerdict("approve", Reason("CertificateApproved", message))


def approvable_requests(snapshot: Snapshot) -> list[CertificateRequest]:
    """Return the pending CSRs for serving certificates that pass the review."""
    return [request for request, verdict in _review_newest_requests(snapshot) if verdict.decision == "approve"]


def notices(cluster: ClusterState) -> tuple[Notice, ...]:
    """Return a warning for each worker that is waiting for a serving certificate that Joinery will not approve."""
    snapshot = cluster.snapshot
    warnings = []
    for request, verdict in _review_newest_requests(snapshot):
        failed_review = verdict.decision == "ignore" and verdict.reason is not None
        age = snapshot.now - (request.meta.created_at or snapshot.now)
        if failed_review and _WARN_AFTER <= age <= _ABANDONED_AFTER:
            if _why_malformed(request):
                advice = "a standard kubelet sends no such request, so check which program on the node sent it"
            else:
                advice = "check whether the node's userData sets a host name or a --node-ip that EC2 did not assign"
            impact = "without a valid certificate, kubectl logs fails on that node"
            # The CSR stays pending despite this reason code, which users' programs read.
            reason = Reason("CertificateDenied", f"{verdict.reason}; {impact}; {advice}")
            warnings.append(Notice("Node", requested_node_name(request), reason))
    return tuple(warnings)


def _review_newest_requests(snapshot: Snapshot) -> Iterator[tuple[CertificateRequest, CsrVerdict]]:
    """Yield each node's newest CSR for a serving certificate, with its verdict, unless all of those are decided.

    Older CSRs are skipped, because the kubelet has discarded their keys.
    """
    if snapshot.settings.admission == "token":
        return  # whoever holds the bootstrap token can then be any node, so a node's name proves nothing

    oldest_first = sorted(filter(is_from_kubelet, snapshot.certificate_requests), key=creation_order)
    newest_by_node = {requested_node_name(request): request for request in oldest_first}
    if all(request.decided for request in newest_by_node.values()):
        return

    # EC2 reuses private DNS names, so a terminated instance may have the same node name as a running one.
    instance_by_node = {
        node_name_of(instance, snapshot.settings.node_name): instance
        for instance in snapshot.instances or ()
        if instance.alive
    }
    for node_name, request in newest_by_node.items():
        yield request, review_serving(request, instance_by_node.get(node_name), snapshot.cluster)


def _why_malformed(request: CertificateRequest) -> str:
    """Return what is wrong with the CSR apart from its names and addresses, or "" if nothing is."""
    if error := request.fault or request.key_error:
        return error
    if request.organizations != (_NODES_GROUP,):
        found = ", ".join(request.organizations) or "none"
        return f"the request must have {_NODES_GROUP} as its only organization, but has {found}"
    if tuple(sorted(request.usages)) not in _ALLOWED_USAGES:
        return (
            f"the request asks for the usages [{', '.join(request.usages)}], but must have exactly server auth and "
            "digital signature, and optionally key encipherment"
        )
    return ""


def _why_not_approvable(request: CertificateRequest, instance: Instance) -> str:
    """Return why the CSR must not be approved, or "" if it is well-formed and names only the instance's addresses."""
    if problem := _why_malformed(request):
        return problem
    if not request.sans:
        return "the request lists no DNS name and no IP address"

    # The instance ID is included because it is the node's name by default.
    addresses = (instance.id, instance.private_dns, instance.private_ip, *instance.addresses)
    own_sans = {_as_san(address) for address in addresses if address}
    foreign_sans = [san for san in request.sans if san not in own_sans]
    if foreign_sans:
        return f"the request asks for {_format_sans(foreign_sans)}, which EC2 does not list for instance {instance.id}"
    return ""


def _as_san(address: str) -> str:
    """Return an IP address or DNS name in the form of ``CertificateRequest.sans``, such as ``IPAddress:10.0.0.1``."""
    try:
        return f"IPAddress:{ipaddress.ip_address(address)}"
    except ValueError:
        return f"DNSName:{address}"


def _format_sans(sans: Iterable[str]) -> str:
    """Return subject alternative names (SANs) as a list for a message, without prefixes such as ``DNSName:``."""
    return ", ".join(san.partition(":")[2] for san in sans)
