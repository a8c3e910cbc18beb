"""Limits and maxPricePerHour are spent on as many pods as they allow, and no workload is shut out by another."""

import random
import re
from collections import Counter
from typing import Any

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.provisioning.instance_types import with_dedicated_tenancy
from agent.model import names
from agent.model.ec2 import offering_key
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import NodePool, Pod, Taint, Toleration
from agent.model.names import ClassName
from agent.model.plan import Plan
from agent.model.scheduling_constraints import Requirement
from tests.build import NOW, claim, instance_type, machine, meta, pod, pool, snapshot

SIZES = tuple(
    instance_type(f"{family}.{cpu}", cpu, cpu * gib, round(cpu * price, 4))
    for family, gib, price in (("c", 2, 0.04), ("r", 8, 0.065))
    for cpu in (2, 4, 8, 16, 32)
)


def workload(name: str, replicas: int, cpu: str, memory: str = "1Gi", **fields: Any) -> list[Pod]:
    return [pod(f"{name}-{n}", cpu=cpu, memory=memory, owner_uid=name, **fields) for n in range(replicas)]


def world(pods: list[Pod], cap: float | None = None, max_nodes: int = 100, **fields: Any) -> Snapshot:
    dollars = round(cap * 1e9) if cap is not None else None
    limits = DecisionSettings(max_price_nano_usd=dollars, max_nodes=max_nodes, launches_per_minute=1000)
    return snapshot(pods=tuple(pods), settings=limits, instance_types={ClassName("default"): SIZES}, **fields)


def served(plan: Plan) -> Counter[str]:
    return Counter(p.pod.removeprefix("default/").rpartition("-")[0] for p in plan.placements)


def figures(plan: Plan) -> list[float]:
    (message,) = {why.message for refusal in plan.scheduling_failures for _, why in refusal.reasons}
    return [float(amount) for amount in re.findall(r"\$([0-9.]+)", message)]


@pytest.mark.parametrize("lost", ["zone", "type", "class"])
def test_running_node_counts_against_the_price_cap_whatever_its_nodeclass_now_allows(lost: str) -> None:
    labels = {names.INSTANCE_TYPE: "c.8", names.ZONE: "ap-northeast-2c", names.CAPACITY_TYPE: "on-demand"}
    labels |= {"zone": {names.ZONE: "ap-northeast-2b"}, "type": {names.INSTANCE_TYPE: "old.8"}, "class": {}}[lost]
    running = replace(claim(), meta=meta("old", labels=labels), provider_id=machine().provider_id, requirements=())
    running = replace(running, node_class=ClassName("deleted" if lost == "class" else "default"))
    there = world(workload("burst", 8, "1500m"), cap=0.4, claims=(running,), instances=(machine(claim="old"),))

    plan = decide(replace(there, running_prices={offering_key(labels): 320_000_000}))
    assert (plan.price.before, plan.price.after) == (320_000_000, 400_000_000)

    blind = decide(there)
    assert sum(launch.price_nano_usd for launch in blind.launches) == (0 if lost == "type" else 80_000_000)
    assert ("type old.8 (NodeClaim old) is not known" in str(blind.scheduling_failures)) == (lost == "type")


def test_price_cap_is_spent_on_the_nodes_that_fit_the_most_pods() -> None:
    """$0.50 pays for 12 CPUs. Six nodes of two would hold six pods."""
    assert served(decide(world(workload("burst", 12, "1500m"), cap=0.5))) == {"burst": 7}


@pytest.mark.parametrize("small", ["a", "z"])
@pytest.mark.parametrize("cpu", ["1200m", "2"])
@pytest.mark.parametrize(
    "limit",
    [{"cap": 1.28}, {"max_nodes": 1}, {"pools": (pool(limits={"cpu": 32_000}),)}],
    ids=["maxPricePerHour", "maxNodes", "limits"],
)
def test_burst_leaves_capacity_for_the_pod_of_another_workload(small: str, cpu: str, limit: dict[str, Any]) -> None:
    plan = decide(world([*workload("burst", 100, "2"), *workload(small, 1, cpu)], **limit))
    assert served(plan) == {"burst": 15, small: 1}


def test_burst_in_a_higher_weight_pool_leaves_part_of_the_price_cap_for_another_pool() -> None:
    heavy = pool("heavy", weight=10, taints=(Taint("batch", "NoSchedule"),))
    pods = [*workload("burst", 100, "2", tolerations=(Toleration("batch", "Exists"),)), *workload("web", 1, "2")]
    assert served(decide(world(pods, cap=1.28, pools=(heavy, pool())))) == {"burst": 15, "web": 1}


def test_two_bursts_share_the_cap_unless_one_has_the_higher_priority() -> None:
    first = workload("a", 50, "2")
    assert served(decide(world([*first, *workload("b", 50, "2")], cap=1.28))) == {"a": 8, "b": 8}
    assert served(decide(world([*first, *workload("b", 50, "2", priority=1)], cap=1.28))) == {"b": 16}


def test_fallback_types_are_limited_to_what_remains_of_the_price_cap() -> None:
    (launch,) = decide(world(workload("web", 1, "2"), cap=0.2)).launches
    assert launch.instance_types == ("c.2", "r.2", "c.4")


