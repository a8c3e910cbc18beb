"""Decides which instances may become nodes, by reviewing their CSRs for a kubelet's client certificate.

Whoever holds a certificate for ``system:node:NAME`` is that node, and can read the Secrets of its pods
(kubernetes.io/docs/reference/access-authn-authz/node). Every node can read the bootstrap token, so the token alone is
weak evidence. Joinery therefore approves a CertificateSigningRequest (CSR) only if NAME is a running instance that was
launched for this cluster, and that has no certificate yet. Start with ``review``.

With the setting ``admission: attested``, the instance must also prove that it sent the CSR. It attaches an
``sts:GetCallerIdentity`` call, signed with the credentials of its role, and AWS reports whose they are. EC2 names the
role's session after the instance. Nobody can choose that name, as long as only EC2 may assume the role. The daemon
checks that proof after ``review`` has approved, with the functions at the end of this module.

Only CSRs made with Joinery's tokens are decided. All others (kubeadm's, manual joins, renewals) are left alone. A CSR
is not denied for its age: an instance that sent one while the daemon was down is still waiting.

A *base* worker ("fixed node" in messages) is one that Joinery's Terraform module launched, rather than Joinery itself.
A *rival* of a CSR asks for the same name with another key. Functions that are named ``_why_…`` return a reason to deny
the CSR, or "" if their check passes.
"""

import re
from collections.abc import Callable, Iterable
from datetime import UTC, datetime, timedelta
from typing import Final, Literal

import msgspec

from agent.model import names
from agent.model.ec2 import Instance
from agent.model.inputs.snapshot import ClusterIdentity
from agent.model.kubernetes import CertificateRequest, Node, NodeClaim
from agent.model.reasons import Reason, format_duration

CLIENT_SIGNER: Final = "kubernetes.io/kube-apiserver-client-kubelet"
SERVING_SIGNER: Final = "kubernetes.io/kubelet-serving"
INSTANCE_ID_PATTERN: Final = re.compile(r"i-(?:[0-9a-f]{8}|[0-9a-f]{17})")
"""Use it with ``fullmatch``, because EC2's host names may begin with an instance ID."""
EC2_VISIBILITY_SECONDS: Final = 60
"""How long EC2's eventually consistent API may take to show an instance that was just launched."""

_JOIN_WINDOW_SECONDS: Final = 3 * 3600
"""How long after its start an instance may join with the token alone, without attestation.

Base workers wait that long for a new control plane.
"""
_MAX_CLOCK_SKEW: Final = timedelta(minutes=5)
"""How far the time of an AWS signature may be from the CSR's creation. AWS itself accepts up to 15 minutes."""
_CLOCK_ADVICE: Final = (
    "synchronize the instance's clock with the Amazon Time Sync Service (169.254.169.123), for example with chrony"
)

_BOOTSTRAP_USER_PREFIX: Final = "system:bootstrap:"
_NODE_USER_PREFIX: Final = "system:node:"
_NODES_GROUP: Final = "system:nodes"
_ALLOWED_USAGES: Final = (
    ("client auth", "digital signature"),
    ("client auth", "digital signature", "key encipherment"),  # RSA keys
)
"""Each entry must be sorted, because it is compared with the CSR's sorted usages."""
_ROLE_TAG_BASE: Final = "base"
_ROLE_TAG_CONTROL_PLANE: Final = "control-plane"

Decision = Literal["approve", "deny", "ignore"]


class CsrVerdict(msgspec.Struct, frozen=True):
    """The decision on a CSR. ``ignore`` leaves the CSR unchanged, so it may be reviewed again.

    An ignored CSR has a ``reason`` only if Joinery is responsible for it and is waiting for something.
    """

    decision: Decision
    reason: Reason | None = None


