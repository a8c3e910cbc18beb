"""Reviews certificate requests, and watches whether AWS is able to confirm the identity of joining machines.

Evidence comes from the cheapest source first: caches, then STS, then EC2. Anyone with the token can make any number of
requests, and must not be able to use up the account's quota of EC2 calls.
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
    INSTANCE_ID,
    VISIBLE_SECONDS,
    Evidence,
    Verdict,
    asked_name,
    deny,
    is_proven,
    must_prove,
    node_name_of,
    review,
    screen,
    signature_time_fault,
    wait,
)
from agent.core.admission.serving_certificates import is_from_kubelet, review_serving
from agent.daemon.instance_poller import InstanceListing
from agent.join.sts_caller_identity import Callers, NotAccepted, read_signature
from agent.join.userdata import proves_itself
from agent.kube.watch_cache import Cache
from agent.model import names
from agent.model.ec2 import Machine, NodeClass
from agent.model.kubernetes import CertificateRequest
from agent.model.plan import Cluster

UNLISTED_LOOKUPS: Final = 10
UNLISTED_WINDOW: Final = timedelta(seconds=10)
"""In this time EC2 is asked about at most ``UNLISTED_LOOKUPS`` names that are not in the daemon's instance list."""

log = structlog.get_logger(__name__)

PROBE_SECONDS: Final = 30.0
ROLES_SECONDS: Final = 5.0
"""How often to check for new instance profiles. IAM is asked about each only every few minutes."""
_ATTEMPTS: Final = 3
"""How many probes in a row must fail to count as an outage."""
_FIRST_PROBE_SECONDS: Final = 60.0


class Admission:
    """Reviews the certificate requests of machines. If AWS does not answer, a review raises ``AwsError``.

    The caller then repeats the review later.
    """

    def __init__(
        self,
        cache: Cache,
        ec2: Ec2,
        cluster: Cluster,
        node_name: str,
        clock: Callable[[], datetime],
        callers: Callers | None = None,
        *,
        attested_only: bool = False,
        listing: Callable[[], InstanceListing] = lambda: InstanceListing(None, None),
    ) -> None:
        """Create a reviewer. ``listing`` returns the daemon's latest list of instances.

        ``callers`` checks the identity of machines with STS. Pass it only if the setting ``admission`` is ``attested``.
        """
        self._cache = cache
        self._ec2 = ec2
        self._cluster = cluster
        self._node_name = node_name
        self._clock = clock
        self._callers = callers
        self._attested_only = attested_only
        self._listing = listing
        self._lock = threading.Lock()
        self._approved = frozenset[str]()
        self._lookups = deque[datetime](maxlen=UNLISTED_LOOKUPS)

    def __call__(self, request: CertificateRequest) -> Verdict:
        """Review a certificate request, and return the verdict.

        An approval is remembered until the cache shows it, so that no second request for the same node is approved
        meanwhile.
        """
        if is_from_kubelet(request):
            return review_serving(request, self._find_instance(asked_name(request), self._listing()), self._cluster)
        verdict = screen(request, self._cached_evidence()) or self._review_instance(request)
        with self._lock:
            pending = {r.meta.uid for r in self._cache.items("certificatesigningrequests") if not r.decided}
            self._approved &= pending
            if verdict.decision == "approve":
                self._approved |= {request.meta.uid}
        return verdict

    def _review_instance(self, request: CertificateRequest) -> Verdict:
        """Find the instance that a joining machine's request names, and return the verdict on the request.

        The instance is first looked up in the daemon's cached list, and read again from EC2 before any approval.
        Lookups of unlisted instances are rate-limited. If that limit is reached, the verdict is to wait.
        """
        name, look = asked_name(request), self._listing()
        listed = self._find_instance(name, look)
        if listed is None:
            if _is_list_conclusive(request, look):
                return self._review_against(request, None)
            if not self._may_look_up():
                return wait(f"{name} is not among the cluster's instances yet; asking again")
            return self._review_against(request, self._fetch_instance(name))
        # An instance that was launched moments ago is listed without its profile.
        verdict = self._review_against(request, listed) if listed.instance_profile or not listed.alive else None
        if verdict is not None and verdict.decision != "approve":
            return verdict
        fresh = self._ec2.machine(listed.id)
        return verdict if verdict is not None and fresh == listed else self._review_against(request, fresh)

    def _review_against(self, request: CertificateRequest, machine: Machine | None) -> Verdict:
        """Return the verdict on a request. ``machine`` is the instance that it names, or None if there is none.

        Some machines must prove their identity with a signed STS call. Without valid proof, they are denied.
        """
        attested = self._callers is not None and must_prove(request, machine, attested_only=self._attested_only)
        evidence = replace(self._cached_evidence(), machine=machine, attested=attested)
        verdict = review(request, evidence)
        if verdict.decision != "approve" or machine is None or self._callers is None or not attested:
            return verdict
        refusal = "" if is_proven(request, evidence.requests) else _why_unproven(request, machine, self._callers)
        return deny(request, refusal) if refusal else verdict

    def _cached_evidence(self) -> Evidence:
        """Return the evidence for a review from the caches alone. EC2 is not asked, so ``machine`` is None."""
        return Evidence(
            now=self._clock(),
            cluster=self._cluster,
            token_ids=frozenset(t.id for t in self._cache.items("tokens")),
            machine=None,
            nodes=self._cache.items("nodes"),
            claims=self._cache.items("nodeclaims"),
            requests=self._cache.items("certificatesigningrequests"),
            approved=self._approved,
            node_name=self._node_name,
        )

    def _find_instance(self, name: str, look: InstanceListing) -> Machine | None:
        """Return the listed instance with this node name, or None.

        Several instances can match, because EC2 reuses private DNS names. A living instance is preferred then.
        """
        named = (machine for machine in look.machines or () if node_name_of(machine, self._node_name) == name)
        return max(named, key=lambda machine: machine.alive, default=None)

    def _may_look_up(self) -> bool:
        """Return whether EC2 may be asked about one more unlisted name now, and count the call if so."""
        now = self._clock()
        with self._lock:
            if len(self._lookups) == UNLISTED_LOOKUPS and now - self._lookups[0] < UNLISTED_WINDOW:
                return False
            self._lookups.append(now)
            return True

    def _fetch_instance(self, name: str) -> Machine | None:
        if INSTANCE_ID.fullmatch(name):
            return self._ec2.machine(name)
        return self._find_instance(name, InstanceListing(None, self._ec2.machines()))


