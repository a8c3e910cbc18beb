"""All lessons from a launch agree on whether it has failed."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.backoffs import BackoffKind, kind_of
from agent.core.decide import decide
from agent.model import names
from agent.model.kubernetes import Condition
from tests.build import NOW, claim, conditions, machine, meta, node, pod, snapshot

CAUSES = {
    "Client.InstanceInitiatedShutdown": BackoffKind.FAILED_JOIN,
    "Server.InternalError": BackoffKind.EARLY_END,
}


def lessons(cause, *, is_rebuilt=False, marks=()):
    """Return the kinds of back-off and the count of failed joins, after an instance ended before its registration."""
    ended = machine(state="terminated", state_reason=cause)
    young = claim(instance=ended, conditions=(*conditions("Launched"), *marks))
    place = {names.NODEPOOL: "workers", names.ZONE: ended.zone, names.INSTANCE_TYPE: ended.instance_type}
    about = replace(
        young.meta,
        created_at=NOW - timedelta(minutes=1),
        deleted_at=NOW,
        labels=place | {names.CAPACITY_TYPE: "on-demand"},
        annotations={names.ADOPT: ended.id} if is_rebuilt else {names.PODS: f'["{pod().key}"]'},
    )
    nodes = (node(ended, meta=meta(ended.id, labels={names.INITIALIZED: "true"})),) if is_rebuilt else ()
    pods = (pod(node=ended.id if is_rebuilt else ""),)
    plan = decide(snapshot(claims=(replace(young, meta=about),), machines=(ended,), nodes=nodes, pods=pods))
    return {kind_of(*entry) for entry in plan.holds.backoffs.items()}, plan.memory.join_failures


@pytest.mark.parametrize("cause", CAUSES)
def test_a_new_instance_that_ends_delays_the_next_launch_and_teaches_what_to_avoid(cause):
    assert lessons(cause) == ({BackoffKind.LAUNCH, CAUSES[cause]}, {"workers": 1})


@pytest.mark.parametrize("cause", CAUSES)
def test_the_end_of_an_old_node_whose_claim_was_just_rebuilt_teaches_nothing(cause):
    assert lessons(cause, is_rebuilt=True) == (set(), {})


@pytest.mark.parametrize("cause", CAUSES)
def test_the_end_of_an_instance_that_was_given_back_teaches_nothing(cause):
    assert lessons(cause, marks=[Condition("DisruptionReason", "True", "Static")]) == (set(), {})