class CsrEvidence(msgspec.Struct, frozen=True):
    """The facts by which a CSR is judged, all of them read after the CSR was seen."""

    now: datetime
    cluster: ClusterIdentity
    token_ids: frozenset[str]
    """The IDs of Joinery's live bootstrap tokens."""
    machine: Instance | None
    """The instance with the requested node name, or None if EC2 knows none."""
    nodes: tuple[Node, ...] = ()
    claims: tuple[NodeClaim, ...] = ()
    requests: tuple[CertificateRequest, ...] = ()
    """All CSRs in the cluster. The one under review may or may not be among them."""
    approved: frozenset[str] = frozenset()
    """UIDs of CSRs that this process has tried to approve. If the response was lost, they may still look undecided."""
    awaits_attestation: bool = False
    """Whether the instance has yet to prove that it sent the CSR (see ``requires_attestation``).

    It relaxes two checks, so the caller must check that proof before it acts on an approval.
    """
    node_naming: str = "instance-id"
    """How nodes are named: the setting ``nodeName``, "instance-id" or "private-dns"."""


# The review


def review(request: CertificateRequest, evidence: CsrEvidence) -> CsrVerdict:
    """Return whether to approve, deny or ignore a CSR for a kubelet's client certificate, with the reason."""
    if verdict := review_without_aws(request, evidence):
        return verdict
    if problem := _why_superseded(request, evidence):
        return deny(request, problem)

    node_name = requested_node_name(request)
    instance = evidence.machine
    if instance is None:
        if _age(request, evidence.now) <= timedelta(seconds=EC2_VISIBILITY_SECONDS):
            return defer(f"EC2 does not list instance {node_name} yet; Joinery will check again shortly")
        return deny(
            request, f"EC2 has no instance {node_name} with the tag {names.TAG_CLUSTER}={evidence.cluster.name}"
        )

    expected_name = node_name_of(instance, evidence.node_naming)
    if node_name != expected_name:
        return deny(request, f"it asks for the wrong node name; the instance must join as {expected_name}")
    if problem := _why_not_worker(instance, evidence.cluster):
        return deny(request, problem)
    if problem := _why_not_newly_booted(request, instance, evidence):
        return deny(request, problem)

    # Do not deny yet: if the other CSR fails to be signed, this one may still get the instance's one certificate.
    if _has_approved_rival(request, evidence):
        return defer(f"another certificate request for {node_name} is approved; waiting until it is signed or fails")
    return _approve(node_name, instance)


def review_without_aws(request: CertificateRequest, evidence: CsrEvidence) -> CsrVerdict | None:
    """Run the checks that need no call to AWS. Return a verdict that denies or ignores the CSR, or None.

    None means that the CSR has passed so far, and that its instance must be checked next. The daemon calls this first,
    so that a flood of invalid CSRs cannot use up the account's quota of EC2 calls. It has not set ``evidence.machine``
    and ``evidence.awaits_attestation`` by then, so a check that reads them belongs in ``review``.
    """
    if not needs_review(request, evidence.token_ids):
        return CsrVerdict("ignore")
    for check in _FORMAT_CHECKS:
        if problem := check(request):
            return deny(request, problem)

    node_name = requested_node_name(request)
    if problem := _why_invalid_node_name(node_name, evidence):
        return deny(request, problem)
    if problem := _why_already_admitted(request, node_name, evidence):
        return deny(request, problem)
    return None


def deny(request: CertificateRequest, problem: str) -> CsrVerdict:
    """Return a verdict that denies the CSR, with ``problem`` in its message."""
    subject = request.common_name or "no name"
    message = f'certificate request "{request.meta.name}" for {subject} is denied: {problem}'
    return CsrVerdict("deny", Reason("CertificateDenied", message))


def defer(message: str) -> CsrVerdict:
    """Return a verdict that leaves the CSR undecided for now. Despite the reason code, nothing is denied."""
    return CsrVerdict("ignore", Reason("CertificateDenied", message))


def _approve(node_name: str, instance: Instance) -> CsrVerdict:
    origin = (
        f"was launched for NodeClaim {instance.claim}"
        if instance.claim
        else "is tagged as a fixed (not autoscaled) node of this cluster"
    )
    grounds = f"it is {instance.state} in EC2, {origin}, and has no certificate yet"
    return CsrVerdict("approve", Reason("CertificateApproved", f"instance {node_name} may join: {grounds}"))


