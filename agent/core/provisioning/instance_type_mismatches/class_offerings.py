"""Says what a NodePool could launch without its requirements and DaemonSets: all offerings of its EC2NodeClass.

An *offering* is an instance type in one zone with one capacity type. A *mask* is a set of them, as the bits of an int.
The masks of ``ClassOfferings.index`` differ from those of the scheduler's index, so no public method uses one.
"""

import msgspec

from agent.core.provisioning.bin_packing.offering_index import OfferingIndex
from agent.core.provisioning.bin_packing.offering_masks import ALL_OFFERINGS, OfferingMask
from agent.core.provisioning.instance_type_mismatches.constraints import pool_constraints, template_of, with_free_amount
from agent.core.provisioning.node_templates import build_node_template
from agent.core.scheduling.requirements import Requirements, ValueSet
from agent.model.kubernetes import NodePool


class ClassOfferings(msgspec.Struct, frozen=True):
    pool: NodePool
    index: OfferingIndex

    @classmethod
    def of(cls, offerings: OfferingIndex, pool: NodePool) -> ClassOfferings:
        template = template_of(offerings, pool.name)
        unrestricted_pool = msgspec.structs.replace(template.pool, requirements=(), labels={})
        unrestricted = build_node_template(unrestricted_pool, template.types)
        cache_key = (cls, pool.name)
        return cls(pool, offerings.once(cache_key, lambda: OfferingIndex((unrestricted,), offerings.resources, ())))

    def label_values(self, key: str) -> frozenset[str]:
        return self.index.label_values(ALL_OFFERINGS, key)

    def has_label(self, key: str, values: ValueSet) -> bool:
        return bool(self.index.mask_matching(Requirements({key: values})))

    def has_resource(self, resource_index: int) -> bool:
        return bool(self.index.max_free_capacity(self.index.usable_mask, resource_index))

    def requirement_against_label(self, key: str, values: ValueSet) -> str | None:
        """Describe a requirement of the pool that alone excludes all offerings with this label, if there is one."""
        return self._requirement_against(self.index.mask_matching(Requirements({key: values})))

    def requirement_against_request(self, resource_index: int, amount: int) -> str | None:
        """Describe a requirement of the pool that alone excludes all offerings that are large enough, if any."""
        return self._requirement_against(with_free_amount(self.index, resource_index, amount))

    def _requirement_against(self, mask: OfferingMask) -> str | None:
        if not mask:
            return None
        constraints = pool_constraints(self.index, self.pool)
        return next((each.text for each in constraints if each.mask and not each.mask & mask), None)
