"""Tracks whether a watch is connected but delivers no changes.

Silence alone proves nothing, because the kind may just be quiet. The API server promises no bookmarks, and sends one
only if its cache of the kind has reached a newer version. With kubeadm's etcd, that happens every five seconds; with
etcd's defaults, it may take ten minutes (https://kubernetes.io/docs/reference/using-api/api-concepts/#watch-bookmarks).
Listing after every silent watch would be expensive, so ``watcher`` checks in three steps:

1. Every watch is under suspicion until it has delivered something and run to its timeout.
2. If it has not, the watcher compares a sample of the server's objects with its store before the next watch.
3. A change that the store lacks may have happened between the two watches, so the next watch gets a few seconds to
   deliver it. If it does not, the watcher reports the problem and lists the kind again.
"""

from agent.kube.clock import Clock

FULL_COMPARISON_AFTER_SECONDS = 1500.0
"""After this much silence, all objects are compared. With its defaults, etcd reports progress within 22 minutes."""


class SilenceCheck:
    """The state of the check for one kind. Only the watcher's thread changes it. All times are monotonic seconds."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.needs_comparison = False
        """Whether the last watch was cut off or silent, so that the store must be compared with the server."""
        self.is_missing_change = False
        """Whether a comparison has found a change that no watch has delivered yet."""
        self._missed_change_at: float | None = None
        """When a watch last failed to deliver such a change; None once a watch has delivered anything."""
        self._verified_at = clock.monotonic()
        """When a list, a full comparison or a watch event last showed that the store had all changes."""

    @property
    def misses_changes(self) -> bool:
        """Whether a watch has recently missed a change, and none has delivered anything since."""
        missed_at = self._missed_change_at
        return missed_at is not None and self._clock.monotonic() - missed_at < FULL_COMPARISON_AFTER_SECONDS

    def needs_full_comparison(self, now: float) -> bool:
        """Return whether to compare all objects. A sample cannot show an edit to an object outside it."""
        return self.misses_changes or now - self._verified_at > FULL_COMPARISON_AFTER_SECONDS

    def listed(self) -> None:
        """Record a new list. It brings the store up to date, but does not show that watches work again."""
        self.needs_comparison = False
        self.is_missing_change = False
        self._verified_at = self._clock.monotonic()

    def suspect_watch(self) -> None:
        """Record that a watch has been opened or has timed out, so that a comparison follows unless it ends well."""
        self.needs_comparison = True

    def watch_delivered(self) -> None:
        """Record that a watch has delivered a change or a bookmark."""
        self.is_missing_change = False
        self._missed_change_at = None
        self._verified_at = self._clock.monotonic()

    def watch_ended_well(self) -> None:
        """Record that a watch has delivered something and has run until its timeout."""
        self.needs_comparison = False

    def watch_missed_change(self) -> None:
        """Record that a watch has ended without delivering the missing change."""
        self._missed_change_at = self._clock.monotonic()

    def read_all_objects(self, started_at: float) -> None:
        """Record that a comparison has covered every object, and not just a sample."""
        self._verified_at = started_at

    def compared(self, *, found_change: bool) -> None:
        """Record the result of a comparison with the server."""
        self.needs_comparison = False
        self.is_missing_change = found_change
