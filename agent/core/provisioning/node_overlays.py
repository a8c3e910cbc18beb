"""Applies NodeOverlays to the instance types, and reports in each overlay's status whether it is in effect.

A NodeOverlay changes the price of some offerings, for example for a discount, or adds resources to the capacity of some
instance types. ``apply_overlays`` edits the types before each decision, so that scheduling need not know of overlays.

Instance types are listed per EC2NodeClass, but an overlay can select by the labels of a NodePool. That matters when
several pools share a class:

* If the pools get different prices, the offering is split into one copy per price, each restricted to its pools.
* A type has one capacity for all pools of its class. So an overlay that changes it for only some of them is rejected.

An overlay's ``faults`` are its error messages. An overlay with any has no effect.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import product
from typing import Final

import msgspec

from agent.core.provisioning.instance_types import with_dedicated_tenancy
from agent.core.provisioning.node_templates import pool_labels
from agent.core.scheduling.requirements import Requirements, type_labels
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import WriteOverlayStatus, object_ref
from agent.model.catalog import InstanceTypeCatalog
from agent.model.ec2 import CapacityType, InstanceType, Offering
from agent.model.kubernetes import Condition, NodePool
from agent.model.names import ClassName, InstanceTypeName, PoolName, Zone
from agent.model.node_overlays import NodeOverlay
from agent.model.reasons import Reason
from agent.model.resources import Resources
from agent.model.scheduling_constraints import Requirement

_OFFERING_LABELS: Final = frozenset({names.ZONE, names.ZONE_ID, names.CAPACITY_TYPE, names.RESERVATION, names.TENANCY})
"""Labels that differ between the offerings of one instance type."""
_CONDITION_TYPES: Final = ("ValidationSucceeded", "Ready")
"""Karpenter's condition, and Ready, which always has the same status."""

_TypesByClass = Mapping[ClassName, tuple[InstanceType, ...]]
_PoolKey = PoolName | None
"""A pool's name. A class that no pool uses has the single key None, so that overlays still apply to it."""
_LabelsByPool = dict[_PoolKey, dict[str, str]]
_OfferingKey = tuple[Zone, CapacityType, str | None, str]
"""Identifies an offering of one type: zone, capacity type, capacity reservation and tenancy."""
_PriceKey = tuple[ClassName, InstanceTypeName, _OfferingKey, _PoolKey]
"""Identifies one price that an overlay can set."""
_ResourceKey = tuple[ClassName, InstanceTypeName, str]
"""Identifies one amount that an overlay can set. The last item is the resource's name."""


class OverlayResult(msgspec.Struct, frozen=True):
    """The result of applying the NodeOverlays."""

    instance_types: dict[ClassName, tuple[InstanceType, ...]]
    overlays: tuple[NodeOverlay, ...]
    """All overlays, sorted by name, with any errors that were found while applying them."""


def apply_overlays(
    types_by_class: _TypesByClass, pools: Sequence[NodePool], overlays: Iterable[NodeOverlay]
) -> OverlayResult:
    """Add the offerings with dedicated tenancy to the instance types, and then apply the NodeOverlays to all offerings.

    For each price and resource, the overlay with the highest weight wins.
    """
    types_by_class = with_dedicated_tenancy(types_by_class, pools)
    # As in Karpenter, the overlay whose name is later in the alphabet wins a conflict at equal weight.
    by_precedence = sorted(overlays, key=lambda overlay: (overlay.weight, overlay.meta.name), reverse=True)
    if not by_precedence:
        return OverlayResult(dict(types_by_class), ())

    resolver = _OverlayResolver(types_by_class, _pool_labels_by_class(types_by_class, pools))
    checked_overlays: dict[str, NodeOverlay] = {}
    for overlay in by_precedence:
        checked_overlays[overlay.meta.name] = resolver.add(overlay)

    edited_types: dict[ClassName, tuple[InstanceType, ...]] = {}
    for class_name, types in types_by_class.items():
        overlaid_types = [resolver.overlaid_type(class_name, instance_type) for instance_type in types]
        edited_types[class_name] = InstanceTypeCatalog.of(types).with_edited_types(overlaid_types)
    return OverlayResult(edited_types, tuple(checked_overlays[name] for name in sorted(checked_overlays)))


def plan_status_updates(cluster: ClusterState) -> tuple[WriteOverlayStatus, ...]:
    """Return one status update for each NodeOverlay whose conditions are out of date."""
    actions = []
    for overlay in cluster.snapshot.overlays:
        # Until all instance types are known, an overlay without errors may still turn out to conflict. ``provision``
        # is false until prices are loaded and all EC2NodeClasses are resolved.
        is_status_known = overlay.faults or cluster.snapshot.provision
        if not is_status_known or overlay.meta.deleted_at is not None:
            continue
        conditions = _desired_conditions(overlay)
        if _without_transition_times(conditions) <= _without_transition_times(overlay.conditions):
            continue  # the status already has all the desired conditions
        state = "has no effect" if overlay.faults else "is in effect"
        reason = Reason("StatusChanged", f"NodeOverlay {overlay.meta.name} {state}")
        actions.append(WriteOverlayStatus(reason=reason, overlay=object_ref(overlay.meta), conditions=conditions))
    return tuple(actions)


