"""Approves the serving certificates that kubelets request with ``serverTLSBootstrap: true``.

kube-controller-manager signs whatever names an approved request has, and a Node can claim any address. So the names are
compared with what EC2 gave the instance. Joinery never denies such a request: another approver may have wider rules.
A certificate cannot be revoked, so it stays valid after EC2 has given the node's address to another instance.
"""

import ipaddress
from collections.abc import Iterable, Iterator
from datetime import timedelta
from typing import Final

from agent.core.admission.client_certificates import (
    SERVING_SIGNER,
    Verdict,
    asked_name,
    creation_order,
    is_worker,
    node_name_of,
    wait,
)
from agent.core.state.cluster import ClusterState
from agent.model.ec2 import Machine
from agent.model.kubernetes import CertificateRequest
from agent.model.plan import Cluster, Notice, Snapshot
from agent.model.reasons import Reason

_NODES: Final = "system:nodes"
_USAGES: Final = (
    ("digital signature", "server auth"),
    ("digital signature", "key encipherment", "server auth"),  # RSA keys
)
_OTHER_APPROVERS: Final = timedelta(minutes=1)
"""How long another approver gets before a request that Joinery does not approve is reported."""
_ABANDONED: Final = timedelta(minutes=20)
"""Kubelet waits for 15 minutes, and then makes a new request."""


def is_from_kubelet(request: CertificateRequest) -> bool:
    """Return whether a node asks for a serving certificate in its own name. The API server sets user and groups."""
    own_name = bool(asked_name(request)) and request.username == request.common_name
    return request.signer == SERVING_SIGNER and own_name and _NODES in request.groups


def review_serving(request: CertificateRequest, machine: Machine | None, cluster: Cluster) -> Verdict:
    """Decide whether to approve a kubelet's request for a serving certificate. Other requests are ignored, not denied.

    ``machine`` is the instance behind the requesting node. Every name and address in the request must belong to it.
    """
    if request.decided or not is_from_kubelet(request) or machine is None or not is_worker(machine, cluster):
        return Verdict("ignore")
    if refusal := _refusal(request, machine):
        return wait(f"the serving certificate of node {asked_name(request)} is not approved: {refusal}")
    sentence = f"node {asked_name(request)} may serve as {_listed(request.sans)}, which belong to instance {machine.id}"
    return Verdict("approve", Reason("CertificateApproved", sentence))


def approvable(snapshot: Snapshot) -> list[CertificateRequest]:
    """Return the requests for serving certificates that Joinery approves."""
    return [request for request, verdict in _verdicts(snapshot) if verdict.decision == "approve"]


def notices(cluster: ClusterState) -> tuple[Notice, ...]:
    """Return a notice for each worker whose request for a serving certificate Joinery will not approve.

    Requests younger than a minute are skipped, because another approver may still answer. Old requests that kubelet has
    given up on are skipped too.
    """
    snapshot = cluster.snapshot
    advice = "kubectl logs fails there; look for a host name or a --node-ip that the userData sets"
    return tuple(
        Notice("Node", asked_name(request), Reason("CertificateDenied", f"{verdict.reason}; {advice}"))
        for request, verdict in _verdicts(snapshot)
        if verdict.decision == "ignore"
        and verdict.reason is not None
        and _OTHER_APPROVERS <= snapshot.now - (request.meta.created_at or snapshot.now) <= _ABANDONED
    )


def _verdicts(snapshot: Snapshot) -> Iterator[tuple[CertificateRequest, Verdict]]:
    """Yield each node's newest request for a serving certificate, with its verdict.

    Older requests are skipped, because kubelet has discarded their keys.
    """
    if snapshot.settings.admission == "token":
        return  # the token's holder can be any node
    requests = sorted(filter(is_from_kubelet, snapshot.certificate_requests), key=creation_order)
    newest = {asked_name(request): request for request in requests}
    if any(not request.decided for request in newest.values()):
        machines = {node_name_of(m, snapshot.settings.node_name): m for m in snapshot.machines or () if m.alive}
        for name, request in newest.items():
            yield request, review_serving(request, machines.get(name), snapshot.cluster)


def _refusal(request: CertificateRequest, machine: Machine) -> str:
    """Return why the request must not be approved, or the empty string if it is fine.

    It must be well-formed, and may list only names and addresses that EC2 gave the instance.
    """
    if fault := request.fault or request.key_fault:
        return fault
    if request.organizations != (_NODES,) or tuple(sorted(request.usages)) not in _USAGES:
        return "its organizations or usages are not those of a kubelet's serving certificate"
    if not request.sans:
        return "it names no host and no address"
    own = {
        _alternative_name(address)
        for address in (machine.id, machine.private_dns, machine.private_ip, *machine.addresses)
        if address
    }
    foreign = [name for name in request.sans if name not in own]
    return f"according to EC2, instance {machine.id} does not have {_listed(foreign)}" if foreign else ""


def _alternative_name(address: str) -> str:
    """Return an IP address or DNS name in the form of ``CertificateRequest.sans``."""
    try:
        return f"IPAddress:{ipaddress.ip_address(address)}"
    except ValueError:
        return f"DNSName:{address}"


def _listed(sans: Iterable[str]) -> str:
    return ", ".join(name.partition(":")[2] for name in sans)
