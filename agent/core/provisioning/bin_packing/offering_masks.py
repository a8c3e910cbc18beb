"""Represents sets of offerings as bit masks.

An offering is an instance type in one zone with one capacity type. There are thousands, and packing asks for every pod
and node which of them are still possible. So the offerings are sorted by price, and a set of them is a
*mask*: an int whose bit i stands for the i-th cheapest offering. An intersection is then one ``&``, and the cheapest
offering of a set is its lowest bit.

For example::

    bit  offering
     0   c6g.large   arm64, 2 CPUs       enough CPU for a 3-CPU pod:  0b1100
     1   c6i.large   amd64, 2 CPUs       amd64:                       0b1010
     2   c6g.xlarge  arm64, 4 CPUs       both:                        0b1000, so the cheapest is bit 3
     3   c6i.xlarge  amd64, 4 CPUs
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import reduce
from operator import or_
from typing import Final, NamedTuple

OfferingMask = int
"""A set of offerings of one ``OfferingIndex``: bit i stands for its i-th cheapest offering."""
ALL_OFFERINGS: Final = -1
"""The mask that has every bit set, so that ``mask & ALL_OFFERINGS == mask``. It must not be iterated or counted."""


def union(masks: Iterable[OfferingMask]) -> OfferingMask:
    return reduce(or_, masks, 0)


def lowest_bit(mask: OfferingMask) -> int:
    """Return the position of the lowest set bit, which is the cheapest offering. The mask must not be 0."""
    # `mask & -mask` clears all bits but the lowest: 0b1100 becomes 0b0100.
    return (mask & -mask).bit_length() - 1


def iter_bits(mask: OfferingMask) -> Iterator[int]:
    """Yield the positions of the set bits in ascending order, which is cheapest first: 2 and 3 for 0b1100."""
    while mask:
        lowest_only = mask & -mask
        yield lowest_only.bit_length() - 1
        mask ^= lowest_only


class AmountTable(NamedTuple):
    """A table for finding, by binary search, the offerings that have at least a given amount of one resource.

    If offerings 0, 1 and 2 have 2, 4 and 2 CPUs, then ``amounts`` is [2, 4], and ``masks`` is [0b111, 0b010, 0].
    """

    amounts: list[int]
    """The distinct amounts, in ascending order."""
    masks: list[OfferingMask]
    """``masks[i]`` holds the offerings with at least ``amounts[i]``. An extra 0 at the end is for larger amounts."""

    @classmethod
    def of(cls, amount_by_offering: Sequence[int]) -> AmountTable:
        mask_by_amount: defaultdict[int, OfferingMask] = defaultdict(int)
        for bit, amount in enumerate(amount_by_offering):
            mask_by_amount[amount] |= 1 << bit

        # Built from the largest amount down, because each mask includes those of all larger amounts.
        amounts = sorted(mask_by_amount)
        masks = [0]
        for amount in reversed(amounts):
            masks.append(masks[-1] | mask_by_amount[amount])
        return cls(amounts, masks[::-1])