# Facts about a CSR


def requested_node_name(request: CertificateRequest) -> str:
    """Return the node name that the CSR asks for, or "" if its common name is not ``system:node:NAME``."""
    if not request.common_name.startswith(_NODE_USER_PREFIX):
        return ""
    return request.common_name.removeprefix(_NODE_USER_PREFIX)


def needs_review(request: CertificateRequest, token_ids: frozenset[str]) -> bool:
    """Return whether Joinery has to approve or deny this CSR."""
    if request.decided or request.issued:
        return False
    # A token's CSR for the serving signer is reviewed only to be denied. For other signers, the daemon may not deny.
    return request.signer in {CLIENT_SIGNER, SERVING_SIGNER} and _uses_joinery_token(request, token_ids)


def _uses_joinery_token(request: CertificateRequest, token_ids: frozenset[str]) -> bool:
    """Return whether the CSR was made with one of Joinery's tokens. The API server sets its user and groups."""
    return (
        request.username.startswith(_BOOTSTRAP_USER_PREFIX)
        and request.username.removeprefix(_BOOTSTRAP_USER_PREFIX) in token_ids
        and names.BOOTSTRAP_GROUP in request.groups
    )


def creation_order(request: CertificateRequest) -> tuple[float, int, str]:
    """Return a key that sorts CSRs by creation time. The sender of a CSR cannot influence it."""
    created_at = request.meta.created_at
    timestamp = created_at.timestamp() if created_at is not None else 0.0
    # Creation times have whole seconds, so the resource version breaks ties. The length puts "9" before "10".
    version = request.meta.resource_version
    return timestamp, len(version), version


def _age(request: CertificateRequest, now: datetime) -> timedelta:
    """Return the CSR's age. One without a creation time counts as infinitely old."""
    if request.meta.created_at is None:
        return timedelta.max
    return now - request.meta.created_at


# Checks of the CSR's format


def _why_unreadable(request: CertificateRequest) -> str:
    return f"its spec.request cannot be parsed ({request.fault})" if request.fault else ""


def _why_wrong_signer(request: CertificateRequest) -> str:
    if request.signer == CLIENT_SIGNER:
        return ""
    return f"its signerName is {request.signer}, but a joining node must use {CLIENT_SIGNER}"


def _why_wrong_usages(request: CertificateRequest) -> str:
    if tuple(sorted(request.usages)) in _ALLOWED_USAGES:
        return ""
    return (
        f"it asks for the usages [{', '.join(request.usages)}], but a kubelet's client certificate must have exactly "
        "client auth and digital signature, and optionally key encipherment"
    )


def _why_wrong_organization(request: CertificateRequest) -> str:
    # Each organization becomes a group of the certificate's holder.
    if request.organizations == (_NODES_GROUP,):
        return ""
    found = ", ".join(request.organizations) or "none"
    return f"its subject must have {_NODES_GROUP} as its only organization, but has {found}"


def _why_wrong_common_name(request: CertificateRequest) -> str:
    return "" if requested_node_name(request) else f"its common name must have the form {_NODE_USER_PREFIX}NODE-NAME"


def _why_wrong_alternative_names(request: CertificateRequest) -> str:
    if not request.sans:
        return ""
    return (
        f"it asks for subject alternative names ({', '.join(request.sans)}), which a kubelet's client certificate "
        "must not have"
    )


def _why_wrong_key(request: CertificateRequest) -> str:
    return f"its key is not acceptable: {request.key_error}" if request.key_error else ""


_FORMAT_CHECKS: Final[tuple[Callable[[CertificateRequest], str], ...]] = (
    _why_unreadable,
    _why_wrong_signer,
    _why_wrong_usages,
    _why_wrong_organization,
    _why_wrong_common_name,
    _why_wrong_alternative_names,
    _why_wrong_key,
)
"""The checks that need only the CSR. The first one that fails gives the reason for the denial."""


# Checks of the instance


