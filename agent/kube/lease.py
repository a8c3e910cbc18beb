"""A lock shared by several daemons: a ``coordination.k8s.io/v1`` Lease, acquired by compare-and-swap.

The rules are those of client-go's leader election. Expiry is judged by this process's monotonic clock alone. Another
holder's lock has expired once this process has seen the Lease unchanged for the Lease's whole duration. So neither
clock skew nor a jump of the wall clock can give the lock to two processes.

Joinery adds one thing: a holder that cannot do its work can pass the lock to a daemon that can.

1. The holder sets ``wants_successor``. Its renewals then set the Lease's ``NEXT_LEADER`` annotation to "wanted".
2. A healthy candidate calls ``volunteer``, which replaces "wanted" with its own identity.
3. The holder sees that identity in ``successor``, and calls ``release``.

So the lock is only released for a healthier daemon, and a daemon that runs alone keeps it.
"""

from collections.abc import Callable
from typing import Any, Final

import msgspec

from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.clock import Clock
from agent.kube.errors import Conflict, KubeError, NotFound
from agent.kube.running_controllers import LeaseSpec
from agent.model.names import NEXT_LEADER
from agent.model.times import format_micro_time

SUCCESSOR_WANTED: Final = "wanted"
"""The value of the ``NEXT_LEADER`` annotation until a candidate volunteers."""


class _Lease(msgspec.Struct):
    spec: LeaseSpec = LeaseSpec()


