"""Enforces minValues: a NodePool's minimum number of distinct values of a label that a launch must list.

For example, a pool may require five instance types. The policy BestEffort lowers the minimum to what fits a node's
first pod. So one pod always gets a node, but further pods may not reduce the choice below that.

A *template* holds a NodePool's requirements. A *mask* is a set of offerings, as bits, so 0 is the empty set.
"""

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from agent.core.provisioning.bin_packing.launch_offerings import (
    narrow_to_one_launch,
    narrow_to_types_fitting_everywhere,
)
from agent.core.provisioning.bin_packing.offering_index import OfferingIndex
from agent.core.provisioning.bin_packing.offering_masks import OfferingMask


class _TemplateMinValues(NamedTuple):
    """The minValues of one node template."""

    template_mask: OfferingMask
    minimums: list[tuple[str, int]]
    """(Label key, minimum number of distinct values) pairs."""


class MinValues(msgspec.Struct, frozen=True):
    """The minValues of all templates of an index that have some."""

    index: OfferingIndex
    templates: list[_TemplateMinValues]
    best_effort: bool

    @classmethod
    def of(cls, offerings: OfferingIndex, *, best_effort: bool) -> MinValues | None:
        """Return the minValues of the index, or None if no template has any."""
        templates = []
        for template_index, template in enumerate(offerings.templates):
            minimums = [
                (key, values.min_values) for key, values in template.requirements if values.min_values is not None
            ]
            if minimums:
                templates.append(_TemplateMinValues(offerings.mask_of_template(template_index), minimums))
        return cls(offerings, templates, best_effort) if templates else None

    def narrow(self, mask: OfferingMask, first_pod_mask: OfferingMask) -> OfferingMask:
        """Narrow a node's offerings so that a launch from any of their templates meets that template's minValues.

        A template's offerings are removed if they have too few values. ``first_pod_mask`` fits the node's first pod.
        """
        for template_mask, minimums in self.templates:
            candidates = mask & template_mask
            if candidates:
                launch_mask = self._launch_meeting_minimums(candidates, first_pod_mask & template_mask, minimums)
                mask = (mask & ~template_mask) | launch_mask
        return mask

    def _launch_meeting_minimums(
        self, candidates: OfferingMask, first_pod_mask: OfferingMask, minimums: Sequence[tuple[str, int]]
    ) -> OfferingMask:
        """Return a part of one template's ``candidates`` that one launch can list and that meets minValues, or 0."""
        # A launch lists types and zones, and EC2 may pick any pair. But a zone's DaemonSets may leave a type too little
        # for the pods. The first option keeps the cheapest offering, even if that leaves one zone. The second keeps
        # only the types that fit in every zone.
        options = (
            narrow_to_one_launch(self.index, candidates),
            narrow_to_types_fitting_everywhere(self.index, candidates),
        )
        for option in options:
            if all(self._has_enough_values(option, first_pod_mask, key, minimum) for key, minimum in minimums):
                return option
        return 0

    def _has_enough_values(self, mask: OfferingMask, first_pod_mask: OfferingMask, key: str, minimum: int) -> bool:
        """Return whether the offerings in ``mask`` have at least ``minimum`` distinct values of the label."""
        if self.best_effort:
            minimum = min(minimum, len(self.index.label_values(first_pod_mask, key)))
        return len(self.index.label_values(mask, key)) >= minimum


def meets_min_values(offerings: OfferingIndex, mask: OfferingMask, *, best_effort: bool) -> bool:
    """Return whether a launch for a single pod, which fits the offerings in ``mask``, can meet its pool's minValues."""
    min_values = MinValues.of(offerings, best_effort=best_effort)
    launchable = mask if min_values is None else min_values.narrow(mask, first_pod_mask=mask)
    return launchable != 0
