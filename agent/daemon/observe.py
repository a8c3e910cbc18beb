"""Builds each cycle's snapshot from the caches, the last listing of EC2, the resolved classes and the memory."""

from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime

from agent.core.provisioning.node_overlays import apply_overlays
from agent.core.scheduling.default_spread import DefaultSpread
from agent.daemon.buffers import CapacityBuffers
from agent.daemon.classes import Classes
from agent.daemon.default_spread import spread_pods
from agent.daemon.kinds import counted_devices, watched_requests, with_min_counts
from agent.daemon.machines import Machines
from agent.daemon.market import Market
from agent.kube.cache import Cache
from agent.model.actions import ClaimDraft
from agent.model.baking import Baking
from agent.model.kubernetes import NodeClaim
from agent.model.plan import Approvals, Cluster, DecisionSettings, Memory, Snapshot

STALE_SECONDS = 120.0
"""Objects of a kind are too old to act on if the API server has not reported on it for this long."""


class NotYet(Exception):  # noqa: N818 - a state, not a fault
    """No snapshot can be built yet; the text gives the reason."""


@dataclass(frozen=True, slots=True)
class Observer:
    """Builds snapshots from the daemon's caches."""

    cache: Cache
    machines: Machines
    market: Market
    classes: Classes
    buffers: CapacityBuffers
    cluster: Cluster
    limits: DecisionSettings
    busy: Callable[[], tuple[str, ...]]
    drafts: Callable[[], tuple[ClaimDraft, ...]]
    default_spread: DefaultSpread = field(default_factory=dict)
    dry_run: bool = False
    baking: Callable[[], Baking | None] = field(default=lambda: None)

    def snapshot(self, now: datetime, seed: str, memory: Memory) -> Snapshot:
        """Return the current snapshot. Its ``provision`` is set only if enough is known to buy nodes.

        Raises:
            NotYet: something has not been read, or is stale; deciding from half a view would do harm.
        """
        self._require_complete_view()
        if (requests := watched_requests(self.cache, observing=self.dry_run)) is None:
            raise NotYet("the ProvisioningRequests have not been read yet")
        classes, pools = self.classes.models(), self.cache.items("nodepools")
        known = apply_overlays(self.market.instance_types(classes), pools, self.cache.items("nodeoverlays"))
        look = self.machines.view()
        snapshot = Snapshot(
            now=now,
            cluster=self.cluster,
            limits=self.limits,
            seed=seed,
            provision=self.market.ready() and not any(node_class.resolving for node_class in classes),
            pods=spread_pods(self.cache, self.default_spread),
            nodes=self.cache.items("nodes"),
            claims=self._claims_with_drafts(now),
            pools=pools,
            classes=classes,
            instance_types=known.instance_types,
            overlays=known.overlays,
            buffers=self.buffers.models(),
            requests=requests,
            baking=self.baking(),
            machines=look.machines,
            machines_at=look.at,
            reservations_at=self.classes.reservations_at(),
            pdbs=self.cache.items("poddisruptionbudgets"),
            daemonsets=self.cache.items("daemonsets"),
            jobs={job.meta.uid: job for job in self.cache.current("jobs", STALE_SECONDS)},
            attachments=self.cache.items("volumeattachments"),
            volumes=self.cache.items("persistentvolumes"),
            volume_claims=self.cache.items("persistentvolumeclaims"),
            storage_classes=self.cache.items("storageclasses"),
            attach_limits=self.cache.items("csinodes"),
            namespaces={n.meta.name: n.meta.labels for n in self.cache.items("namespaces")},
            certificate_requests=self.cache.items("certificatesigningrequests"),
            token_ids=tuple(sorted(t.id for t in self.cache.items("tokens"))),
            busy=self.busy(),
            approvals=next(iter(self.cache.items("approvals")), Approvals()),
            memory=memory,
        )
        return counted_devices(with_min_counts(snapshot, self.cache), self.cache, STALE_SECONDS)

    def _require_complete_view(self) -> None:
        """Raise ``NotYet`` if a needed kind is unread or stale, or a NodeClaim is unreadable."""
        if not self.cache.synced():
            raise NotYet("the objects of the cluster have not all been read yet")
        if not self.buffers.is_known:
            raise NotYet("the CapacityBuffers have not been read yet")
        if unread := self.cache.unreadable("nodeclaims"):
            raise NotYet(f"NodeClaims {', '.join(unread)} cannot be read, so their instances would look lost")
        if stale := self.cache.stale(STALE_SECONDS):
            raise NotYet(f"the API server has not reported on {', '.join(stale)} for {STALE_SECONDS:.0f} s")

    def _claims_with_drafts(self, now: datetime) -> tuple[NodeClaim, ...]:
        """Return the claims, including those still being created, so that no node is bought twice."""
        claims: tuple[NodeClaim, ...] = self.cache.items("nodeclaims")
        known = {c.name for c in claims}
        return claims + tuple(draft.claim(now) for draft in self.drafts() if draft.name not in known)
