"""An earlier consolidation result is revalidated, and only the parts that are still valid are carried out."""

import random

import msgspec
import pytest

from agent.core.consolidation.validation import extract_consolidation
from agent.core.decide import decide
from agent.model import names
from agent.model.actions import DisruptNode
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import DisruptionBudget
from agent.model.plan import ConsolidationResult, Plan
from tests.build import meta, pod
from tests.core.consolidation.consolidation_helpers import scattered
from tests.core.disruption.rules_disruption_helpers import ANY, going, kept, own, running, small, world

HALF = own(1, small("a"), kind="t3.medium"), own(2, small("b"), kind="t3.medium")


def found(there: Snapshot) -> ConsolidationResult:
    """As the process that looks for it says."""
    return extract_consolidation(there, decide(there))


def later(there: Snapshot, said: ConsolidationResult) -> Plan:
    return decide(msgspec.structs.replace(there, consolidate=False, search_result=said))


@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize("kinds", [("t3.large", "t3.xlarge"), ("t3.medium",)])
def test_earlier_result_gives_same_plan_as_fresh_search_in_unchanged_cluster(seed: int, kinds: tuple[str, ...]) -> None:
    there = world(*scattered(seed, kinds))
    now, then = decide(there), later(there, found(there))
    assert going(then) == going(now) != {}
    assert (then.launches, then.price.after) == (now.launches, now.price.after)
    assert sorted(then.placements, key=str) == sorted(now.placements, key=str)


def test_plan_lists_consolidatable_nodes_while_search_has_no_result() -> None:
    plan = later(world(*HALF), ConsolidationResult())
    assert (going(plan), plan.consolidatable) == ({}, ("workers-1", "workers-2"))
    assert (
        decide(
            world(own(1, small("a")), pools=(msgspec.structs.replace(ANY, budgets=(DisruptionBudget("0"),)),))
        ).consolidatable
        == ()
    )


def test_earlier_reason_not_to_consolidate_is_reported_only_while_node_is_a_candidate() -> None:
    full = world(own(1, running("a", cpu="1900m", memory="6Gi")))
    said = found(full)
    assert "the other nodes lack free capacity for its pods" in kept(later(full, said))
    about = meta("a", namespace="default", annotations={names.DO_NOT_DISRUPT: "true"})
    held = later(world(own(1, running("a", cpu="1900m", memory="6Gi", meta=about))), said)
    assert "lack free capacity" not in kept(held)


def test_node_that_gained_a_pod_since_search_is_not_removed() -> None:
    said = found(world(*HALF))
    (name,) = said.claims_to_remove
    number = int(name[-1])
    more = own(number, *HALF[number - 1].pods, small("new"), kind="t3.medium")
    assert going(later(world(more, HALF[2 - number]), said)) == {}


def test_fewer_nodes_are_removed_if_target_capacity_was_used_since_search() -> None:
    room = own(9, running("big", cpu="1200m"), kind="t3.medium")
    there = world(*HALF, room)
    said = found(there)
    assert len(said.claims_to_remove) == 2
    taken = own(9, running("big", cpu="1200m"), running("new", cpu="400m"), kind="t3.medium")
    assert len(going(later(world(*HALF, taken), said))) < 2


def test_pending_pods_take_priority_over_earlier_consolidation_result() -> None:
    there = world(*HALF)
    waiting = pod("new", cpu="1500m", unschedulable=True)
    plan = later(msgspec.structs.replace(there, pods=(*there.pods, waiting)), found(there))
    assert ([p.pod for p in plan.placements], going(plan), plan.launches) == (["default/new"], {}, ())


@pytest.mark.parametrize("seed", range(12))
def test_every_pod_of_removed_node_has_a_placement_after_random_changes(seed: int) -> None:
    chance = random.Random(seed)
    there = world(*scattered(seed, ("t3.large", "t3.xlarge")))
    said = found(there)
    assert said.claims_to_remove
    pods = [p for p in there.pods if chance.random() < 0.95]
    for n in range(chance.randint(1, 6)):
        node = chance.choice(there.nodes).name
        pods.append(
            msgspec.structs.replace(
                running(f"new-{n}", cpu="300m"), node_name=node, phase="Running", unschedulable=False
            )
        )
    nodes = tuple(msgspec.structs.replace(n, ready="False") if chance.random() < 0.05 else n for n in there.nodes)
    now = msgspec.structs.replace(there, pods=tuple(pods), nodes=nodes)
    plan = later(now, said)
    left = {a.node.name for a in plan.actions if isinstance(a, DisruptNode) and a.node is not None}
    places = {p.pod: p for p in plan.placements}
    assert left
    assert all(places[p.key].node not in left for p in now.pods if p.node_name in left)
    assert plan.price.after < plan.price.before
