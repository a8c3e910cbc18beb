"""Finds the existing nodes that have enough free capacity for a pod, without testing each of them.

Most nodes of a large cluster are full. So the nodes are kept in blocks, each with an upper bound on the free capacity
of its nodes. If a pod's requests exceed that bound, the whole block is skipped.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import batched
from typing import Final

import msgspec

from agent.core.scheduling.existing_nodes.node import ExistingNode
from agent.model.resources import Resources

_NODES_PER_BLOCK: Final = 32


class _Block(msgspec.Struct):
    """Some consecutive nodes of a ``NodeList``, which a search can skip together."""

    nodes: Sequence[ExistingNode]
    max_free: Resources
    """An upper bound on the free capacity of any of the nodes. Placing pods can only make it too high."""

    def nodes_with_capacity(self, requests: Resources) -> Iterator[ExistingNode]:
        if not requests.fits_in(self.max_free):
            return
        fitting_nodes = [node for node in self.nodes if requests.fits_in(node.free)]
        yield from fitting_nodes
        if not fitting_nodes:  # the bound may be out of date, so tighten it for the next search
            self.max_free = _largest_free(self.nodes)


class NodeList:
    """An ordered list of nodes, searched in blocks so that the full nodes of a large cluster are skipped quickly."""

    def __init__(self, nodes: Sequence[ExistingNode]) -> None:
        self._blocks: list[_Block] = []
        self._block_by_node: dict[str, _Block] = {}
        for batch in batched(nodes, _NODES_PER_BLOCK, strict=False):
            block = _Block(batch, _largest_free(batch))
            self._blocks.append(block)
            for node in batch:
                self._block_by_node[node.name] = block

    def nodes_with_capacity(self, requests: Resources) -> Iterator[ExistingNode]:
        """Yield the nodes that have enough free capacity for the requests, in order."""
        for block in self._blocks:
            yield from block.nodes_with_capacity(requests)

    def record_freed_capacity(self, nodes: Iterable[ExistingNode]) -> None:
        """Record that these nodes have more free capacity than before. Otherwise searches might skip them."""
        for node in nodes:
            block = self._block_by_node.get(node.name)
            if block is not None:
                block.max_free = block.max_free.max_with(node.free)


def _largest_free(nodes: Sequence[ExistingNode]) -> Resources:
    """Return, for each resource, the largest amount that any of the nodes has free."""
    extended: defaultdict[str, int] = defaultdict(int)
    for node in nodes:
        for resource, amount in node.free.extended:
            extended[resource] = max(extended[resource], amount)
    return Resources(
        cpu_milli=max(node.free.cpu_milli for node in nodes),
        memory_bytes=max(node.free.memory_bytes for node in nodes),
        pods=max(node.free.pods for node in nodes),
        ephemeral_storage_bytes=max(node.free.ephemeral_storage_bytes for node in nodes),
        extended=tuple(sorted(extended.items())),
    )
