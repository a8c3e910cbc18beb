"""Helpers that test_repair.py shares with other tests."""

from datetime import timedelta
from typing import Any

import msgspec

from agent import wire
from agent.model import names
from agent.model.kubernetes import Condition
from tests.build import NOW
from tests.core.disruption.rules_disruption_helpers import OLD, Own, own, running


def full(number: int, **fields: Any) -> Own:
    """A node without room for the pod of another."""
    return own(number, running(f"p{number}", cpu="1500m", **fields.pop("pod", {})), **fields)


def reporting(kind: str, status: str, reason: str = "", minutes: int = 60) -> dict[str, Any]:
    """The fields of a node with this condition, as they are read from the API server."""
    since = (NOW - timedelta(minutes=minutes)).isoformat()
    condition = {"type": kind, "status": status, "reason": reason, "lastTransitionTime": since}
    listed = [condition, {"type": "Ready", "status": "True", "lastTransitionTime": OLD.isoformat()}]
    read = wire.node(msgspec.json.encode({"metadata": {"name": "n"}, "status": {"conditions": listed}}))
    return {"ready": read.ready, "ready_since": read.ready_since, "problems": read.problems}


def sick(number: int = 1, minutes: int = 60, **fields: Any) -> Own:
    return full(number, **reporting("StorageReady", "False", minutes=minutes), **fields)


def unready(number: int, minutes: int = 60) -> Own:
    return full(number, **reporting("Ready", "Unknown", minutes=minutes))


def marked(one: Own, **of_meta: Any) -> Own:
    """The node once it is marked to go as unhealthy."""
    listed = (*one.claim.conditions, Condition("DisruptionReason", "True", "Unhealthy", "", NOW))
    about = msgspec.structs.replace(one.claim.meta, finalizers=(names.TERMINATION_FINALIZER,), **of_meta)
    return one._replace(claim=msgspec.structs.replace(one.claim, meta=about, conditions=listed))
