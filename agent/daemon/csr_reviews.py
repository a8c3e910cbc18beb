"""Gathers the evidence for approving or denying the CertificateSigningRequests (CSRs) of kubelets.

Anyone who has the bootstrap token can request a node certificate, so Joinery approves a CSR only for a running instance
of this cluster. The rules are in ``core.admission``. ``CsrReviewer`` does the I/O for them.

A token holder can also create any number of CSRs, and must not be able to use up the account's quota of EC2 calls. So
the evidence comes from the cheapest source first: caches, then STS, then EC2.

With the setting ``admission: attested``, an instance also proves its identity: its CSR carries a signed
GetCallerIdentity request, which STS verifies. ``AdmissionHealth`` monitors the AWS services that this depends on.
"""

import threading
from collections import deque
from collections.abc import Callable, Iterable
from datetime import datetime, timedelta
from functools import lru_cache
from typing import Final

import structlog
from msgspec.structs import replace

from agent.aws.ec2 import Ec2
from agent.aws.errors import AwsError
from agent.core.admission.client_certificates import (
    EC2_VISIBILITY_SECONDS,
    INSTANCE_ID_PATTERN,
    CsrEvidence,
    CsrVerdict,
    defer,
    deny,
    is_key_already_certified,
    node_name_of,
    requested_node_name,
    requires_attestation,
    review,
    review_without_aws,
    why_signature_time_invalid,
)
from agent.core.admission.serving_certificates import is_from_kubelet, review_serving
from agent.daemon.instance_poller import InstanceListing
from agent.daemon.watches import BOOTSTRAP_TOKENS, CLAIMS, CSRS, NODES
from agent.join.sts_caller_identity import CallerVerifier, SignatureRejected, read_signature
from agent.join.userdata import includes_identity_proof
from agent.kube.watch_cache import WatchCache
from agent.model import names
from agent.model.ec2 import Instance, NodeClass
from agent.model.inputs.snapshot import ClusterIdentity
from agent.model.kubernetes import CertificateRequest

log = structlog.get_logger(__name__)

MAX_UNLISTED_LOOKUPS: Final = 10
"""How many names that are missing from the cached instance list may be looked up in EC2 per ``_LOOKUP_WINDOW``."""
_LOOKUP_WINDOW: Final = timedelta(seconds=10)

STS_PROBE_SECONDS: Final = 30.0
"""How often ``AdmissionHealth.probe`` runs."""
ROLES_POLL_SECONDS: Final = 5.0
"""How often to check for new instance profiles. IAM is asked about each only every few minutes."""
_PROBE_ATTEMPTS: Final = 3
"""How many calls to STS in a row must fail to count as an outage."""
_FIRST_PROBE_TIMEOUT_SECONDS: Final = 60.0


