"""Acts on EC2's interruption notices at once, because a spot instance gets only two minutes' warning.

A notice is recorded in annotations on the instance's NodeClaim. If time is short, the node is also tainted. The next
cycle of the control loop sees the annotations, launches a replacement and drains the node. The package's docstring
lists the kinds of notices.

A notice may arrive several times, so applying it twice must be harmless. The ``Fenced`` exception means that this
process may no longer write.
"""

import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from concurrent.futures import Executor
from contextlib import suppress
from datetime import timedelta
from typing import Final

import structlog
from msgspec.structs import replace

from agent.aws.errors import AwsError
from agent.aws.interruptions import (
    InterruptionKind,
    InterruptionNotice,
)
from agent.core.disruption.rebalance_recommendations import REBALANCE
from agent.core.disruption_blockers.data_blockers import find_data_blocker
from agent.core.state import node_health
from agent.core.state.cluster import ClusterState, missing_ownership_tags
from agent.core.state.node_disruptions import SPOT_NOTICE
from agent.daemon.act.disrupting import record_interruption
from agent.daemon.act.effect_registry import EffectContext, Fenced
from agent.daemon.interruption_annotations import missing_annotations
from agent.daemon.observe import STALE_SECONDS
from agent.daemon.watches import CLAIMS, NODES
from agent.kube.errors import KubeError, Retryable
from agent.model import names
from agent.model.ec2 import CapacityError, Instance
from agent.model.inputs.action_result import ActionResult
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Node, NodeClaim
from agent.model.names import InstanceId
from agent.model.reasons import Reason
from agent.model.target_groups import target_groups_in
from agent.settings import Settings
from agent.snapshot.builder import build_snapshot
from agent.snapshot.watched_kinds import (
    BUDGETS,
    DISPOSABLE_ANNOTATION_KINDS,
    LONGHORN_REPLICAS,
    PODS,
    SERVICES,
    STORAGE_CLASSES,
    VOLUME_CLAIMS,
    VOLUMES,
)
from agent.thread_progress import record_progress

log = structlog.get_logger(__name__)

_AVOID_AFTER_REBALANCE: Final = timedelta(hours=1)
"""How long an offering is avoided after a rebalance recommendation. That risk outlasts a shortage, and a node launched
there soon would be replaced again.
"""
_WRITE_ATTEMPTS: Final = 3
"""How often to try an API server that does not respond. After that, SQS redelivers the message."""
_WRITE_RETRY_SECONDS: Final = 0.5

_RECLAIM_KINDS: Final[frozenset[InterruptionKind]] = frozenset({"spot", "reservation"})
"""EC2 is about to take the instance, which works until then."""
_SHORTAGE_KINDS: Final = _RECLAIM_KINDS | {"rebalance"}
"""EC2 is short of capacity for the instance's offering."""
_EARLY_WARNING_KINDS: Final[frozenset[InterruptionKind]] = frozenset({"scheduled", "rebalance"})
"""There is enough time to leave the taint to the control loop."""
_BLOCKABLE_KINDS: Final[frozenset[InterruptionKind]] = frozenset({"state", "impaired"})
"""The instance is stopped or impaired, and can be kept. The other kinds announce what EC2 will do regardless."""


