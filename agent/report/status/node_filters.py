"""Filters and sorts nodes, like kubectl's ``-l`` and ``--sort-by``."""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from agent.report.status_document import FleetNode, ResourceUsage

_TERM: Final = re.compile(
    r"\s*(?:(?P<no>!)\s*(?P<absent>[\w./-]+)"
    r"|(?P<key>[\w./-]+)(?:\s*(?P<sign>==|=|!=)\s*(?P<value>[\w.-]*)|\s+(?P<word>in|notin)\s*\((?P<values>[^)]*)\))?)\s*"
)
Matches = Callable[[Mapping[str, str]], bool]
SORTS: Final[dict[str, Callable[[FleetNode], object]]] = {
    "name": lambda n: n.name,
    "pool": lambda n: (not n.node_pool, n.node_pool, n.name),
    "type": lambda n: (n.instance_type, n.name),
    "capacity": lambda n: (n.capacity_type, n.name),
    "zone": lambda n: (n.zone, n.name),
    "phase": lambda n: (n.phase == "Ready", n.phase, not n.node_pool, n.node_pool, n.name),
    "price": lambda n: -(n.price_per_hour or 0),
    "idle": lambda n: -n.idle_per_hour,
    "pods": lambda n: -n.resources.get("pods", ResourceUsage()).requested,
    "cpu": lambda n: -n.resources.get("cpu", ResourceUsage()).share,
    "memory": lambda n: -n.resources.get("memory", ResourceUsage()).share,
    "age": lambda n: -n.created_at.timestamp() if n.created_at is not None else 0.0,
}
"""Sort keys by column. Text sorts from a to z, amounts largest first, age youngest first, and the phase Ready last."""


def selector(text: str) -> Matches:
    """Parse a label selector into a function that tests a set of labels. Raises ``ValueError`` if it is invalid."""
    terms: list[Matches] = []
    at = 0
    while at <= len(text):
        match = _TERM.match(text, at)
        if match is None or (match.end() < len(text) and text[match.end()] != ","):
            raise ValueError(f'"{text}" is not a label selector such as pool=a,zone!=b or "pool in (a, b)"')
        terms.append(_term_matcher(match))
        at = match.end() + 1
    return lambda labels: all(term(labels) for term in terms)


def _term_matcher(match: re.Match[str]) -> Matches:
    """Return a function that tests labels against one parsed selector term, such as ``a=b`` or ``!a``."""
    key, absent = match["key"], match["absent"]
    if absent is not None:
        return lambda labels: absent not in labels
    if match["sign"] is None and match["word"] is None:
        return lambda labels: key in labels
    values = {v.strip() for v in match["values"].split(",")} if match["word"] else {match["value"]}
    if match["sign"] == "!=" or match["word"] == "notin":
        return lambda labels: labels.get(key) not in values
    return lambda labels: labels.get(key) in values


def ordered(nodes: Sequence[FleetNode], by: str) -> tuple[FleetNode, ...]:
    """Return the nodes sorted by the column ``by``, a key of ``SORTS``."""
    return tuple(sorted(nodes, key=SORTS[by]))  # type: ignore[arg-type]  # each key is comparable with its like