def _desired_conditions(overlay: NodeOverlay) -> tuple[Condition, ...]:
    generation = overlay.meta.generation
    if not overlay.faults:
        # The reason of a true condition repeats its type.
        return tuple(Condition(name, "True", name, observed_generation=generation) for name in _CONDITION_TYPES)
    reason = "Conflict" if overlay.conflicts else "NodeOverlayValidationFailed"
    message = "; ".join(overlay.faults)
    return tuple(Condition(name, "False", reason, message, observed_generation=generation) for name in _CONDITION_TYPES)


def _without_transition_times(conditions: Iterable[Condition]) -> set[Condition]:
    return {msgspec.structs.replace(condition, last_transition=None) for condition in conditions}


class _Targets(msgspec.Struct, frozen=True):
    """The prices and resources that one overlay would set."""

    prices: Sequence[_PriceKey] = ()
    resources: Sequence[_ResourceKey] = ()
    fault: str = ""
    """Why the overlay is rejected, or "" if it is not."""


class _OverlayResolver(msgspec.Struct):
    """Records which NodeOverlay sets each price and resource. Overlays must be added highest weight first."""

    types_by_class: _TypesByClass
    pool_labels_by_class: dict[ClassName, _LabelsByPool]
    _overlay_by_price: dict[_PriceKey, NodeOverlay] = msgspec.field(default_factory=dict)
    _overlay_by_resource: dict[_ResourceKey, NodeOverlay] = msgspec.field(default_factory=dict)

    def add(self, overlay: NodeOverlay) -> NodeOverlay:
        """Record the prices and resources that the overlay sets, unless an earlier overlay has set them.

        Returns the overlay. If it is invalid or conflicts with another overlay, nothing is recorded, and the returned
        copy has the error.
        """
        if overlay.faults:
            return overlay
        targets = self._find_targets(overlay)
        if targets.fault:
            return msgspec.structs.replace(overlay, faults=(targets.fault,))
        if conflict := self._describe_conflict(overlay, targets):
            return msgspec.structs.replace(overlay, faults=(conflict,), conflicts=True)

        for price_key in targets.prices:
            self._overlay_by_price.setdefault(price_key, overlay)
        for resource_key in targets.resources:
            self._overlay_by_resource.setdefault(resource_key, overlay)
        return overlay

    def overlaid_type(self, class_name: ClassName, instance_type: InstanceType) -> InstanceType:
        """Return the instance type of this class with the prices and capacity that the overlays set."""
        offerings: list[Offering] = []
        for offering in instance_type.offerings:
            offerings += self._repriced_offerings(class_name, instance_type, offering)
        has_new_prices = tuple(offerings) != instance_type.offerings
        new_amounts = dict(self._overlaid_amounts(class_name, instance_type))
        if not new_amounts and not has_new_prices:
            return instance_type

        # NodeClaims that list this type get these annotations.
        annotations = []
        if has_new_prices:
            annotations.append(names.PRICE_OVERLAY)
        if new_amounts:
            annotations.append(names.CAPACITY_OVERLAY)
        capacity = Resources.of(dict(instance_type.capacity.items()) | new_amounts)
        return msgspec.structs.replace(
            instance_type, capacity=capacity, offerings=tuple(offerings), overlay_annotations=tuple(annotations)
        )

    def _overlaid_amounts(self, class_name: ClassName, instance_type: InstanceType) -> Iterator[tuple[str, int]]:
        for resource in sorted({resource for _, _, resource in self._overlay_by_resource}):
            overlay = self._overlay_by_resource.get((class_name, instance_type.name, resource))
            if overlay is not None:
                yield resource, overlay.capacity.amount(resource)

    def _repriced_offerings(
        self, class_name: ClassName, instance_type: InstanceType, offering: Offering
    ) -> Iterator[Offering]:
        """Yield the offering with the price that the overlays give it.

        If the pools of the class get different prices, yields one copy per price, restricted to the pools that pay it.
        """
        list_price = offering.price_nano_usd
        offering_key = _offering_key(offering)
        pools_by_price: defaultdict[int, list[str]] = defaultdict(list)
        for pool in self.pool_labels_by_class[class_name]:
            overlay = self._overlay_by_price.get((class_name, instance_type.name, offering_key, pool))
            price = list_price if overlay is None else overlay.adjusted_price(list_price)
            # The key None is always alone in its class, so it never causes a split, and "None" reaches no requirement.
            pools_by_price[price].append(str(pool))

        for price, pools in sorted(pools_by_price.items()):
            requirements = offering.requirements
            if len(pools_by_price) > 1:
                requirements = (*requirements, Requirement(names.NODEPOOL, "In", tuple(sorted(pools))))
            yield msgspec.structs.replace(
                offering,
                price_nano_usd=price,
                requirements=requirements,
                list_price_nano_usd=list_price if price != list_price else None,
            )

    def _describe_conflict(self, overlay: NodeOverlay, targets: _Targets) -> str:
        """Return an error message if an overlay of the same weight already sets one of the targets, or else "".

        Only each target's winner is recorded. So two overlays do not conflict where one of higher weight beats both.
        """
        for price_key in targets.prices:
            other = self._overlay_by_price.get(price_key)
            if other is not None and other.weight == overlay.weight:
                _, type_name, _, _ = price_key
                return _conflict_message(other, "price", type_name)
        for resource_key in targets.resources:
            other = self._overlay_by_resource.get(resource_key)
            if other is not None and other.weight == overlay.weight:
                _, type_name, resource = resource_key
                return _conflict_message(other, resource, type_name)
        return ""

    def _find_targets(self, overlay: NodeOverlay) -> _Targets:
        """Return what the overlay would set, or a fault if it changes a capacity for only some pools of a class."""
        selector = Requirements.of(overlay.requirements)
        resource_names = [name for name, _ in overlay.capacity.items()]
        prices: list[_PriceKey] = []
        resources: list[_ResourceKey] = []
        for class_name, all_pools in self.pool_labels_by_class.items():
            for type_name, offerings, pools in _selected_types(selector, self.types_by_class[class_name], all_pools):
                if resource_names and len(pools) < len(all_pools):
                    return _Targets(fault=_partial_class_message(class_name, pools, all_pools))
                resources += product([class_name], [type_name], resource_names)
                if overlay.has_price:
                    prices += product([class_name], [type_name], map(_offering_key, offerings), pools)
        return _Targets(prices, resources)


