"""Back-offs grow, and never overflow."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import exponential_delay
from agent.model import names
from agent.model.inputs.stored_state import Backoff, StateConfigMap, StoredState
from agent.model.reasons import Reason
from tests.build import NOW, claim, conditions, machine, node, pod, snapshot
from tests.core.disruption.rules_disruption_helpers import READY, own, small, world


@pytest.mark.parametrize("kind", BackoffKind)
def test_delay_doubles_up_to_its_maximum_for_any_number_of_failures(kind):
    delays = [exponential_delay(kind.first_delay, kind.max_delay, failures) for failures in (1, 2, 48, 10**9)]
    assert delays == [kind.first_delay, min(2 * kind.first_delay, kind.max_delay), kind.max_delay, kind.max_delay]


def test_zero_failures_give_the_initial_delay():
    assert exponential_delay(timedelta(seconds=1), timedelta(minutes=1), 0) == timedelta(seconds=1)


@pytest.mark.parametrize("is_rebuilt", [False, True])
def test_new_node_ends_a_backoff_but_a_rebuilt_nodeclaim_does_not(is_rebuilt):
    failed = Backoff(5, NOW - timedelta(minutes=1), NOW + timedelta(minutes=1), Reason("InstanceGone", "it ended"))
    annotations = {names.ADOPTED_INSTANCE: own(1).machine.id} if is_rebuilt else {}
    one = own(1, small("web", owner_uid="web"), conditions=conditions(*READY, at=NOW), annotations=annotations)
    plan = decide(world(one, configmap=StateConfigMap(stored=StoredState(backoffs={"web": failed}))))
    assert ("web" in plan.stored.backoffs) == is_rebuilt


def test_interruptions_older_than_their_rebuilt_nodeclaims_are_counted_only_once():
    machines, claims = (machine(1), machine(2)), []
    for number, instance in enumerate(machines):
        one = claim(f"workers-{number + 1}", instance=instance, interruption=NOW - timedelta(seconds=30 - number))
        labels = one.meta.labels | {names.CAPACITY_TYPE: "spot"}
        claims.append(replace(one, meta=replace(one.meta, created_at=NOW, labels=labels)))
    nodes = tuple(node(instance) for instance in machines)
    pods = tuple(pod(f"web-{instance.id}", node=instance.id, owner_uid="web") for instance in machines)
    asked = snapshot(claims=tuple(claims), instances=machines, nodes=nodes, pods=pods)
    first = decide(asked).stored
    assert first.backoffs.keys() == {"web", "early/workers/spot//"}
    assert decide(replace(asked, configmap=StateConfigMap(stored=first))).stored == first
