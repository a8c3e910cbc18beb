"""Holds the facts and the planned actions that all baking decisions of one cycle share.

A *bake* makes an AMI from the disk of a *builder* instance, and a *test node* then boots that image. ``image_baking``
creates one ``BakingCycle`` for each decision, and passes it to the other modules of this package.
"""

from collections.abc import Iterable
from datetime import datetime
from functools import cached_property
from typing import Final

from msgspec.structs import replace

from agent.core.lifecycle.image_bakes import builder_capacity
from agent.core.provisioning.limits import LimitTracker
from agent.core.provisioning.scheduler_input import build_scheduling_input
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.state.cluster import ClusterState
from agent.model.actions import Action, Launch, LaunchBuilder
from agent.model.baking.inventory import BakingState
from agent.model.baking.records import BakeState, read_bake_records
from agent.model.ec2 import NodeClass
from agent.model.kubernetes import NodeClaim, Pod

_CLUSTER_LIMIT_CODES: Final = frozenset({"MaxNodes", "MaxPricePerHour"})


class BakingCycle:
    """The input of one cycle's baking decisions. They append their results to ``actions`` and ``wake_times``."""

    def __init__(self, cluster: ClusterState, baking: BakingState, scheduled: SchedulingResult) -> None:
        self.cluster: Final = cluster
        self.baking: Final = baking
        """What EC2 has listed for baking, such as images and quotas, and the state of each class."""
        self.scheduled: Final = scheduled
        """What this cycle has decided for pods."""
        self.now: Final = cluster.snapshot.now
        self.has_ec2_listings: Final = baking.fault is None and cluster.snapshot.instances is not None
        """Whether EC2 has listed both images and instances. Only then is it known that a missing one is gone."""
        self.pods_hit_cluster_limit: Final = _has_pod_blocked_by_cluster_limit(scheduled)
        self.test_claims: Final = [claim for claim in cluster.snapshot.claims if claim.tested_image]
        """The NodeClaims of the test nodes of all classes."""
        self.open_bakes: Final = _open_bake_ids(cluster.snapshot.classes)
        """The bakes whose end is not stored yet. Their builders are kept, so that a failure's reason is not lost."""

        self.actions: list[Action] = []
        self.wake_times: list[datetime] = []
        """The times at which the decisions would change even if nothing else happened."""

    def wake_at(self, time: datetime) -> None:
        """Ask for another decision at that time, unless it has already come."""
        if time > self.now:
            self.wake_times.append(time)

    @property
    def has_launch(self) -> bool:
        """Whether a builder or a test node has been planned in this cycle so far."""
        return any(isinstance(action, LaunchBuilder | Launch) for action in self.actions)

    def is_launching_builder(self, class_name: str) -> bool:
        """Return whether the launch of a builder for the class is still being carried out."""
        return builder_capacity.BUILDER_BUSY_PREFIX + class_name in self.cluster.snapshot.busy

    @cached_property
    def _placed_pods(self) -> list[Pod]:
        """The pending pods for which this cycle has found a node."""
        placed_keys = {placement.pod for placement in self.scheduled.placements}
        return [pod for pod in self.cluster.snapshot.pods if not pod.node_name and pod.key in placed_keys]

    @cached_property
    def limit_tracker(self) -> LimitTracker:
        """What counts against the limits, including this cycle's launches for pods, but not those in ``actions``.

        Test nodes count only against the cluster-wide limits, and not against those of their pools.
        """
        return LimitTracker.of(replace(build_scheduling_input(self.cluster, ()), decided=self.scheduled))

    def may_block_pods(self, test_claim: NodeClaim) -> bool:
        """Return whether a pod may be waiting because of the test node."""
        return (
            self._may_skew_spread(test_claim)
            or self._uses_needed_quota(test_claim)
            or self.pods_hit_cluster_limit
            or not self.limit_tracker.fits_pool_limits(test_claim)  # it gets only what the pool's other nodes leave
        )

    def _may_skew_spread(self, test_claim: NodeClaim) -> bool:
        """kube-scheduler's topology spread counts a test node as an empty domain, which can keep pods off others.

        Such a pod looks placed here: Joinery has found a node for it, to which kube-scheduler does not bind it.
        """
        has_joined = self.cluster.node_of(test_claim) is not None
        return has_joined and any(_spread_counts_tainted_nodes(pod) for pod in self._placed_pods)

    def _uses_needed_quota(self, test_claim: NodeClaim) -> bool:
        instance = self.cluster.instance_of_claim(test_claim)
        return instance is not None and bool(builder_capacity.quota_errors_caused_by(self.cluster, instance))


def _has_pod_blocked_by_cluster_limit(scheduled: SchedulingResult) -> bool:
    """Return whether maxNodes or maxPricePerHour keeps a pod from getting a node."""
    for failure in scheduled.failures:
        for _, reason in failure.reasons:
            if reason.code in _CLUSTER_LIMIT_CODES:
                return True
    return False


def _open_bake_ids(node_classes: Iterable[NodeClass]) -> set[str]:
    bake_ids: set[str] = set()
    for node_class in node_classes:
        records = read_bake_records(node_class.meta.annotations).values()
        bake_ids.update(record.bake for record in records if record.state is BakeState.RUNNING)
    return bake_ids


def _spread_counts_tainted_nodes(pod: Pod) -> bool:
    """Return whether the pod has a required topology spread that also counts nodes which it does not tolerate."""
    return any(spread.hard and not spread.honor_taints for spread in pod.spread)