def _selected_types(
    selector: Requirements, types: Iterable[InstanceType], labels_by_pool: _LabelsByPool
) -> Iterator[tuple[InstanceTypeName, list[Offering], list[_PoolKey]]]:
    """Yield each type that an overlay's requirements select, with the offerings and the pools that they select."""
    for instance_type in types:
        if offerings := [offering for offering in instance_type.offerings if _selects_offering(selector, offering)]:
            pools = [pool for pool, labels in labels_by_pool.items() if _selects_type(selector, instance_type, labels)]
            if pools:
                yield instance_type.name, offerings, pools


def _selects_type(selector: Requirements, instance_type: InstanceType, labels_of_pool: Mapping[str, str]) -> bool:
    """Return whether an overlay's requirements match this type in a pool with these labels.

    A label that neither the type nor the pool has counts as absent. Labels of offerings, such as the zone, are ignored.
    """
    node_labels = Requirements.from_labels({**labels_of_pool, names.INSTANCE_TYPE: str(instance_type.name)})
    node_labels &= type_labels(instance_type.requirements)
    return node_labels.incompatible_key(selector.without(_OFFERING_LABELS)) is None


def _selects_offering(selector: Requirements, offering: Offering) -> bool:
    """Return whether an overlay's requirements on the labels of offerings match this one. Others are ignored."""
    labels = dict(offering.labels)
    if offering.reservation is not None:
        labels[names.RESERVATION] = offering.reservation
    labels[names.TENANCY] = offering.tenancy
    return all(values.allows(labels.get(key)) for key, values in selector if key in _OFFERING_LABELS)


def _offering_key(offering: Offering) -> _OfferingKey:
    return offering.zone, offering.capacity_type, offering.reservation, offering.tenancy


def _pool_labels_by_class(types_by_class: _TypesByClass, pools: Iterable[NodePool]) -> dict[ClassName, _LabelsByPool]:
    """Return the labels that each pool gives its nodes, by class and pool."""
    by_class: dict[ClassName, _LabelsByPool] = {class_name: {} for class_name in types_by_class}
    for pool in sorted(pools, key=lambda pool: pool.name):
        if pool.node_class in by_class:
            by_class[pool.node_class][pool.name] = pool_labels(pool)
    for class_name, labels_by_pool in by_class.items():
        if not labels_by_pool:
            labels_by_pool[None] = {names.NODECLASS: str(class_name)}
    return by_class


def _conflict_message(other: NodeOverlay, price_or_resource: str, type_name: InstanceTypeName) -> str:
    return (
        f"it conflicts with NodeOverlay {other.meta.name}: both set the {price_or_resource} of {type_name}, and both "
        "have the same weight; give one of the two a higher spec.weight. Until then, this NodeOverlay has no effect"
    )


def _partial_class_message(
    class_name: ClassName, selected_pools: Iterable[_PoolKey], all_pools: Iterable[_PoolKey]
) -> str:
    """Return the error of an overlay that changes a capacity for only some of the pools that share a class."""
    selected = sorted(str(pool) for pool in selected_pools)
    others = sorted(str(pool) for pool in all_pools if str(pool) not in selected)
    return (
        f"this NodeOverlay has no effect: it sets spec.capacity only for NodePool {', '.join(selected)}, but NodePool "
        f"{', '.join(others)} also uses EC2NodeClass {class_name}; give those NodePools separate EC2NodeClasses"
    )
