"""Helpers that test_gangs.py shares with other tests."""

from collections import Counter
from datetime import timedelta
from typing import Any

from msgspec.structs import replace

from agent.model.inputs.snapshot import Snapshot
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.kubernetes import Pod
from agent.model.plan import Plan
from tests.build import pod, pool, snapshot


def gang(name: str, size: int, cpu: str = "3", **fields: Any) -> tuple[Pod, ...]:
    """Return a gang. Each pod of 3 CPU needs a node to itself."""
    return tuple(pod(f"{name}-{number:02}", cpu=cpu, gang=name, **fields) for number in range(size))


def limited(nodes: int, *pods: Pod, **fields: Any) -> Snapshot:
    return snapshot(pods=pods, pools=(pool(limits={"nodes": nodes}),), **fields)


def placed(plan: Plan) -> dict[str, int]:
    return Counter(placement.pod.removeprefix("default/").partition("-")[0] for placement in plan.placements)


def carried_out(asked: Snapshot, plan: Plan, launches: int | None = None, seconds: int = 61) -> Snapshot:
    claims = (*asked.claims, *(launch.draft.to_nodeclaim(asked.now) for launch in plan.launches[:launches]))
    later, configmap = asked.now + timedelta(seconds=seconds), StateConfigMap(stored=plan.stored)
    return replace(asked, now=later, claims=claims, seed=str(later), configmap=configmap)