class CsrReviewer:
    """Reviews CSRs. If AWS does not respond, a review raises ``AwsError``, and the caller repeats it later.

    Reviews run in parallel, but the executor never runs two for the same node name at once.
    """

    def __init__(
        self,
        cache: WatchCache,
        ec2: Ec2,
        cluster: ClusterIdentity,
        node_name: str,
        clock: Callable[[], datetime],
        callers: CallerVerifier | None = None,
        *,
        attested_only: bool = False,
        listing: Callable[[], InstanceListing] = lambda: InstanceListing(None, None),
    ) -> None:
        """Create a reviewer.

        Args:
            cache: The watch cache of Kubernetes objects.
            ec2: The EC2 client.
            cluster: The cluster whose instances may join.
            node_name: How nodes are named: "instance-id" or "private-dns".
            clock: Returns the current time.
            callers: Verifies identities with STS. Pass it only with ``admission: attested``.
            attested_only: Whether to deny instances that cannot prove their identity.
            listing: Returns the daemon's cached list of instances.
        """
        self._cache = cache
        self._ec2 = ec2
        self._cluster = cluster
        self._node_naming = node_name
        self._clock = clock
        self._verifier = callers
        self._attested_only = attested_only
        self._get_listing = listing
        self._lock = threading.Lock()
        self._approved_uids: frozenset[str] = frozenset()
        """The CSRs that this process has approved, but that the cache still shows as pending."""
        self._lookup_times: deque[datetime] = deque(maxlen=MAX_UNLISTED_LOOKUPS)

    def __call__(self, request: CertificateRequest) -> CsrVerdict:
        """Review a CSR, and return the verdict."""
        # A kubelet that has already joined asks for its serving certificate.
        if is_from_kubelet(request):
            instance = self._find_instance(requested_node_name(request), self._get_listing())
            return review_serving(request, instance, self._cluster)

        verdict = review_without_aws(request, self._cached_evidence())
        if verdict is None:  # the verdict depends on the instance
            verdict = self._review_instance(request)

        # Remember an approval until the cache shows it, so that no second CSR for the node is approved meanwhile.
        with self._lock:
            pending_uids = {csr.meta.uid for csr in self._cache.items(CSRS) if not csr.decided}
            self._approved_uids &= pending_uids
            if verdict.decision == "approve":
                self._approved_uids |= {request.meta.uid}
        return verdict

    def _review_instance(self, request: CertificateRequest) -> CsrVerdict:
        """Find the instance that a client CSR names, and return the verdict on the CSR.

        The cached instance list is enough for a denial. Before an approval, the instance is read again from EC2.
        """
        node_name = requested_node_name(request)
        listing = self._get_listing()
        listed = self._find_instance(node_name, listing)
        if listed is None:
            if _is_listing_conclusive(request, listing):
                return self._review_against(request, None)
            if not self._try_acquire_lookup():
                return defer(f"Joinery has not found instance {node_name} in EC2 yet, and will check again shortly")
            return self._review_against(request, self._fetch_instance(node_name))

        # An instance that was launched moments ago is listed without its profile, so the list cannot decide.
        if listed.alive and not listed.instance_profile:
            return self._review_against(request, self._ec2.get_instance(listed.id))

        verdict = self._review_against(request, listed)
        if verdict.decision != "approve":
            return verdict
        current = self._ec2.get_instance(listed.id)
        return verdict if current == listed else self._review_against(request, current)

    def _review_against(self, request: CertificateRequest, instance: Instance | None) -> CsrVerdict:
        """Return the verdict on a CSR. ``instance`` is the instance that it names, or None if there is none."""
        needs_proof = self._verifier is not None and requires_attestation(
            request, instance, attested_only=self._attested_only
        )
        # ``awaits_attestation`` relaxes two checks, so with it, an approval is valid only after the proof below.
        evidence = replace(self._cached_evidence(), machine=instance, awaits_attestation=needs_proof)
        verdict = review(request, evidence)
        # STS is called only for a CSR that has passed every other check.
        if verdict.decision != "approve" or instance is None or self._verifier is None or not needs_proof:
            return verdict
        # A key that already has a certificate needs no second proof.
        if is_key_already_certified(request, evidence.requests):
            return verdict
        denial_message = _verify_sender(request, instance, self._verifier)
        return deny(request, denial_message) if denial_message else verdict

    def _cached_evidence(self) -> CsrEvidence:
        """Return the evidence for a review from the caches alone. It does not include the instance."""
        return CsrEvidence(
            now=self._clock(),
            cluster=self._cluster,
            token_ids=frozenset(token.id for token in self._cache.items(BOOTSTRAP_TOKENS)),
            machine=None,
            nodes=self._cache.items(NODES),
            claims=self._cache.items(CLAIMS),
            requests=self._cache.items(CSRS),
            approved=self._approved_uids,
            node_naming=self._node_naming,
        )

    def _find_instance(self, node_name: str, listing: InstanceListing) -> Instance | None:
        """Return the listed instance with this node name, or None.

        Several instances can match, because EC2 reuses private DNS names. One that is alive is preferred then.
        """
        instances = listing.instances or ()
        matches = (instance for instance in instances if node_name_of(instance, self._node_naming) == node_name)
        return max(matches, key=lambda instance: instance.alive, default=None)

    def _try_acquire_lookup(self) -> bool:
        """Return whether the rate limit allows one more EC2 lookup of an unlisted name, and count the lookup if so."""
        now = self._clock()
        with self._lock:
            if len(self._lookup_times) == MAX_UNLISTED_LOOKUPS and now - self._lookup_times[0] < _LOOKUP_WINDOW:
                return False
            self._lookup_times.append(now)
            return True

    def _fetch_instance(self, node_name: str) -> Instance | None:
        """Ask EC2 for the instance with this node name, which is an instance ID or a private DNS name."""
        if INSTANCE_ID_PATTERN.fullmatch(node_name):
            return self._ec2.get_instance(node_name)
        return self._find_instance(node_name, InstanceListing(None, self._ec2.list_instances()))


