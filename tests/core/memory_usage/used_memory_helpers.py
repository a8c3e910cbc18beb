"""Helpers that test_used_memory.py shares with other tests."""

from datetime import timedelta

from agent.core.memory_usage.effective_requests import with_used_memory
from agent.core.memory_usage.safety_margin import MIB
from agent.model.inputs.memory_usage import MemoryPeak
from agent.model.inputs.stored_state import StateConfigMap
from tests.build import NOW
from tests.core.disruption.rules_disruption_helpers import running

TODAY, DAY = NOW.date(), timedelta(days=1)
EVICTED = "The node was low on resource: memory. Container main was using {}Ki, request is {}, has larger consumption"


def replica(name, memory="0", **fields):
    """Return a running pod of the Deployment that its name begins with, such as ``web-v1-0``."""
    return running(name, cpu="100m", memory=memory, owner_uid=name.rpartition("-")[0], **fields)


def using(**mib):
    return {f"default/{name.replace('_', '-')}": amount * MIB for name, amount in mib.items()}


def stored(mib, name="web", day=TODAY):
    return StateConfigMap(peak_memory={f"Deployment default/{name}": (MemoryPeak(day, mib * 4 // 5, mib),)})


def counted(snapshot):
    return {one.meta.name: one.requests.memory_bytes // MIB for one in with_used_memory(snapshot).pods}


def bought(plan):
    assert not plan.internal_errors
    return sorted(launch.instance_type for launch in plan.launches)
