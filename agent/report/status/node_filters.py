"""Filters and sorts the nodes of the status document, like kubectl's ``-l`` and ``--sort-by``.

The nodes come from the daemon and not from the API server, so label selectors have to be evaluated here.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from agent.report.status_document import FleetNode, ResourceUsage

_SELECTOR_TERM: Final = re.compile(
    r"""
    \s*
    (?:
        !\s*(?P<absent_key>[\w./-]+)                                # !pool
      | (?P<key>[\w./-]+)                                           # pool
        (?:
            \s*(?P<operator>==|=|!=)\s*(?P<value>[\w.-]*)           # pool=a
          | \s+(?P<set_operator>in|notin)\s*\((?P<values>[^)]*)\)   # pool in (a, b)
        )?
    )
    \s*
    """,
    re.VERBOSE,
)

LabelMatcher = Callable[[Mapping[str, str]], bool]

SORT_KEYS: Final[dict[str, Callable[[FleetNode], object]]] = {
    "name": lambda node: node.name,
    "pool": lambda node: (not node.node_pool, node.node_pool, node.name),
    "type": lambda node: (node.instance_type, node.name),
    "capacity": lambda node: (node.capacity_type, node.name),
    "zone": lambda node: (node.zone, node.name),
    "phase": lambda node: (node.phase == "Ready", node.phase, not node.node_pool, node.node_pool, node.name),
    "price": lambda node: -(node.price_per_hour or 0),
    "idle": lambda node: -node.idle_per_hour,
    "pods": lambda node: -node.resources.get("pods", ResourceUsage()).requested,
    "cpu": lambda node: -node.resources.get("cpu", ResourceUsage()).share,
    "memory": lambda node: -node.resources.get("memory", ResourceUsage()).share,
    "age": lambda node: -node.created_at.timestamp() if node.created_at is not None else 0.0,
}
"""The sort key for each column.

Text sorts from a to z, amounts largest first, and age youngest first. Ready nodes and nodes without a pool come last.
"""


def parse_label_selector(text: str) -> LabelMatcher:
    """Parse a label selector into a function that tests a set of labels. Raises ``ValueError`` if it is invalid."""
    matchers: list[LabelMatcher] = []
    # The text cannot be split at its commas, because "in (a, b)" contains some.
    position = 0
    while position <= len(text):  # <=, so that an empty text or a trailing comma is an error
        term = _SELECTOR_TERM.match(text, position)
        if term is None or (term.end() < len(text) and text[term.end()] != ","):
            raise ValueError(f'"{text}" is not a label selector; use a form such as pool=a,zone!=b or "pool in (a, b)"')
        matchers.append(_term_matcher(term))
        position = term.end() + 1
    return lambda labels: all(matches(labels) for matches in matchers)


def _term_matcher(term: re.Match[str]) -> LabelMatcher:
    """Return a function that tests labels against one parsed selector term, such as ``a=b`` or ``!a``."""
    absent_key = term["absent_key"]
    if absent_key is not None:
        return lambda labels: absent_key not in labels

    key = term["key"]
    if term["set_operator"] is not None:
        values = {value.strip() for value in term["values"].split(",")}
    elif term["operator"] is not None:
        values = {term["value"]}
    else:
        return lambda labels: key in labels

    if term["operator"] == "!=" or term["set_operator"] == "notin":
        return lambda labels: labels.get(key) not in values
    return lambda labels: labels.get(key) in values


def sort_nodes(nodes: Sequence[FleetNode], column: str) -> tuple[FleetNode, ...]:
    """Return the nodes sorted by a column, which is a key of ``SORT_KEYS``."""
    return tuple(sorted(nodes, key=SORT_KEYS[column]))  # type: ignore[arg-type]  # the keys of one column are comparable
