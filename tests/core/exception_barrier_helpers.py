"""Helpers that test_exception_barrier.py shares with other tests."""

from typing import Any

import msgspec

from agent.model.inputs.snapshot import Snapshot
from agent.model.names import ClassName
from tests.build import instance_type, node_class, pod, pool, snapshot

TWICE = (instance_type("x1.large", 2, 8), instance_type("x1.large", 2, 2))
"""A catalogue that contradicts itself: what is packed on the one is checked against the other."""


def contradictory(**fields: Any) -> Snapshot:
    """Of two pods the nodes of one can only be bought from that catalogue."""
    odd = pool("odd", node_class=ClassName("odd"), labels={"kind": "odd"})
    about: dict[str, Any] = {
        "pools": (pool(), odd),
        "classes": (node_class(), node_class("odd")),
        "pods": (pod("web"), pod("wrong", memory="6Gi", node_selector={"kind": "odd"})),
    }
    found = snapshot(**(about | fields))
    return msgspec.structs.replace(found, instance_types=found.instance_types | {ClassName("odd"): TWICE})
