"""Helpers that test_termination.py shares with other tests."""

from datetime import timedelta
from typing import Any

import msgspec

from agent.core.decide import decide
from agent.model import actions as a
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import (
    Node,
    NodeClaim,
    Pod,
    Taint,
)
from tests.build import NOW, claim, conditions, machine, meta, node, snapshot

ID = machine().id


def leaving(**fields: Any) -> NodeClaim:
    base = claim(instance=machine(), conditions=conditions("Launched", "Registered", "Initialized"))
    about = msgspec.structs.replace(base.meta, deleted_at=NOW)
    return msgspec.structs.replace(base, **({"meta": about} | fields))


def marked(**fields: Any) -> Node:
    labels = {names.EXCLUDE_FROM_LOAD_BALANCERS: "karpenter"}
    about: dict[str, Any] = {
        "meta": meta(ID, labels=labels, annotations={names.CORDON_REASON: "drain"}),
        "unschedulable": True,
        "taints": (Taint(names.DISRUPTED_TAINT, "NoSchedule"),),
    }
    return node(machine(), **(about | fields))


def world(*pods: Pod, **fields: Any) -> Snapshot:
    about: dict[str, Any] = {"claims": (leaving(),), "instances": (machine(),), "nodes": (marked(),), "pods": pods}
    return snapshot(**(about | fields))


def steps(found: Snapshot) -> list[a.Action]:
    """What is done, without what is only said."""
    return [x for x in decide(found).actions if not isinstance(x, a.WritePoolStatus | a.Launch | a.SetCondition)]


def after(seconds: float, *pods: Pod, **fields: Any) -> Snapshot:
    return world(*pods, now=NOW + timedelta(seconds=seconds), **fields)
