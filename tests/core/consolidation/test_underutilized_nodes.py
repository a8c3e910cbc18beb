"""Consolidating underutilized nodes: what replaces them, at what price, and with how few evictions."""

import sys
from collections import Counter
from datetime import timedelta
from typing import Any

import msgspec
import pytest

from agent.core.decide import decide
from agent.core.forecast.cluster_after_plan import simulate_plan
from agent.core.forecast.future_cycles import CYCLE_DURATION
from agent.model import names
from agent.model.actions import DisruptNode
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import DisruptionBudget
from agent.model.names import ClassName, PodKey
from agent.model.scheduling_constraints import PodAffinityTerm, PreferredTerm, Requirement, TopologySpread
from tests.build import NOW, TYPES, ZONE_A, ZONE_C, instance_type, meta
from tests.core.consolidation.consolidation_helpers import scattered
from tests.core.disruption.rules_disruption_helpers import ANY, Own, going, gone, kept, own, running, small, world

WEB = (Requirement("app", "In", ("web",)),)
HOST, ZONE = names.HOSTNAME, names.ZONE


def apart(key: str, **fields: Any) -> dict[str, Any]:
    return {"preferred_anti_affinity": (PodAffinityTerm(key, WEB, weight=100),)} | fields


def anyway(key: str) -> dict[str, Any]:
    return {"spread": (TopologySpread(key, 1, WEB, hard=False),)}


def fleet(*zones: str, **asked: Any) -> list[Own]:
    """A node with one pod of an application in each of these zones."""
    labels = {"app": "web"}
    return [
        own(
            n,
            small(f"web-{n}", meta=meta(f"web-{n}", namespace="default", labels=labels), **asked),
            labels={ZONE: zone},
            kind="t3.medium",
        )
        for n, zone in enumerate(zones, 1)
    ]


IN_A = {"preferred_terms": (PreferredTerm(1, (Requirement(ZONE, "In", (ZONE_A,)),)),)}


@pytest.mark.parametrize(
    ("zones", "asked", "left"),
    [
        ((ZONE_A, ZONE_A, ZONE_A), {}, 1),
        ((ZONE_A, ZONE_A, ZONE_A), apart(HOST), 3),
        ((ZONE_A, ZONE_A, ZONE_A), anyway(HOST), 3),
        ((ZONE_A, ZONE_C), apart(ZONE), 2),
        ((ZONE_A, ZONE_A, ZONE_C), anyway(ZONE), 2),
        ((ZONE_A, ZONE_A), apart(ZONE), 1),
    ],
    ids=["no preference", "nodes", "spread over nodes", "zones", "spread over zones", "never met"],
)
def test_consolidation_keeps_satisfied_spread_and_anti_affinity_preferences(
    zones: tuple[str, ...], asked: dict[str, Any], left: int
) -> None:
    there = fleet(*zones, **asked)
    assert len(there) - len(gone(*there)) == left
    ignored = DecisionSettings(preference_policy="Ignore")
    assert len(there) - len(gone(*there, settings=ignored)) == 1


def test_only_pod_outside_its_preferred_zone_is_rescheduled() -> None:
    here, there = fleet(ZONE_A, ZONE_C, **IN_A)
    assert gone(here, there) == {"workers-2": "Underutilized"}


def test_pod_is_not_rescheduled_away_from_pods_that_it_has_preferred_affinity_to() -> None:
    near = {"preferred_affinity": (PodAffinityTerm(ZONE, WEB, weight=1),)}
    first, second = fleet(ZONE_A, ZONE_A, **near)
    room = own(3, running("big", cpu="1500m"), labels={ZONE: ZONE_C}, kind="t3.medium")
    places = {p.pod: p.node for p in decide(world(first, second, room)).placements}
    assert room.node.name not in places.values()


def test_cost_of_honoring_a_preference_is_reported() -> None:
    plan = decide(world(*fleet(ZONE_A, ZONE_A, **apart(HOST))))
    assert going(plan) == {}
    purpose = "so that pods' scheduling preferences are still met"
    assert f"is kept {purpose}; without that rule, removing it would save $0.0520/h" in kept(plan)


def merging(*alone: Own) -> Snapshot:
    """Types of which the larger is cheaper than two of the smaller, and nodes of the smaller."""
    kinds = (instance_type("t3.large", 2, 8, 0.2), instance_type("t3.xlarge", 4, 16, 0.27))
    return world(*alone, instance_types={ClassName("default"): kinds})


def single(number: int) -> Own:
    """A node whose pod bears none that has a name."""
    away = (PodAffinityTerm(HOST, (Requirement("app", "Exists"),)),)
    about = meta(f"queue-{number}", namespace="default", labels={"app": "queue"})
    return own(number, running(about.name, cpu="1950m", meta=about, anti_affinity=away))


