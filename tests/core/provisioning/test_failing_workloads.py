"""A workload whose pods fail on two nodes that were launched for it gets no third node."""

import json
from datetime import timedelta

from agent.core.decide import decide
from agent.model import names
from agent.model.kubernetes import Workload
from tests.build import NOW, meta, pod
from tests.core.disruption.rules_disruption_helpers import own, running, world

EARLIER = NOW - timedelta(minutes=5)
WORKLOADS = {
    "web": Workload(meta("web", namespace="default", uid="web"), "Deployment"),
    "old": Workload(meta("web-old", namespace="default", uid="old"), "ReplicaSet", owner_uid="web"),
    "new": Workload(meta("web-new", namespace="default", uid="new"), "ReplicaSet", owner_uid="web"),
}


def node_with(number, one, bought_for="web-new-gone"):
    return own(number, one, annotations={names.LAUNCHED_FOR_PODS: json.dumps([f"default/{bought_for}"])})


def failing(number, **fields):
    broken = pod(f"web-new-{number}", cpu="2", owner_uid="new", waiting="ErrImagePull: no", started_at=EARLIER)
    return node_with(number, broken, **fields)


def gets_a_node(owner, *nodes):
    plan = decide(world(*nodes, pods=(pod("next", cpu="2", owner_uid=owner),), workloads=WORKLOADS, disrupt=False))
    assert len(plan.launches) + len(plan.scheduling_failures) == 1
    return bool(plan.launches)


def test_only_failures_on_nodes_launched_for_the_workload_count():
    assert not gets_a_node("new", failing(1), failing(2))
    assert gets_a_node("new", failing(1))
    assert gets_a_node("new", failing(1), failing(2, bought_for="api-5d8f7-x7k2p"))


def test_the_replicas_that_serve_during_a_stuck_rollout_still_get_nodes():
    serving = node_with(3, running("web-old-1", cpu="2", owner_uid="old"))

    assert gets_a_node("old", failing(1), failing(2), serving)
    assert not gets_a_node("new", failing(1), failing(2), serving)


def test_two_bad_nodes_do_not_stop_a_workload_that_has_since_started_on_another():
    def works_since(minutes):
        return node_with(
            3, running("web-new-3", cpu="2", owner_uid="new", ready_since=NOW - timedelta(minutes=minutes))
        )

    assert gets_a_node("new", failing(1), failing(2), works_since(4))
    assert not gets_a_node("new", failing(1), failing(2), works_since(60))