def node_name_of(instance: Instance, naming: str) -> str:
    """Return the instance's node name. ``naming`` is the setting ``nodeName``: "instance-id" or "private-dns"."""
    return instance.id if naming == "instance-id" else instance.private_dns


def is_worker(instance: Instance, cluster: ClusterIdentity) -> bool:
    """Return whether the instance is a running worker of this cluster, launched by Joinery or by Terraform."""
    return not _why_not_worker(instance, cluster)


def _why_invalid_node_name(node_name: str, evidence: CsrEvidence) -> str:
    """Check the form of an instance ID. A private DNS name passes, and ``review`` compares it with the instance's."""
    if evidence.node_naming != "instance-id" or INSTANCE_ID_PATTERN.fullmatch(node_name):
        return ""
    return (
        f"{node_name} is not an EC2 instance ID, but nodes that join with this bootstrap token must be named after "
        "their instance ID"
    )


def _why_not_worker(instance: Instance, cluster: ClusterIdentity) -> str:
    role = instance.tags.get(names.TAG_ROLE, "")
    cluster_uid = instance.tags.get(names.TAG_CLUSTER_UID, "")
    if role == _ROLE_TAG_CONTROL_PLANE:
        return f"{instance.id} is a control plane instance, and this bootstrap token is only for workers"
    if instance.bake:  # a temporary instance from which Joinery builds an AMI
        return f"{instance.id} is a temporary instance for building an AMI, and must not join"
    if instance.tags.get(names.TAG_CLUSTER) != cluster.name:
        return f"instance {instance.id} does not carry the tag {names.TAG_CLUSTER}={cluster.name}"
    if cluster_uid and cluster_uid != cluster.uid:
        return (
            f"instance {instance.id} belongs to another cluster with the same name "
            f"({names.TAG_CLUSTER_UID}={cluster_uid})"
        )
    if not instance.is_ours(cluster.name, cluster.uid) and role != _ROLE_TAG_BASE:
        return (
            f"instance {instance.id} lacks the EC2 tags of a worker; only workers that Joinery or its Terraform module "
            "launched may join with this bootstrap token"
        )
    if instance.state not in {"running", "pending"}:
        return f"instance {instance.id} is {instance.state} in EC2"
    return ""


def _why_not_newly_booted(request: CertificateRequest, instance: Instance, evidence: CsrEvidence) -> str:
    """Deny an instance that has joined before, or that is old enough to have done so without leaving a record."""
    # The NodeClaim still shows that the instance has joined, even if its Node has been deleted since.
    if any(claim.provider_id == instance.provider_id and claim.is_true("Registered") for claim in evidence.claims):
        return (
            f"instance {instance.id} has joined before and never gets a second certificate, which could be used to "
            "impersonate the node; if the node must rejoin, replace the instance"
        )

    # Measure up to the CSR's creation, so that time during which the daemon was down does not count.
    uptime = (request.meta.created_at or evidence.now) - instance.launched_at
    # An attested instance needs no age limit, because it proves that the CSR is its own.
    if evidence.awaits_attestation or uptime <= timedelta(seconds=_JOIN_WINDOW_SECONDS):
        return ""
    return (
        f"instance {instance.id} was started more than {format_duration(_JOIN_WINDOW_SECONDS)} before the request, "
        "and the bootstrap token alone admits only instances that are booting; replace the instance, or "
        "join it over SSH with: `joinery join`"
    )


# Checks that each instance gets only one certificate


def _rivals(request: CertificateRequest, evidence: CsrEvidence) -> list[CertificateRequest]:
    """Return the other CSRs for a client certificate with the same name, but a different key.

    CSRs with the same key are harmless, because their certificate admits nobody new.
    """
    return [
        other
        for other in evidence.requests
        if other.signer == CLIENT_SIGNER
        and other.common_name == request.common_name
        and other.public_key != request.public_key
    ]


