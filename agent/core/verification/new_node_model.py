"""Predicts the labels and the free capacity of a node that has not been launched yet.

EC2 chooses the node's instance type, and one of that type's *offerings*: a zone with a capacity type. Until then, a
label such as the zone has several possible values, so every prediction assumes the worst. A DaemonSet takes up capacity
if it *might* run on the node, while an ordinary pod may be planned there only if it *surely* can.
"""

from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from agent.core.scheduling.offerings import is_offering_allowed
from agent.core.scheduling.requirements import ABSENT, Requirements, ValueSet, type_labels
from agent.model import names
from agent.model.ec2 import InstanceType, Offering
from agent.model.resources import ZERO, Resources
from agent.model.scheduling_constraints import Requirement

type PossibleLabels = Mapping[str, ValueSet]
"""The values that each of a node's labels may get. The node will not have a label that is missing here."""
type NodeAlternatives = tuple[Requirements, ...]
"""What a pod requires of its node's labels. It is enough that one alternative is met."""

_LABELS_AFTER_JOINING: Final = {names.REGISTERED: "true", names.INITIALIZED: "true", names.HOSTNAME: "*"}
"""Labels that a new node gets later. Its host name is not known yet, so "*" stands in, which no pod can select."""
_OFFERING_KEYS: Final = {names.ZONE, names.ZONE_ID, names.CAPACITY_TYPE}
"""The labels that differ between the offerings of one instance type."""


class DaemonSetDemand(msgspec.Struct, frozen=True, cache_hash=True):
    """What a DaemonSet's pod requests, and on which nodes."""

    requests: Resources
    alternatives: NodeAlternatives


class NewNodeSpec(msgspec.Struct, frozen=True):
    """Everything that a ``NewNodeModel`` depends on, other than the instance types. Equal specs can share a model."""

    requirements: tuple[Requirement, ...]
    labels: tuple[tuple[str, str], ...]
    daemonsets: tuple[DaemonSetDemand, ...]
    """Those that tolerate the node's taints."""


class NewNodeModel:
    """The node that a spec gives, on any of the instance types of one EC2NodeClass."""

    def __init__(self, spec: NewNodeSpec, types_by_name: Mapping[str, InstanceType]) -> None:
        self.types_by_name = types_by_name
        self._requirements = Requirements.of(spec.requirements)
        # The values that each label may have. ``&`` keeps the keys of both sides, and intersects those in common.
        self._labels = self._requirements & Requirements.from_labels(dict(spec.labels) | _LABELS_AFTER_JOINING)
        self._daemonsets = spec.daemonsets
        self._daemonset_label_keys = _label_keys_selected_by(spec.daemonsets)
        self._capacity_by_type: dict[str, Resources | None] = {}

    def allows(self, offering: Offering) -> bool:
        """Return whether the offering meets the spec's requirements."""
        return is_offering_allowed(self._requirements, offering)

    def possible_labels(self, type_name: str) -> PossibleLabels:
        """Return the labels that the node may get with this instance type."""
        instance_type = self.types_by_name[type_name]
        return self._labels_with(instance_type, instance_type.offerings)

    def capacity_after_daemonsets(self, type_name: str) -> Resources | None:
        """Return the capacity that is sure to be left on this instance type, or None if it has no allowed offering."""
        if type_name not in self._capacity_by_type:
            self._capacity_by_type[type_name] = self._compute_capacity(type_name)
        return self._capacity_by_type[type_name]

    def _compute_capacity(self, type_name: str) -> Resources | None:
        instance_type = self.types_by_name.get(type_name)
        if instance_type is None or not any(map(self.allows, instance_type.offerings)):
            return None

        capacities = []
        for labels in self._cases_for_daemonsets(instance_type):
            capacity = instance_type.allocatable
            for daemonset in self._daemonsets:
                if might_meet(labels, daemonset.alternatives):
                    capacity -= daemonset.requests
            capacities.append(capacity)
        return smallest_amounts(capacities)

    def _cases_for_daemonsets(self, instance_type: InstanceType) -> list[PossibleLabels]:
        """Return the node's labels in each case that the DaemonSets can tell apart."""
        if not self._daemonset_label_keys:
            return [{}]  # no DaemonSet looks at labels, so they need not be computed
        if self._daemonset_label_keys.isdisjoint(_OFFERING_KEYS):
            return [self.possible_labels(instance_type.name)]

        # The DaemonSets of different zones or capacity types never share a node, so their requests must not add up.
        offerings = instance_type.offerings
        allowed_pairs = {_zone_and_capacity_type(offering) for offering in offerings if self.allows(offering)}
        cases = []
        for pair in allowed_pairs:
            offerings_of_pair = [offering for offering in offerings if _zone_and_capacity_type(offering) == pair]
            cases.append(self._labels_with(instance_type, offerings_of_pair))
        return cases

    def _labels_with(self, instance_type: InstanceType, offerings: Sequence[Offering]) -> PossibleLabels:
        """Return the labels that the node may get with one of these offerings."""
        offering_labels = Requirements(
            {
                names.INSTANCE_TYPE: ValueSet(frozenset({instance_type.name})),
                names.ZONE: ValueSet(frozenset(offering.zone for offering in offerings)),
                names.ZONE_ID: ValueSet(frozenset(offering.zone_id for offering in offerings if offering.zone_id)),
                names.CAPACITY_TYPE: ValueSet(frozenset(offering.capacity_type for offering in offerings)),
            }
        )
        return (type_labels(instance_type.requirements) & offering_labels & self._labels).by_key


def might_meet(labels: PossibleLabels, alternatives: NodeAlternatives) -> bool:
    """Return whether some alternative accepts at least one possible value of each label."""
    for alternative in alternatives:
        if all(labels.get(key, ABSENT).intersects(accepted) for key, accepted in alternative):
            return True
    return False


def surely_meets(labels: PossibleLabels, alternatives: NodeAlternatives) -> bool:
    """Return whether some alternative accepts all possible values of each label."""
    for alternative in alternatives:
        if all(labels.get(key, ABSENT) <= accepted for key, accepted in alternative):
            return True
    return False


def smallest_amounts(capacities: Sequence[Resources]) -> Resources:
    """Return the smallest amount of each resource. A missing resource counts as 0."""
    if not capacities:
        return ZERO
    extended_names = set()
    for capacity in capacities:
        for name, _ in capacity.extended:
            extended_names.add(name)
    extended = []
    for name in sorted(extended_names):
        extended.append((name, min(capacity.amount(name) for capacity in capacities)))
    return Resources(
        min([capacity.cpu_milli for capacity in capacities]),
        min([capacity.memory_bytes for capacity in capacities]),
        min([capacity.pods for capacity in capacities]),
        min([capacity.ephemeral_storage_bytes for capacity in capacities]),
        tuple(extended),
    )


def _label_keys_selected_by(daemonsets: Sequence[DaemonSetDemand]) -> set[str]:
    keys: set[str] = set()
    for daemonset in daemonsets:
        for alternative in daemonset.alternatives:
            keys.update(alternative.by_key)
    return keys


def _zone_and_capacity_type(offering: Offering) -> tuple[str, str]:
    return offering.zone, offering.capacity_type