@pytest.mark.parametrize("few", [2, 4])
def test_mergeable_nodes_are_found_among_nodes_that_cannot_be_improved(few: int) -> None:
    full = [single(n) for n in range(1, 8)]
    about = [meta(f"small-{n}", namespace="default", labels={"app": "small"}) for n in range(3 * few)]
    pods = [running(own.name, cpu="600m", memory="1Gi", meta=own) for own in about]
    half = [own(n, *pods[3 * (n - 8) : 3 * (n - 7)]) for n in range(8, 8 + few)]
    plan = decide(merging(*full, *half))
    assert set(going(plan)) == {there.claim.name for there in half}
    assert [launch.instance_type for launch in plan.launches] == ["t3.xlarge"] * (few // 2)


@pytest.mark.parametrize(("minutes", "merged"), [(20, 0), (70, 2)])
def test_consolidation_with_small_gain_waits_until_pods_stop_changing(minutes: int, merged: int) -> None:
    about = [meta(f"small-{n}", namespace="default", labels={"app": "small"}) for n in range(6)]
    pods = [running(own.name, cpu="600m", memory="1Gi", meta=own) for own in about]
    changed = NOW - timedelta(minutes=minutes)
    half = [own(8, *pods[:3], last_pod_event_at=changed), own(9, *pods[3:], last_pod_event_at=changed)]
    assert len(going(decide(merging(*map(single, range(1, 8)), *half)))) == merged


def test_one_node_that_could_be_cheaper_is_found_among_others_that_cannot_be_improved() -> None:
    full = [own(n, running(f"f{n}", cpu="1950m", memory="7Gi")) for n in range(1, 9)]
    dear = own(9, running("p", cpu="1500m", memory="3Gi"))
    assert gone(*full, dear) == {"workers-9": "Underutilized"}


def moved(there: Snapshot) -> tuple[Snapshot, int]:
    """The cluster once nothing goes any more, and how many pods were moved until then."""
    moves = 0
    while True:
        plan = decide(there)
        left = {a.node.name for a in plan.actions if isinstance(a, DisruptNode) and a.node is not None}
        if not left:
            return there, moves
        moves += sum(pod.node_name in left for pod in there.pods)
        # Pods that were moved have settled by then, whoever looked.
        there = msgspec.structs.replace(
            simulate_plan(there, plan, there.now + CYCLE_DURATION), in_process_state=there.in_process_state
        )


@pytest.mark.parametrize("budget", ["100%", "10%"])
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_consolidating_badly_packed_nodes_evicts_each_pod_about_once_or_less(seed: int, budget: str) -> None:
    pools = (msgspec.structs.replace(ANY, budgets=(DisruptionBudget(nodes=budget),)),)
    for kinds, most in ((("t3.large", "t3.xlarge"), 1.05), (("t3.medium",), 0.7)):
        there = world(*scattered(seed, kinds), pools=pools, settings=DecisionSettings(launches_per_minute=100))
        rest, moves = moved(there)
        assert moves <= most * len(there.pods)
        waiting = {"node_name": None, "phase": "Pending", "unschedulable": True}
        fresh = tuple(msgspec.structs.replace(pod, **waiting) for pod in there.pods)
        anew = decide(msgspec.structs.replace(there, claims=(), nodes=(), instances=(), pods=fresh))
        assert decide(rest).price.after <= 1.05 * anew.price.after


def test_consolidation_gain_is_weighed_against_whole_pool() -> None:
    """Also against nodes that may not go now."""
    busy = msgspec.structs.replace(ANY, consolidation_policy="Balanced")
    about = meta("safe", namespace="default", annotations={names.DO_NOT_DISRUPT: "true"})
    pods = [running(f"p{n}", cpu="200m", memory="300Mi") for n in range(8)]
    half = own(1, *pods, kind="t3.medium"), own(2, small("b"), kind="t3.medium")
    safe = [own(n, running("safe", cpu="1900m", meta=about), kind="t3.xlarge") for n in range(3, 6)]
    assert gone(*half, *safe, pools=(busy,)) != {}
    assert TYPES
    assert PodKey


def test_decision_work_grows_linearly_with_nodes_and_pods() -> None:
    """Counted in calls. Nothing can go here, so that everything is tried."""

    def calls(count: int) -> int:
        full = [
            own(n, *(running(f"p{n}-{m}", cpu="600m", memory="1Gi") for m in range(3)), kind="t3.medium")
            for n in range(count)
        ]
        there, counted = world(*full), Counter[str]()
        sys.setprofile(lambda _, event, __: counted.update((event,)))
        try:
            plan = decide(there)
        finally:
            sys.setprofile(None)
        assert going(plan) == {}
        return counted["call"]

    assert calls(400) < 4.5 * calls(100)
