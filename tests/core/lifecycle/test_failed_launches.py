"""All back-offs and failure counters agree on whether a launch has failed."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.state.backoff_kinds import BackoffKind, kind_of
from agent.model import names
from agent.model.kubernetes import Condition
from tests.build import NOW, claim, conditions, machine, meta, node, pod, snapshot

CAUSES = {
    "Client.InstanceInitiatedShutdown": {BackoffKind.FAILED_JOIN, BackoffKind.FAILING_POOL},
    "Server.InternalError": {BackoffKind.EARLY_END},
}


def lessons(cause, *, is_rebuilt=False, marks=(), has_node=False, is_reclaimed=False):
    """Return the kinds of back-off and the count of failed joins, after an instance ended before its registration."""
    ended = machine(state="terminated", state_reason=cause)
    young = claim(instance=ended, conditions=(*conditions("Launched"), *marks))
    young = replace(young, interruption=NOW) if is_reclaimed else young
    place = {names.NODEPOOL: "workers", names.ZONE: ended.zone, names.INSTANCE_TYPE: ended.instance_type}
    about = replace(
        young.meta,
        created_at=NOW - timedelta(minutes=1),
        deleted_at=NOW,
        labels=place | {names.CAPACITY_TYPE: "spot" if is_reclaimed else "on-demand"},
        annotations={names.ADOPTED_INSTANCE: ended.id} if is_rebuilt else {names.LAUNCHED_FOR_PODS: f'["{pod().key}"]'},
    )
    nodes = (node(ended, meta=meta(ended.id, labels={names.INITIALIZED: "true"})),) if has_node else ()
    pods = (pod(node=ended.id if has_node else ""),)
    plan = decide(snapshot(claims=(replace(young, meta=about),), instances=(ended,), nodes=nodes, pods=pods))
    return {kind_of(*entry) for entry in plan.stored.backoffs.items()}, plan.in_process_state.join_failures


@pytest.mark.parametrize("cause", CAUSES)
def test_early_termination_delays_the_next_launch_and_records_what_to_avoid(cause):
    assert lessons(cause) == ({BackoffKind.LAUNCH, *CAUSES[cause]}, {"workers": 1})


@pytest.mark.parametrize("cause", CAUSES)
@pytest.mark.parametrize("has_node", [True, False])
def test_termination_of_an_old_node_with_a_rebuilt_nodeclaim_is_not_a_failed_launch(cause, has_node):
    assert lessons(cause, is_rebuilt=True, has_node=has_node) == (set(), {})


def test_an_early_reclaim_counts_also_after_a_rebalance_recommendation():
    marks = [Condition("DisruptionReason", "True", "Rebalance")]
    kinds, _ = lessons("Server.SpotInstanceTermination", marks=marks, is_reclaimed=True)
    assert BackoffKind.EARLY_END in kinds


@pytest.mark.parametrize("cause", CAUSES)
def test_termination_requested_by_joinery_is_not_a_failed_launch(cause):
    assert lessons(cause, marks=[Condition("DisruptionReason", "True", "Static")]) == (set(), {})
