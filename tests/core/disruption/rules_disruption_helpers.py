"""Helpers that test_rules_disruption.py shares with other tests."""

from datetime import timedelta
from typing import Any, NamedTuple

import msgspec

from agent.core.decide import decide
from agent.model import names
from agent.model.actions import DisruptNode
from agent.model.ec2 import Instance, Offering
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import DisruptionBudget, Node, NodeClaim, Pod, PodDisruptionBudget
from agent.model.names import ClassName
from agent.model.plan import Plan
from agent.model.scheduling_constraints import PodCount
from tests.build import (
    NOW,
    TYPES,
    ZONE_A,
    claim,
    conditions,
    instance_type,
    machine,
    meta,
    node,
    pod,
    pool,
    snapshot,
)

READY = ("Launched", "Registered", "Initialized")
OLD = NOW - timedelta(hours=9)
OPEN = (DisruptionBudget(nodes="100%"),)
ANY = pool(consolidation_policy="WhenEmptyOrUnderutilized", budgets=OPEN)
KIND = {kind.name: kind for kind in TYPES}


class Own(NamedTuple):
    """A node of ours with all that belongs to it."""

    machine: Instance
    claim: NodeClaim
    node: Node
    pods: tuple[Pod, ...]


def own(number: int, *pods: Pod, kind: str = "t3.large", labels: dict[str, str] | None = None, **fields: Any) -> Own:
    """A node that is initialised for hours; of ``fields`` those of a node go to it, the others to its claim."""
    of_node = {name: fields.pop(name) for name in Node.__struct_fields__ if name in fields and name != "meta"}
    instance = machine(number, claim=f"workers-{number}", instance_type=kind)
    known = {names.NODEPOOL: "workers", names.INSTANCE_TYPE: kind, names.ZONE: ZONE_A, names.ARCH: "amd64"}
    known |= {names.OS: "linux", names.CAPACITY_TYPE: "on-demand"} | (labels or {})
    room = {"capacity": KIND[kind].capacity, "allocatable": KIND[kind].allocatable}
    about: dict[str, Any] = {
        "meta": meta(f"workers-{number}", labels=known, created_at=OLD, annotations=fields.pop("annotations", {})),
        "conditions": conditions(*READY, at=OLD),
    }
    there = claim(f"workers-{number}", instance=instance, **(room | about | fields))
    told = {
        "taints": (),
        "meta": meta(instance.id, labels=known | {names.HOSTNAME: instance.id}, created_at=OLD),
    } | room
    here = node(instance, **(told | of_node))
    placed = tuple(msgspec.structs.replace(p, node_name=here.name, phase="Running", unschedulable=False) for p in pods)
    return Own(instance, there, here, placed)


def running(name: str, **fields: Any) -> Pod:
    return pod(name, ready=True, **fields)


def small(name: str, **fields: Any) -> Pod:
    return running(name, cpu="300m", memory="300Mi", **fields)


def world(*nodes: Own, **fields: Any) -> Snapshot:
    about: dict[str, Any] = {
        "instances": tuple(n.machine for n in nodes),
        "claims": tuple(n.claim for n in nodes),
        "nodes": tuple(n.node for n in nodes),
        "pods": (*(p for n in nodes for p in n.pods), *fields.pop("pods", ())),
        "pools": (ANY,),
    }
    return snapshot(**(about | fields))


def going(plan: Plan) -> dict[str, str]:
    """Claims that go, by the reason."""
    return {a.claim.name: a.reason.code for a in plan.actions if isinstance(a, DisruptNode)}


def gone(*nodes: Own, **fields: Any) -> dict[str, str]:
    return going(decide(world(*nodes, **fields)))


def kept(plan: Plan) -> str:
    return "; ".join(f"{b.reason} {b.blocker}: {b.message}" for b in plan.blocked)


def guard(allowed: int = 0, name: str = "web", **fields: Any) -> PodDisruptionBudget:
    about: dict[str, Any] = {"selector": (), "disruptions_allowed": allowed, "max_unavailable": PodCount(1)}
    return PodDisruptionBudget(meta(name, namespace="default"), **(about | fields))


def spotty(count: int) -> dict[ClassName, tuple[Any, ...]]:
    """Types that can be had as spot, each a little dearer than the one before."""
    kinds = []
    for n in range(count):
        kind = instance_type(f"s{n}.medium", 2, 4, 0.05 + n / 1000)
        spot = (Offering(ZONE_A, "spot", 10_000_000 + n * 100_000),)
        kinds.append(msgspec.structs.replace(kind, offerings=(*kind.offerings, *spot)))
    large = msgspec.structs.replace(TYPES[2], offerings=(Offering(ZONE_A, "spot", 90_000_000), *TYPES[2].offerings))
    return {ClassName("default"): (*kinds, TYPES[1], large)}


HASHED = {names.NODEPOOL_HASH: "1", names.NODEPOOL_HASH_VERSION: "v"}
