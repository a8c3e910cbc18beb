"""Collects the reasons why a pod gets no node.

The scheduler only knows that some pods are left over. A cause that no NodePool can change, such as a volume on a node
that is gone, is reported alone. Otherwise there is one reason for each pool, beginning with the pool that comes closest
to suiting the pod.

A *mismatch* is a way in which a pool is not meant for a pod, such as a taint that the pod does not tolerate.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

import msgspec

from agent.core.provisioning.bin_packing.offering_index import OfferingIndex
from agent.core.provisioning.instance_type_mismatches.pods import suitable_offerings
from agent.core.provisioning.limits import LimitTracker
from agent.core.provisioning.node_templates import NodeTemplate, build_node_template, why_unusable
from agent.core.provisioning.unschedulable_reasons.pinned_pods import PinnedPodExplainer
from agent.core.provisioning.unschedulable_reasons.pool_obstacles import why_pool_launches_nothing
from agent.core.scheduling.equivalent_pods import PodGroup
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.model.kubernetes import NodePool
from agent.model.labels import LABELS_SET_AT_LAUNCH
from agent.model.names import PoolName
from agent.model.reasons import Reason

_NO_POOL: Final = ""
"""The pool name in ``SchedulingFailure.reasons`` for a reason that does not depend on any pool."""


class _Mismatches(NamedTuple):
    """The mismatches between a pool and a pod. The most decisive comes first, so that a closer pool sorts lower."""

    labels: bool
    taints: bool
    static: bool
    """The pool has a fixed number of nodes."""
    types: bool
    """None of the pool's instance types suits the pod."""

    @property
    def reported(self) -> str:
        """The value for ``Reason.mismatch``: the mismatch that is easiest to understand, or "" if there is none."""
        if self.taints:
            return "taints"
        if self.labels:
            return "labels"
        if self.static:
            return "static"
        if self.types:
            return "types"
        return ""


class _Distance(NamedTuple):
    """A sort key for pools, which is lowest for the pool that comes closest to suiting a pod."""

    mismatches: _Mismatches
    is_unusable: bool
    negated_weight: int
    pool_name: str


class _PoolReason(NamedTuple):
    """Why one pool launches no node for a pod."""

    pool_name: str
    reason: Reason
    distance: _Distance


class UnschedulableExplainer:
    """Explains, for one finished scheduling run, why pods get no node."""

    def __init__(
        self, inputs: SchedulingInput, offering_indexes: Iterable[OfferingIndex], limits: LimitTracker
    ) -> None:
        """``offering_indexes`` must cover all pools that can launch nodes now. ``limits`` includes the run's nodes."""
        self._inputs = inputs
        self._limits = limits
        self._pinned_pods = PinnedPodExplainer(inputs)
        self._template_cache: dict[PoolName, NodeTemplate] = {}
        self._offerings_by_pool: dict[PoolName, OfferingIndex] = {}
        for offerings in offering_indexes:
            for template in offerings.templates:
                self._offerings_by_pool[template.pool.name] = offerings

    def explain(self, group: PodGroup, topology_message: str | None) -> tuple[tuple[str, Reason], ...]:
        """Return why a group of equal pods gets no node, as the (pool name, reason) pairs of a ``SchedulingFailure``.

        ``topology_message`` describes the affinity or spread rule that blocks the pods, if there is one.
        """
        if (message := self._why_no_pool_can_help(group, topology_message)) is not None:
            return ((_NO_POOL, Reason("FailedScheduling", message)),)
        pool_reasons = [self._explain_pool(pool, group, topology_message) for pool in self._inputs.pools]
        pool_reasons.sort(key=lambda entry: entry.distance)
        return tuple((entry.pool_name, entry.reason) for entry in pool_reasons)

    def _why_no_pool_can_help(self, group: PodGroup, topology_message: str | None) -> str | None:
        """Return a message if the pods' device claims or their tie to one node are the cause, or if no pool exists."""
        if message := group.example.device_failure or self._pinned_pods.explain(group):
            return message
        if not self._inputs.pools:
            return topology_message or "there is no NodePool; create one that defines which nodes to launch"
        return None

    def _explain_pool(self, pool: NodePool, group: PodGroup, topology_message: str | None) -> _PoolReason:
        unusable_reason = why_unusable(pool, self._inputs)
        # Only usable pools are sure to be in ``_offerings_by_pool``.
        reason = unusable_reason or why_pool_launches_nothing(
            pool, self._offerings_by_pool[pool.name], self._limits, group, topology_message
        )
        mismatches = self._find_mismatches(pool, group)
        pool_name = str(pool.name)
        distance = _Distance(
            mismatches, is_unusable=unusable_reason is not None, negated_weight=-pool.weight, pool_name=pool_name
        )
        return _PoolReason(pool_name, msgspec.structs.replace(reason, mismatch=mismatches.reported), distance)

    def _find_mismatches(self, pool: NodePool, group: PodGroup) -> _Mismatches:
        template = self._template_of(pool)
        # A pod may ask for these labels although the pool does not set them, because they come with the instance.
        instance_labels = template.instance_label_keys | LABELS_SET_AT_LAUNCH
        offerings = self._offerings_by_pool.get(pool.name)  # None for a pool that cannot launch nodes now
        return _Mismatches(
            labels=all(template.requirements.incompatible_key(term, instance_labels) for term in group.alternatives),
            taints=group.rules.untolerated_taint(pool.taints) is not None,
            static=pool.replicas is not None,
            types=offerings is not None and not suitable_offerings(offerings, pool.name, group),
        )

    def _template_of(self, pool: NodePool) -> NodeTemplate:
        if pool.name not in self._template_cache:
            instance_types = self._inputs.instance_types.get(pool.node_class, ())
            self._template_cache[pool.name] = build_node_template(pool, instance_types)
        return self._template_cache[pool.name]
