"""Finds offerings by their labels, NodePool, instance type or price. ``offering_index`` adds their capacity.

An *offering* is an instance type in one zone with one capacity type. A *template* holds a NodePool's requirements,
labels and instance types. A *mask* is a set of offerings, as the bits of an int; see ``offering_masks``. A ``ValueSet``
holds the values that a label can have. Prices are in nano-dollars per hour.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Final

from agent.core.provisioning.bin_packing.offering_masks import OfferingMask, lowest_bit, union
from agent.core.provisioning.bin_packing.pool_offerings import (
    PoolOffering,
    offering_label,
    offerings_by_price,
    type_label,
)
from agent.core.provisioning.node_templates import NodeTemplate
from agent.core.scheduling.offerings import is_exhausted
from agent.core.scheduling.requirements import Requirements, ValueSet
from agent.model.ec2 import CapacityError
from agent.model.names import InstanceTypeName, PoolName


class LabelIndex:
    """The offerings that some templates allow. It is shared between decisions, so its results are read-only."""

    def __init__(self, templates: tuple[NodeTemplate, ...]) -> None:
        self.templates: Final = templates
        self.by_price: Final = offerings_by_price(templates)
        """The offerings, cheapest first. Bit i of a mask stands for entry i."""
        self.mask_by_type: Final[dict[InstanceTypeName, OfferingMask]] = {}
        self._template_masks: Final = [0] * len(templates)
        for bit, entry in enumerate(self.by_price):
            self.mask_by_type[entry.type.name] = self.mask_by_type.get(entry.type.name, 0) | (1 << bit)
            self._template_masks[entry.template_index] |= 1 << bit

        # Caches
        self._label_groups: dict[str, list[tuple[ValueSet, OfferingMask]]] = {}
        self._is_fixed_label: dict[str, bool] = {}
        self._matching: dict[tuple[str, ValueSet], OfferingMask] = {}

    def mask_where(self, predicate: Callable[[PoolOffering], bool]) -> OfferingMask:
        """Return the offerings for which the predicate is true. This visits every offering, so it is slow."""
        return sum(1 << bit for bit, entry in enumerate(self.by_price) if predicate(entry))

    def mask_of_template(self, template_index: int) -> OfferingMask:
        return self._template_masks[template_index]

    def mask_of_pool(self, pool: PoolName) -> OfferingMask:
        """Return the offerings of the NodePool, which may have several templates."""
        return union(
            self.mask_of_template(index) for index, template in enumerate(self.templates) if template.pool.name == pool
        )

    def mask_up_to_price(self, price: int) -> OfferingMask:
        """Return the offerings that cost at most this price."""
        count = bisect_right(self.by_price, price, key=lambda entry: entry.price)
        return (1 << count) - 1  # the lowest `count` bits

    def mask_of_capacity_errors(self, errors: Sequence[CapacityError]) -> OfferingMask:
        """Return the offerings that are ruled out by these recent capacity errors from EC2."""
        if not errors:
            return 0
        pool_names = [template.pool.name for template in self.templates]
        return self.mask_where(
            lambda entry: is_exhausted(entry.type, entry.offering, errors, pool_names[entry.template_index])
        )

    def count_types(self, mask: OfferingMask) -> int:
        """Return the number of instance types among the offerings in ``mask``."""
        return sum(1 for type_mask in self.mask_by_type.values() if type_mask & mask)

    def lowest_price(self, mask: OfferingMask) -> int:
        """Return the price of the cheapest offering in ``mask``, which must not be 0."""
        return self.by_price[lowest_bit(mask)].price

    def mask_matching(self, requirements: Requirements) -> OfferingMask:
        """Return the offerings whose nodes can meet the requirements."""
        mask = (1 << len(self.by_price)) - 1
        cache = self._matching
        for key, allowed in requirements:
            if (key, allowed) not in cache:
                cache[key, allowed] = union(
                    group for possible, group in self.masks_by_label(key) if possible.intersects(allowed)
                )
            mask &= cache[key, allowed]
        return mask

    def masks_by_label(self, key: str) -> list[tuple[ValueSet, OfferingMask]]:
        """Group the offerings by the values that the label can have on their nodes. Return one pair for each group."""
        if key in self._label_groups:
            return self._label_groups[key]

        masks: defaultdict[ValueSet, OfferingMask] = defaultdict(int)
        values_by_type: dict[tuple[int, InstanceTypeName], ValueSet] = {}
        for bit, entry in enumerate(self.by_price):
            values = offering_label(entry.offering, key)
            if values is None:
                type_key = (entry.template_index, entry.type.name)
                if type_key not in values_by_type:
                    values_by_type[type_key] = type_label(self.templates[entry.template_index], entry.type, key)
                values = values_by_type[type_key]
            masks[values] |= 1 << bit
        self._label_groups[key] = list(masks.items())
        return self._label_groups[key]

    def label_values(self, mask: OfferingMask, key: str) -> frozenset[str]:
        """Return the values that the label can have among the offerings in ``mask``."""
        values: list[str] = []
        for possible, group in self.masks_by_label(key):
            if group & mask:
                values += possible.members
        return frozenset(values)

    def requirements_on_open_labels(self, requirements: Requirements) -> Requirements:
        """Return only the requirements on labels whose value is still open after an offering is chosen.

        Suppose that a NodePool allows ``team In [a, b]``. A pod that selects a and a pod that selects b can use the
        same offerings, but not the same node. A mask cannot express that, so packing compares such requirements itself.
        """
        return Requirements({key: values for key, values in requirements if not self._fixes_label(key)})

    def _fixes_label(self, key: str) -> bool:
        """Return whether every offering fixes this label, either to a single value or to being absent."""
        if key not in self._is_fixed_label:
            self._is_fixed_label[key] = all(
                # A set without members is ``ABSENT``, unless it is a complement, which means "any value".
                possible.only_value is not None or not (possible.members or possible.complement)
                for possible, _ in self.masks_by_label(key)
            )
        return self._is_fixed_label[key]