def _is_listing_conclusive(request: CertificateRequest, listing: InstanceListing) -> bool:
    """Return whether the instance list is recent enough that it must include the sender of the CSR.

    EC2 shows new instances late, so the list must have been read over ``EC2_VISIBILITY_SECONDS`` after the CSR was
    created.
    """
    created_at = request.meta.created_at
    if listing.instances is None or listing.at is None or created_at is None:
        return False
    return listing.at - created_at > timedelta(seconds=EC2_VISIBILITY_SECONDS)


def _verify_sender(request: CertificateRequest, instance: Instance, verifier: CallerVerifier) -> str:
    """Check with STS that this instance sent the CSR. Return "" if it did, otherwise the reason for a denial."""
    signature = read_signature(request.meta.annotations.get(names.CALLER_IDENTITY, ""))
    if signature is None:
        return (
            f"its annotation {names.CALLER_IDENTITY} is missing or malformed, so Joinery cannot verify that instance "
            f"{instance.id} sent it"
        )
    if time_error := why_signature_time_invalid(request, signature.date):
        return time_error
    try:
        caller = verifier.signer_arn(signature, request.public_key)
    except SignatureRejected as error:
        return (
            f"AWS STS rejected its proof of identity ({error}), so Joinery cannot verify that instance {instance.id} "
            "sent it"
        )
    return verifier.why_not_instance(caller, instance)


class AdmissionHealth:
    """Monitors the AWS services that ``admission: attested`` needs, so that no instance is launched that cannot join.

    STS verifies each instance's signature. IAM reports the role of each instance profile.
    """

    def __init__(self, callers: CallerVerifier, *, attested_only: bool) -> None:
        self._verifier = callers
        self._attested_only = attested_only
        self._sts_error = ""
        """The first error of the current STS outage, or "" if STS responds."""
        self._probed = threading.Event()
        """Set once the first probe has finished."""
        self._can_prove_identity = lru_cache(maxsize=256)(includes_identity_proof)
        """Returns whether a rendered userData signs its CSR. Cached, because every cycle asks."""

    def probe(self, wake: Callable[[], None]) -> bool:
        """Make a test call to STS, and return whether it responded. Calls ``wake`` if an outage has begun or ended."""
        error = self._call_sts()
        # An outage keeps its first message, so that the EC2NodeClasses' statuses are not written again and again.
        if bool(error) != bool(self._sts_error):
            self._sts_error = error
            if error:
                log.warning("admission.unavailable", error=error)
            else:
                log.info("admission.available")
            wake()
        self._probed.set()
        return not error

    def _call_sts(self) -> str:
        """Return "" as soon as a test call succeeds, or the last error if all attempts fail."""
        last_error = ""
        for _ in range(_PROBE_ATTEMPTS):
            try:
                self._verifier.probe()
            except AwsError as error:
                last_error = str(error)
            else:
                return ""
        return last_error

    def wait_for_first_probe(self) -> None:
        """Wait up to a minute for the first probe of STS to finish, so that no node is launched before it."""
        self._probed.wait(_FIRST_PROBE_TIMEOUT_SECONDS)

    def refresh_roles(self, classes: Iterable[NodeClass], instances: Iterable[Instance] | None) -> None:
        """Ask IAM for the role of each instance profile in use, so that it is cached before an instance joins."""
        profiles = {instance.instance_profile for instance in instances or () if instance.alive}
        profiles.update(node_class.instance_profile for node_class in classes)
        self._verifier.roles.refresh(profiles)

    def why_inadmissible(self, profile: str, user_data: str) -> str:
        """Return why instances with this instance profile and userData would be denied, or "" if they can join."""
        if not self._can_prove_identity(user_data):
            if self._attested_only:
                return (
                    "instances of this EC2NodeClass cannot prove their identity, because their userData does not "
                    "sign the kubelet's certificate request with the instance's IAM role. The setting attestedOnly "
                    "requires that proof, so they could not join"
                )
            return ""  # they are exempt from the proof, so they need neither STS nor IAM
        if self._sts_error:
            return f"no instance can join while STS does not respond: {self._sts_error}"
        role_problem = self._verifier.why_waiting_for_iam(profile)
        return f"its instances cannot join: {role_problem}" if role_problem else ""