class NoticeApplier:
    """Applies interruption notices to the NodeClaims and nodes of their instances."""

    def __init__(self, context: EffectContext, settings: Settings, pool: Executor) -> None:
        self._context = context
        self._settings = settings
        self._pool = pool

    def apply(self, notices: Iterable[InterruptionNotice]) -> set[InstanceId]:
        """Apply the notices to their NodeClaims in parallel, and return the instances for which that failed."""
        notices_by_instance: defaultdict[InstanceId, list[InterruptionNotice]] = defaultdict(list)
        for notice in notices:
            notices_by_instance[notice.instance].append(notice)
        claims = self._claims_by_instance(notices_by_instance)

        def apply_to(instance_id: InstanceId) -> bool:
            return self._apply_notices(claims[instance_id], notices_by_instance[instance_id])

        results = self._pool.map(apply_to, claims)
        failed_ids: set[InstanceId] = set()
        for instance_id, is_applied in zip(claims, results, strict=True):
            record_progress()  # this thread only waits for the workers, so the health check would think that it hangs
            if not is_applied:
                failed_ids.add(instance_id)
        return failed_ids

    def _claims_by_instance(self, instance_ids: Collection[InstanceId]) -> dict[InstanceId, NodeClaim]:
        """Return the NodeClaim of each instance.

        An instance is left out if it has no NodeClaim, or if its EC2 tags show that it is somebody else's.
        """
        context = self._context
        claims = context.cache.items(CLAIMS)
        by_recorded_id = {instance_id_of(claim.provider_id): claim for claim in claims if claim.provider_id is not None}
        by_uid = {claim.uid: claim for claim in claims}
        listed = context.instance_poller.view().instances
        is_ec2_readable = listed is not None
        listed_by_id = {instance.id: instance for instance in listed or ()}

        matches: dict[InstanceId, NodeClaim] = {}
        for instance_id in instance_ids:
            claim = by_recorded_id.get(instance_id)
            instance = listed_by_id.get(instance_id)
            if claim is not None and instance is None and is_ec2_readable:
                # If EC2 does not respond, trust the instance ID that is recorded on the NodeClaim.
                with suppress(AwsError):
                    instance = context.ec2.get_instance(instance_id)

            if instance is not None and self._is_foreign(instance, claim):
                continue
            # Just after a launch, the NodeClaim has no provider ID yet, but the instance's tag names the NodeClaim.
            if claim is None and instance is not None and instance.claim_uid is not None:
                claim = by_uid.get(instance.claim_uid)
            if claim is not None:
                matches[instance_id] = claim
        return matches

    def _is_foreign(self, instance: Instance, claim: NodeClaim | None) -> bool:
        """Return whether the instance is somebody else's. ``claim`` is the NodeClaim that records its ID, if any."""
        cluster = self._context.cluster
        if instance.is_ours(cluster.name, cluster.uid):
            return False
        # ``missing_ownership_tags`` is empty for an instance whose tags name another owner.
        has_only_lost_tags = claim is not None and missing_ownership_tags(instance, cluster)
        return not has_only_lost_tags

    def _apply_notices(self, claim: NodeClaim, notices: Sequence[InterruptionNotice]) -> bool:
        """Apply all notices to one NodeClaim, retrying after temporary API errors. Return whether all were applied."""
        for attempt in range(1, _WRITE_ATTEMPTS + 1):
            try:
                for notice in notices:
                    # The previous notice or attempt may have changed the NodeClaim.
                    current_claim = self._context.cache.get(CLAIMS, claim.name) or claim
                    self._apply_notice(current_claim, notice)
            except Fenced:
                return False
            except KubeError as error:
                log.warning("interruption.failed", claim=claim.name, error=str(error))
                if not isinstance(error, Retryable) or attempt == _WRITE_ATTEMPTS:
                    return False
                time.sleep(_WRITE_RETRY_SECONDS)
            else:
                return True
        return False

    def _apply_notice(self, claim: NodeClaim, notice: InterruptionNotice) -> None:
        """Start the disruption of a node, or only publish an Event if the notice must not disrupt it."""
        node = self._node_of(claim, notice.instance)
        if notice.kind == "rebalance" and self._settings.rebalance_recommendation == "report":
            log.info("interruption.recommended", claim=claim.name, instance=notice.instance)
            if node is not None:
                self._context.events.publish("Node", node.name, _event_reason(notice), uid=node.meta.uid, warning=False)
            return

        if blocker := self._disruption_blocker(claim, node, notice):
            if notice.kind == "impaired":
                # The NodeClaim is not annotated, so the control loop has to be told about the failed check.
                self._context.learn(ActionResult(failed_check=(claim.uid, self._context.clock())))
            if node is not None:
                reason = Reason("DisruptionBlocked", f"{notice.message}, but {blocker}")
                self._context.events.publish("Node", node.name, reason, uid=node.meta.uid)
            return

        self._start_disruption(claim, node, notice)

    def _start_disruption(self, claim: NodeClaim, node: Node | None, notice: InterruptionNotice) -> None:
        """Annotate the NodeClaim, taint the node if time is short, and publish an Event."""
        annotations = missing_annotations(claim, notice, self._context.clock())
        is_new_notice = bool(annotations)
        if is_new_notice:
            self._avoid_offering(claim, notice)
            log.info(
                "interruption", claim=claim.name, instance=notice.instance, notice=notice.kind, message=notice.message
            )

        is_urgent = notice.kind not in _EARLY_WARNING_KINDS
        # A repeated notice may still have to add the taint, if an earlier attempt failed after annotating.
        if is_new_notice or (is_urgent and claim.meta.deleted_at is None):
            # With more time than a spot notice gives, the taint is left to the control loop.
            has_time = notice.ends is not None and notice.ends - self._context.clock() > SPOT_NOTICE
            node_to_taint = node if is_urgent and not has_time else None
            # A reclaimed instance still works, so its drain decides when load balancers stop using it.
            stays_in_load_balancers = notice.kind in _RECLAIM_KINDS and self._may_be_load_balancer_target(claim)
            record_interruption(
                self._context, claim, node_to_taint, annotations, stays_in_load_balancers=stays_in_load_balancers
            )

        if is_new_notice and node is not None and not notice.is_over:
            self._context.events.publish("Node", node.name, _event_reason(notice), uid=node.meta.uid)

    def _may_be_load_balancer_target(self, claim: NodeClaim) -> bool:
        """Return whether load balancers may send traffic to the node. False if ``loadBalancerSeconds`` is 0."""
        if not self._settings.for_decisions.load_balancer_seconds:
            return False
        services = self._context.cache.items(SERVICES.key)
        return bool(target_groups_in(claim.meta)) or any(service.has_node_port for service in services)

    def _disruption_blocker(self, claim: NodeClaim, node: Node | None, notice: InterruptionNotice) -> str:
        """Return why the node must not be removed despite the notice, or "" if it may be."""
        if notice.kind not in _BLOCKABLE_KINDS:
            return ""
        # Removing a stopped instance that has no node is not a repair, so do-not-repair does not prevent it.
        is_repair = notice.kind == "impaired" or node is not None
        if is_repair and node_health.has_do_not_repair(claim, node):
            return f'it is annotated {names.DO_NOT_REPAIR}: "true"'

        if node is None:
            # An instance powers off when it fails to join. The next cycle records that as a failed join.
            has_failed_to_join = notice.kind == "state" and not claim.is_true("Registered")
            return "it has not joined" if has_failed_to_join or claim.is_adopted_without_node else ""

        has_drain_begun = claim.meta.deleted_at is not None and node.is_disrupted
        if has_drain_begun:
            return ""
        # Some blockers, such as data on the node's disks, apply even to a dead node.
        blocker = find_data_blocker(self._partial_cluster_state(claim), node, is_dead=True)
        return blocker.message if blocker is not None else ""

    def _partial_cluster_state(self, claim: NodeClaim) -> ClusterState:
        """Return a view of the cluster with only this NodeClaim and the kinds that disruption blockers depend on."""
        context = self._context
        kinds = (PODS, BUDGETS, VOLUMES, VOLUME_CLAIMS, STORAGE_CLASSES, *DISPOSABLE_ANNOTATION_KINDS)
        objects = {kind: context.cache.items(kind.key) for kind in kinds}
        objects[LONGHORN_REPLICAS] = context.cache.current(LONGHORN_REPLICAS.key, STALE_SECONDS)
        base = Snapshot(context.clock(), context.cluster, self._settings.for_decisions)
        # Blockers need neither instance types nor default spread constraints.
        snapshot = build_snapshot(base, objects.get, lambda _classes: {}, {})
        return ClusterState.of(replace(snapshot, claims=(claim,)))

    def _node_of(self, claim: NodeClaim, instance_id: InstanceId) -> Node | None:
        """Return the NodeClaim's node, or None if it is missing, has another provider ID or is a control-plane node.

        The node is looked up by name, because the name was verified when its certificate was approved. A node could
        forge its other fields.
        """
        node = self._context.cache.get(NODES, claim.node_name or instance_id)
        if node is None or node.provider_id != claim.provider_id or names.CONTROL_PLANE in node.meta.labels:
            return None
        return node if isinstance(node, Node) else None

    def _avoid_offering(self, claim: NodeClaim, notice: InterruptionNotice) -> None:
        """If the notice signals a shortage, mark the node's offering as unavailable, so its replacement avoids it."""
        labels = claim.meta.labels
        if notice.kind not in _SHORTAGE_KINDS or names.INSTANCE_TYPE not in labels:
            return

        avoid_for = timedelta(seconds=self._context.capacity_error_seconds)
        if notice.kind == "rebalance":
            avoid_for = max(_AVOID_AFTER_REBALANCE, avoid_for)
        capacity_error = CapacityError(
            capacity_type="reserved" if notice.kind == "reservation" else "spot",
            until=self._context.clock() + avoid_for,
            instance_type=labels[names.INSTANCE_TYPE],
            zone=labels.get(names.ZONE, ""),
            reservation=labels.get(names.RESERVATION, ""),
            code=REBALANCE if notice.kind == "rebalance" else "Interrupted",
        )
        self._context.learn(ActionResult(capacity_errors=(capacity_error,)))


def instance_id_of(provider_id: str) -> InstanceId:
    """Return the last part of a provider ID such as ``aws:///us-east-1a/i-0123``."""
    return InstanceId(provider_id.rpartition("/")[2])


def _event_reason(notice: InterruptionNotice) -> Reason:
    return Reason("Interrupted", f"{notice.instance}: {notice.message}")