def _why_already_admitted(request: CertificateRequest, node_name: str, evidence: CsrEvidence) -> str:
    """Deny a second certificate, whose holder could impersonate the node until the certificate expires."""
    if any(node.name == node_name for node in evidence.nodes):
        return f"node {node_name} is already registered, and a second certificate could be used to impersonate it"
    if any(rival.issued for rival in _rivals(request, evidence)):
        return (
            f"instance {node_name} already has a certificate and never gets a second one, which could be used to "
            "impersonate the node; if the node cannot join, replace the instance"
        )
    return ""


def _why_superseded(request: CertificateRequest, evidence: CsrEvidence) -> str:
    """Deny the CSR if it has a newer rival.

    The kubelet makes a new key whenever it restarts, is denied or has waited for 15 minutes. An instance gets only one
    certificate, which must not go to a discarded key.
    """
    if evidence.awaits_attestation:
        return ""  # an attested instance keeps its key
    age = _age(request, evidence.now)
    for rival in _rivals(request, evidence):
        if _uses_joinery_token(rival, evidence.token_ids) and _age(rival, evidence.now) < age:
            return f'the instance has since sent the newer request "{rival.meta.name}", which replaces this one'
    return ""


def _has_approved_rival(request: CertificateRequest, evidence: CsrEvidence) -> bool:
    """Return whether a rival is waiting to be signed. If one is signed, ``_why_already_admitted`` has denied before."""
    for rival in _rivals(request, evidence):
        if rival.decided:
            is_approved = not rival.is_denied_or_failed
        else:
            # This process may have just sent an approval that the cache does not show yet.
            is_approved = rival.meta.uid in evidence.approved and _uses_joinery_token(rival, evidence.token_ids)
        if is_approved:
            return True
    return False


# Attestation


def requires_attestation(request: CertificateRequest, instance: Instance | None, *, attested_only: bool) -> bool:
    """Return whether the instance must prove its AWS identity to get the certificate, under ``admission: attested``.

    Some instances cannot, such as those with Bottlerocket. Unless the setting ``attestedOnly`` is on, they are exempt.
    """
    is_tagged_as_able = instance is not None and instance.tags.get(names.TAG_ATTESTED) == "true"
    carries_proof = names.CALLER_IDENTITY in request.meta.annotations
    return attested_only or is_tagged_as_able or carries_proof


def is_key_already_certified(request: CertificateRequest, requests: Iterable[CertificateRequest]) -> bool:
    """Return whether a client certificate was already issued for the same key and name.

    The instance then need not prove its AWS identity again. The kubelet sends such a second CSR by itself when it runs
    with ``--rotate-certificates=false``.
    """
    return any(
        other.issued
        and other.signer == CLIENT_SIGNER
        and other.public_key == request.public_key
        and other.common_name == request.common_name
        for other in requests
    )


def why_signature_time_invalid(request: CertificateRequest, timestamp: str) -> str:
    """Return why the time of the CSR's AWS signature is not acceptable, or "" if it is.

    ``timestamp`` must look like ``20260301T120000Z``, and lie within ``_MAX_CLOCK_SKEW`` of the CSR's creation.
    """
    try:
        signed_at = datetime.strptime(timestamp, "%Y%m%dT%H%M%SZ").replace(tzinfo=UTC)
    except ValueError:
        return f"its proof of identity has no valid timestamp: {timestamp}"
    created_at = request.meta.created_at
    if created_at is None:
        return ""
    skew = abs(signed_at - created_at)
    if skew <= _MAX_CLOCK_SKEW:
        return ""

    minutes = round(skew.total_seconds() / 60)
    direction = "before" if signed_at < created_at else "after"
    return (
        f"its proof of identity is dated {minutes} minutes {direction} the request reached the API server; if the "
        f"instance itself sent the request, {_CLOCK_ADVICE}"
    )


def why_caller_invalid(caller: str, expected: str) -> str:
    """Return why the CSR's AWS signature is not the instance's own, or "" if it is.

    ``caller`` is the AWS identity that signed. ``expected`` is the instance's identity, or "" if it has no role.
    """
    if not expected:
        return "the instance has no IAM role to prove its identity; launch it with an instance profile"
    if caller != expected:
        return f"its proof of identity was made by {caller}, not by the instance itself ({expected})"
    return ""
