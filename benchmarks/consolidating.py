"""Consolidation after a scale-down: how long one decision takes, and what the nodes cost once the cluster is stable.

Nodes are of random types, or chosen by Joinery. They are filled with small services, of which 40 % have ended. Each
decision is carried out at once, and the budget says how many nodes it may remove. A fresh packing launches nodes for
the same pods as if there were none.

"One new pod" is one decision about that cluster with one more pod. The daemon looks for consolidation in a second
process.
"""

import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import msgspec

from agent.core.decide import decide
from agent.core.forecast.cluster_after_plan import STARTUP_CONDITIONS, simulate_plan
from agent.core.forecast.future_cycles import CYCLE_DURATION
from agent.core.scheduling.offerings import price_of
from agent.core.state.cluster import ClusterState
from agent.daemon.consolidation_runner import SearchProcess
from agent.model import names
from agent.model.actions import DisruptNode
from agent.model.ec2 import InstanceType
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Condition, DisruptionBudget, Meta, Node, NodeClaim, NodePool, Pod
from agent.model.names import ClassName, NodeName, PoolName, ProviderId
from agent.model.plan import ConsolidationResult
from agent.model.resources import Resources
from benchmarks import mixes
from benchmarks.report import Row
from benchmarks.workloads import NOW, ZONES, pending_pod

SECONDS, DEARER_PERCENT, MOVES = 5.0, 5, 1.05
KEPT = 0.6
"""The share of the pods that is left."""
FULL = 0.92
"""Of a node, before the scale-down."""


class Case(NamedTuple):
    """A cluster after a scale-down."""

    nodes: int
    budget: str = "100%"
    is_bought_well: bool = False
    """Nodes were bought for the pods that there were; else they are of random types."""

    @property
    def name(self) -> str:
        """As the table has it."""
        kind = "nodes that Joinery chose" if self.is_bought_well else f"{self.nodes:,} nodes of random types"
        return f"consolidate {kind}, budget {self.budget}"


BESIDE = Case(1_000)
"""A pod comes to this cluster while another process looks for nodes that are not worth their price."""
CASES = (Case(100), Case(300), Case(300, "10%"), Case(1_000), Case(1_000, is_bought_well=True))


def measure() -> Iterator[Row]:
    """Every decision until nothing goes any more; the first ones look at the most."""
    for case in CASES:
        fleet = _cluster(case)
        took, moved, before = [], 0, _price(fleet)
        while True:
            began = time.process_time()
            plan = decide(fleet)
            took.append(time.process_time() - began)
            left = {a.node.name for a in plan.actions if isinstance(a, DisruptNode) and a.node is not None}
            if not left:
                break
            moved += sum(pod.node_name in left for pod in fleet.pods)
            fleet = msgspec.structs.replace(
                simulate_plan(fleet, plan, fleet.now + CYCLE_DURATION), in_process_state=fleet.in_process_state
            )
        fresh = decide(_unplaced(fleet)).price.after
        dearer = 100 * (_price(fleet) / fresh - 1)
        what = f"{case.name}, {len(fleet.pods):,} pods"
        yield Row(f"{what}: CPU time of the slowest decision", (max(took),), "s", SECONDS)
        # Where nodes were bought for these pods, a few percent are not worth moving them.
        most = None if case.is_bought_well else DEARER_PERCENT
        yield Row(f"{what}: final price above a fresh packing", (dearer,), "%", most, 1)
        yield Row(f"{what}: saving on the initial price", (100 * (1 - _price(fleet) / before),), "%", digits=0)
        yield Row(f"{what}: evictions per pod", (moved / len(fleet.pods),), "evictions", MOVES)


def waiting() -> Iterator[Row]:
    """How long a pending pod waits for its decision: alone, beside a search, and in the cycle that takes the answer."""
    fleet = _cluster(BESIDE)
    # Empty nodes go first.
    fleet = simulate_plan(fleet, decide(fleet), fleet.now + CYCLE_DURATION)
    raw = msgspec.msgpack.encode(fleet)
    cycle = msgspec.structs.replace(fleet, pods=(*fleet.pods, pending_pod(0, 100, 100)), consolidate=False)
    alone, beside = [_seconds(cycle) for _ in range(5)], list[float]()
    with ThreadPoolExecutor(1) as pool:
        search = pool.submit(SearchProcess(), raw)
        while not search.done():
            beside.append(_seconds(cycle))
    answer = msgspec.msgpack.decode(search.result(), type=ConsolidationResult)
    taken = [_seconds(msgspec.structs.replace(cycle, search_result=answer)) for _ in range(3)]
    inside = [_seconds(msgspec.structs.replace(cycle, consolidate=True)) for _ in range(3)]
    what = f"one new pod, {BESIDE.nodes:,} nodes with {len(fleet.pods):,} pods: decision time"
    yield Row(what, tuple(alone), "s")
    yield Row(f"{what}, during a consolidation search", tuple(beside), "s")
    yield Row(f"{what}, when {len(answer.claims_to_remove)} nodes are selected for removal", tuple(taken), "s")
    yield Row(f"{what}, with the search in the same process", tuple(inside), "s")


