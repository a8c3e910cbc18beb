"""Helpers that test_partial_gangs.py shares with other tests."""

from datetime import timedelta
from typing import Any

from msgspec.structs import replace

from agent.model import names
from agent.model.ec2 import CapacityError
from agent.model.inputs.in_process_state import InProcessState
from agent.model.inputs.snapshot import Snapshot
from tests.build import NOW, conditions
from tests.core.disruption.rules_disruption_helpers import OLD, READY, Own, own, world
from tests.core.provisioning.all_or_nothing_gangs_helpers import gang

SOLD_OUT = InProcessState(capacity_errors=(CapacityError("", NOW + timedelta(hours=1)),))
PODS = tuple(replace(one, meta=replace(one.meta, created_at=OLD), owner_uid="job") for one in gang("a", 4))


def bought(number: int, *pods: Any, minutes_ago: int = 1, **fields: Any) -> Own:
    """Return a node that was bought for one pod of the gang, and became ready so many minutes ago."""
    promised = {names.LAUNCHED_FOR_PODS: f'["default/a-{number:02}"]'} | fields.pop("annotations", {})
    ready = {"conditions": conditions(*READY, at=NOW - timedelta(minutes=minutes_ago))}
    made = own(number, *pods, kind="t3.xlarge", annotations=promised, **(ready | fields))
    return made._replace(claim=replace(made.claim, node_name=made.node.name))


def half(*nodes: Own, **fields: Any) -> Snapshot:
    about: dict[str, Any] = {"pods": PODS, "in_process_state": SOLD_OUT} | fields
    return world(*(nodes or (bought(0), bought(1))), **about)