class LeaseLock:
    """A leader-election lock on a Kubernetes Lease. Only ``held`` may be called from several threads at once."""

    def __init__(
        self,
        api: KubeApi,
        namespace: str,
        name: str,
        identity: str,
        *,
        duration_seconds: int = 15,
        clock: Clock | None = None,
    ) -> None:
        self.clock = clock or Clock()
        self._api = api
        self._namespace = namespace
        self._name = name
        self._identity = identity
        self._duration_seconds = duration_seconds
        self._renew_deadline_seconds = duration_seconds * 2 / 3
        self._last_renew: float | None = None
        """The monotonic time of our last write as the holder. None before that, and once we lost or released it."""
        self._last_spec: LeaseSpec | None = None
        self._spec_changed_at = 0.0
        """The monotonic time at which we first saw ``_last_spec``. Another holder's lock expires relative to this."""
        self._lease_json: dict[str, Any] = {}
        """The whole Lease as last seen. Writes edit and resend it; its resourceVersion makes that compare-and-swap."""
        self.holder_annotations: Callable[[], dict[str, str]] = dict
        """Returns extra annotations that the holder sets on the Lease with each write. By default there are none."""
        self.holder = ""
        """The identity that holds the lock, as last seen; "" for nobody."""
        self.last_error: KubeError | None = None
        """The error of the last attempt, or None if it succeeded or merely lost to another candidate."""
        self.wants_successor = False
        """Set by the caller to ask for a successor with each renewal; see the module's docstring."""

    def try_acquire(self) -> bool:
        """Take the lock if it is free, expired or already ours, and return whether that worked. Errors give False."""
        return self._attempt(self._acquire)

    def renew(self) -> bool:
        """Extend the lock that we hold, and return whether that worked. After a failure, ``held`` may still be True."""
        return self._last_renew is not None and self._attempt(self._renew)

    def held(self) -> bool:
        """Return whether we hold the lock, meaning that we renewed it within the last two thirds of its duration.

        The daemon checks this before every action. Other contenders wait for the whole duration, so the action has at
        least a third of the duration to finish.
        """
        # Read it only once, because another thread may set it to None.
        renewed_at = self._last_renew
        return renewed_at is not None and self.clock.monotonic() <= renewed_at + self._renew_deadline_seconds

    def release(self) -> None:
        """Release the lock now, so that others need not wait for it to expire.

        Never raises. If the release fails, the lock expires by itself.
        """
        if self._last_renew is None:
            return
        self._last_renew = None
        self._attempt(self._clear_holder)

    def volunteer(self) -> None:
        """Offer to take over the lock, if the holder was asking for a successor at the last read. Never raises."""
        if self._mutable_annotations().get(NEXT_LEADER) == SUCCESSOR_WANTED:
            self._attempt(self._write_as_successor)

    def successor(self) -> str:
        """Return the identity that has volunteered to take over the lock, or "" if none has."""
        annotation = self._mutable_annotations().get(NEXT_LEADER, SUCCESSOR_WANTED)
        return "" if annotation == SUCCESSOR_WANTED else annotation

    @property
    def duration_seconds(self) -> int:
        """How long the lock lasts without a renewal."""
        return self._duration_seconds

    def pause_seconds(self) -> float:
        """Return how long to wait before the next attempt: 2/15 of the duration, plus up to 20% of jitter.

        For a Lease of 15 s, that is the retry period of 2 s that Kubernetes' own controllers use.
        """
        return self._duration_seconds * 2 / 15 * (1 + self.clock.jitter() / 5)

    def _attempt(self, operation: Callable[[], bool]) -> bool:
        """Return the operation's result, or False on an API error. Any error but Conflict goes to ``last_error``."""
        self.last_error = None
        try:
            return operation()
        except Conflict:
            # Another process wrote the Lease first. The next attempt will read its version.
            return False
        except KubeError as error:
            self.last_error = error
            return False

    def _acquire(self) -> bool:
        """Create or take the Lease, and return True. Returns False if another process holds an unexpired Lease."""
        try:
            spec = self._read()
        except NotFound:
            return self._write_as_holder(transitions=0, create=True)

        transitions = spec.lease_transitions or 0
        if spec.holder_identity == self._identity:
            return self._write_as_holder(transitions=transitions)
        if spec.holder_identity and not self._has_expired(spec):
            self._last_renew = None
            return False
        return self._write_as_holder(transitions=transitions + 1)

    def _renew(self) -> bool:
        """Renew the Lease and return True, or return False if it is no longer ours."""
        assert self._last_spec is not None  # set by the write that made us the holder
        try:
            return self._write_as_holder(transitions=self._last_spec.lease_transitions or 0)
        except Conflict:
            # The cause may be our own write whose response was lost, or a new annotation. So check the holder.
            spec = self._read()
            if spec.holder_identity == self._identity:
                return self._write_as_holder(transitions=spec.lease_transitions or 0)
            self._last_renew = None
            return False

    def _mutable_annotations(self) -> dict[str, str]:
        """Return the annotations of the Lease as last read. Changes to them go out with the next write."""
        annotations: dict[str, str] = self._lease_json.setdefault("metadata", {}).setdefault("annotations", {})
        return annotations

    def _write_as_successor(self) -> bool:
        """Write our identity into the ``NEXT_LEADER`` annotation. Returns True or raises."""
        # The spec is not changed, so this does not extend the holder's lock.
        self._mutable_annotations()[NEXT_LEADER] = self._identity
        self._replace(self._lease_json)
        return True

    def _clear_holder(self) -> bool:
        """Write the Lease without a holder. Returns True or raises."""
        spec = self._lease_json.setdefault("spec", {})
        # The shortest duration, so that no candidate waits for the released lock. The API server rejects 0.
        spec |= {"holderIdentity": "", "leaseDurationSeconds": 1, "renewTime": format_micro_time(self.clock.now())}
        self._replace(self._lease_json)
        return True

    def _has_expired(self, spec: LeaseSpec) -> bool:
        duration = spec.lease_duration_seconds or self._duration_seconds
        return self.clock.monotonic() > self._spec_changed_at + duration

    def _read(self) -> LeaseSpec:
        return self._remember_lease(self._api.get(api_paths.leases(self._namespace, self._name)))

    def _replace(self, lease: dict[str, Any]) -> None:
        """Write the Lease. Raises ``Conflict`` if it has changed since we last saw it."""
        self._remember_lease(self._api.replace(api_paths.leases(self._namespace, self._name), lease))

    def _write_as_holder(self, *, transitions: int, create: bool = False) -> bool:
        """Write the Lease with this process as its holder, and record the time of renewal. Returns True or raises."""
        # The renewal counts from before the request, so that a slow response cannot lengthen our lock.
        started_at = self.clock.monotonic()
        now = format_micro_time(self.clock.now())

        # Send back the whole object as it was read, so that other clients' fields and labels survive.
        lease = self._new_lease() if create else self._lease_json
        spec = lease.get("spec") or {}
        is_new_holder = spec.get("holderIdentity") != self._identity
        if is_new_holder:
            spec["acquireTime"] = now
        # A new holder first clears the request of its predecessor, in which it may be the volunteer itself.
        if self.wants_successor and not is_new_holder:
            # Do not overwrite a volunteer's identity.
            self._mutable_annotations().setdefault(NEXT_LEADER, SUCCESSOR_WANTED)
        else:
            self._mutable_annotations().pop(NEXT_LEADER, None)
        spec |= {
            "holderIdentity": self._identity,
            "leaseDurationSeconds": self._duration_seconds,
            "renewTime": now,
            "leaseTransitions": transitions,
        }
        lease["spec"] = spec
        if extra_annotations := self.holder_annotations():
            lease["metadata"]["annotations"] = (lease["metadata"].get("annotations") or {}) | extra_annotations

        if create:
            self._remember_lease(self._api.create(api_paths.leases(self._namespace), lease))
        else:
            self._replace(lease)
        self._last_renew = started_at
        return True

    def _new_lease(self) -> dict[str, Any]:
        return {
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": {"namespace": self._namespace, "name": self._name},
        }

    def _remember_lease(self, body: bytes) -> LeaseSpec:
        """Parse and store a Lease from the server, and return its spec. Records the time if the spec has changed."""
        try:
            spec = msgspec.json.decode(body, type=_Lease).spec
            lease_json = msgspec.json.decode(body, type=dict[str, Any])
        except msgspec.MsgspecError as error:
            raise KubeError(f"the Lease {self._namespace}/{self._name} cannot be read: {error}") from error
        # Only a change of the spec restarts the expiry timer. A changed annotation must not extend the lock.
        if spec != self._last_spec:
            self._spec_changed_at = self.clock.monotonic()
        self._last_spec = spec
        self._lease_json = lease_json
        self.holder = spec.holder_identity or ""
        return spec