def test_min_values_take_no_more_of_the_cap_than_they_need() -> None:
    two = Requirement(names.INSTANCE_TYPE, "In", ("c.2", "r.2", "c.4"), min_values=2)
    plan = decide(world(workload("web", 9, "2"), cap=0.39, pools=(pool(requirements=(two,)),)))
    assert [launch.instance_types for launch in plan.launches] == [("c.2", "r.2")] * 3


def test_unschedulable_reason_quotes_the_price_of_the_plan() -> None:
    plan = decide(world(workload("burst", 100, "1500m"), cap=1.03))
    assert figures(plan) == [sum(launch.price_nano_usd for launch in plan.launches) / 1e9, 1.04, 1.03]


def test_unschedulable_reason_names_the_amount_reserved_for_an_in_flight_launch() -> None:
    either = (Requirement(names.INSTANCE_TYPE, "In", ("c.2", "c.8")),)
    coming = claim(meta=meta("workers-1"), requirements=either)
    assert figures(decide(world(workload("web", 1, "4"), cap=0.4, claims=(coming,)))) == [0.32, 0.48, 0.4, 0.24]


def test_unschedulable_reason_names_the_cost_of_terminating_nodes() -> None:
    leaving = claim(instance=machine(), meta=meta("workers-1", labels={names.INSTANCE_TYPE: "c.8"}, deleted_at=NOW))
    assert figures(decide(world(workload("web", 1, "4"), cap=0.4, claims=(leaving,)))) == [0.32, 0.48, 0.4, 0.32]


def _random_pool(chance: random.Random, name: str) -> NodePool:
    allowed = tuple(kind.name for kind in chance.sample(SIZES, chance.randint(1, len(SIZES))))
    limits = {
        "cpu": chance.randint(0, 80) * 1000,
        "memory": chance.randint(0, 300) << 30,
        "nodes": chance.randint(0, 6),
    }
    return pool(
        name,
        weight=chance.choice((0, 0, 10)),
        requirements=(Requirement(names.INSTANCE_TYPE, "In", allowed),),
        limits={key: limit for key, limit in limits.items() if chance.random() < 0.4},
    )


@pytest.mark.parametrize("seed", range(100))
def test_no_pod_is_unschedulable_while_a_node_for_it_fits_the_price_cap_and_limits(seed: int) -> None:
    chance = random.Random(seed)
    pools = tuple(_random_pool(chance, f"pool{n}") for n in range(chance.randint(1, 3)))
    pods = []
    for number in range(chance.randint(1, 5)):
        size = f"{chance.choice((100, 700, 1500, 3000, 7000, 20_000))}m", f"{chance.choice((1, 3, 12, 40))}Gi"
        selector = {names.NODEPOOL: chance.choice(pools).name} if chance.random() < 0.3 else {}
        replicas, priority = chance.choice((1, 2, 9, 40)), chance.choice((0, 0, 0, 5))
        pods += workload(f"w{number}", replicas, *size, priority=priority, node_selector=selector)
    cap, max_nodes = chance.choice((0.1, 0.5, 1.0, 2.5, 6.0)) + chance.random() / 10, chance.choice((2, 5, 100, 100))
    plan = decide(world(pods, cap, max_nodes, pools=pools))

    def is_allowed(nodes: list[tuple[str, str]]) -> bool:
        kinds = [(name, next(kind for kind in SIZES if kind.name == wanted)) for name, wanted in nodes]
        used = Counter[tuple[str, str]]()
        for name, kind in kinds:
            used.update({(name, key): amount for key, amount in (*kind.capacity.items(), ("nodes", 1))})
        return (
            len(nodes) <= max_nodes
            and sum(kind.offerings[0].price_nano_usd for _, kind in kinds) <= cap * 1e9
            and all(used[one.name, key] <= limit for one in pools for key, limit in one.limits.items())
        )

    bought = [(str(launch.draft.pool), str(launch.instance_type)) for launch in plan.launches]
    assert is_allowed(bought)
    assert is_allowed([(launch.draft.pool, launch.instance_types[-1]) for launch in plan.launches])
    refused = {refusal.pod for refusal in plan.scheduling_failures}
    assert len(refused) + len(plan.placements) == len(pods)
    for waiting in {one.owner_uid: one for one in pods if one.key in refused}.values():
        for one in (one for one in pools if waiting.node_selector.get(names.NODEPOOL, one.name) == one.name):
            for kind in (kind for kind in SIZES if kind.name in one.requirements[0].values):
                assert not (waiting.requests.fits_in(kind.allocatable) and is_allowed([*bought, (one.name, kind.name)]))


def test_default_tenancy_launch_lists_no_dedicated_offerings_if_its_cheapest_type_has_none() -> None:
    both = pool(requirements=(Requirement(names.TENANCY, "In", ("dedicated", "default")),))
    default = Requirement(names.TENANCY, "In", ("default",))
    cheap, other = (replace(kind, requirements=(*kind.requirements, default)) for kind in SIZES[:2])
    types = {ClassName("default"): (cheap, replace(other, dedicated_price_nano_usd=500_000_000))}
    asked = snapshot(pods=(pod(),), pools=(both,), instance_types=types)
    (launch,) = decide(replace(asked, instance_types=with_dedicated_tenancy(types, (both,)))).launches
    (without_dedicated,) = decide(asked).launches
    assert launch.candidates == without_dedicated.candidates