def _is_list_conclusive(request: CertificateRequest, look: InstanceListing) -> bool:
    """Return whether the instance list is recent enough that it must include the sender of the request.

    EC2 shows new instances late, so the list must have been read over ``VISIBLE_SECONDS`` after the request was made.
    """
    created = request.meta.created_at
    if look.machines is None or look.at is None or created is None:
        return False
    return look.at - created > timedelta(seconds=VISIBLE_SECONDS)


def _why_unproven(request: CertificateRequest, machine: Machine, callers: Callers) -> str:
    """Check with STS that this instance sent the request. Return "" if it did, otherwise the reason for a denial."""
    signature = read_signature(request.meta.annotations.get(names.CALLER_IDENTITY, ""))
    if signature is None:
        return f"it does not prove that instance {machine.id} has sent it (annotation {names.CALLER_IDENTITY})"
    if refusal := signature_time_fault(request, signature.date):
        return refusal
    try:
        caller = callers.caller(signature, request.public_key)
    except NotAccepted as error:
        return f"AWS does not accept its signature for this key and cluster: {error}"
    return callers.refusal(caller, machine)


class AdmissionHealth:
    """Watches the AWS services that are needed to verify the identity of joining machines (``admission: attested``).

    STS confirms each machine's signature. IAM reports the role of each instance profile.
    """

    def __init__(self, callers: Callers, *, attested_only: bool) -> None:
        self._callers = callers
        self._attested_only = attested_only
        self._fault = ""
        self._probed = threading.Event()
        self._proves_itself = lru_cache(maxsize=256)(proves_itself)

    def probe(self, wake: Callable[[], None]) -> bool:
        """Make a test call to STS, and return whether it answered. Calls ``wake`` if an outage has begun or ended."""
        fault = ""
        for _ in range(_ATTEMPTS):
            try:
                self._callers.probe()
            except AwsError as error:
                fault = str(error)
            else:
                fault = ""
                break
        # An outage keeps its first message, so that statuses are not written again and again.
        if bool(fault) != bool(self._fault):
            self._fault = fault
            if fault:
                log.warning("admission.unavailable", error=fault)
            else:
                log.info("admission.available")
            wake()
        self._probed.set()
        return not fault

    def wait_for_first_probe(self) -> None:
        """Wait up to a minute for the first probe of STS to finish, so that no node is bought before it."""
        self._probed.wait(_FIRST_PROBE_SECONDS)

    def learn_roles(self, classes: Iterable[NodeClass], machines: Iterable[Machine] | None) -> None:
        """Ask IAM for the role of each instance profile in use, so that it is cached before a machine joins."""
        living = (machine.instance_profile for machine in machines or () if machine.alive)
        self._callers.roles.refresh({*living, *(node_class.instance_profile for node_class in classes)})

    def obstacle(self, profile: str, user_data: str) -> str:
        """Return why machines with this instance profile and userData would be refused, or "" if they can join."""
        if not self._proves_itself(user_data):
            why = "its machines cannot prove which instance they are, and attestedOnly is set"
            return why if self._attested_only else ""
        if self._fault:
            return f"no machine can be admitted while STS does not answer: {self._fault}"
        doubt = self._callers.doubt(profile)
        return f"its machines cannot be admitted: {doubt}" if doubt else ""