def _seconds(fleet: Snapshot) -> float:
    began = time.perf_counter()
    decide(fleet)
    return time.perf_counter() - began


def _cluster(case: Case) -> Snapshot:
    chance = random.Random(case.nodes)
    fleet = _fleet(case.nodes, chance)
    if case.is_bought_well:
        waiting = _unplaced(fleet)
        bought = simulate_plan(waiting, decide(waiting), waiting.now)
        fleet = msgspec.structs.replace(bought, pods=tuple(pod for pod in bought.pods if chance.random() < KEPT))
    pool = msgspec.structs.replace(fleet.pools[0], budgets=(DisruptionBudget(nodes=case.budget),))
    return msgspec.structs.replace(fleet, pools=(pool,))


def _fleet(count: int, chance: random.Random) -> Snapshot:
    """Nodes of random types of 2 to 16 cores, filled with small services of which a part has gone."""
    empty = mixes.snapshot("micro", 0)
    types = [t for t in empty.instance_types[ClassName("default")] if 2000 <= t.capacity.cpu_milli <= 16_000]
    shapes = mixes.shapes("micro", chance)
    claims, nodes, pods = list[NodeClaim](), list[Node](), list[Pod]()
    for number in range(count):
        kind = chance.choice(types)
        claim, node = _node(number, kind, chance.randrange(len(ZONES)))
        claims.append(claim)
        nodes.append(node)
        room = Resources(round(kind.allocatable.cpu_milli * FULL), round(kind.allocatable.memory_bytes * FULL), 100)
        while (pod := _picked(len(pods), shapes, chance)).requests.fits_in(room):
            room -= pod.requests
            placed = {"node_name": node.name, "phase": "Running", "unschedulable": False, "ready": True}
            pods.append(msgspec.structs.replace(pod, **placed))
    pool = NodePool(
        Meta("default", uid="pool"),
        ClassName("default"),
        consolidation_policy="WhenEmptyOrUnderutilized",
    )
    left = tuple(pod for pod in pods if chance.random() < KEPT)
    return msgspec.structs.replace(empty, pools=(pool,), claims=tuple(claims), nodes=tuple(nodes), pods=left)


def _picked(number: int, shapes: list[mixes.Shape], chance: random.Random) -> Pod:
    cpu, mib, _ = chance.choices(shapes, [weight for *_, weight in shapes])[0]
    return msgspec.structs.replace(pending_pod(number, cpu, mib), owner_uid=f"app-{cpu}-{mib}")


def _node(number: int, kind: InstanceType, zone: int) -> tuple[NodeClaim, Node]:
    name, provider = NodeName(f"i-{number}"), ProviderId(f"aws:///{ZONES[zone]}/i-{number}")
    labels = {r.key: r.values[0] for r in kind.requirements if r.operator == "In"}
    labels |= {names.NODEPOOL: "default", names.ZONE: ZONES[zone], names.CAPACITY_TYPE: "on-demand"}
    room = {"capacity": kind.capacity, "allocatable": kind.allocatable}
    claim = NodeClaim(
        Meta(f"default-{number}", uid=f"default-{number}", labels=labels),
        ClassName("default"),
        provider_id=provider,
        node_name=name,
        conditions=tuple(Condition(kind, "True", kind, last_transition=NOW) for kind in STARTUP_CONDITIONS),
        pool=PoolName("default"),
        **room,
    )
    return claim, Node(Meta(name, uid=name, labels=labels | {names.HOSTNAME: name}), provider, ready="True", **room)


def _price(fleet: Snapshot) -> int:
    cluster = ClusterState.of(fleet)
    return sum(price_of(cluster, claim) for claim in fleet.claims)


def _unplaced(fleet: Snapshot) -> Snapshot:
    """The same pods without any node."""
    waiting = {"node_name": None, "phase": "Pending", "unschedulable": True, "ready": False}
    pods = tuple(msgspec.structs.replace(pod, **waiting) for pod in fleet.pods)
    return msgspec.structs.replace(fleet, claims=(), nodes=(), pods=pods)
