"""Pods that are terminated with their instance count against their PDB, although its status does not show it."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.model import actions as a
from agent.model import names
from agent.model.kubernetes import DISRUPTED, PodDisruptionBudget, Toleration
from tests.build import NOW, claim, conditions, machine, meta, node, pod, snapshot

FIRST, SECOND = machine(1), machine(2)


def replica(name, on, *, came_back=False):
    created = NOW + timedelta(seconds=1 if came_back else -3600)
    about = meta(name, namespace="default", created_at=created)
    return pod(name, node=on, meta=about, ready=True, tolerations=(Toleration(operator="Exists"),))


def two_drains(*pods, allowed=1, first=FIRST, grace_seconds=None):
    """Return the plan for two deleted claims, and pods that share a budget."""
    claims, nodes = [], []
    deadline = grace_seconds and NOW + timedelta(seconds=grace_seconds)
    dated = {names.TERMINATION_TIMESTAMP: deadline.isoformat()} if deadline else {}
    for one in (FIRST, SECOND):
        own = claim(f"claim-{one.id}", instance=one, conditions=conditions("Launched", "Registered", "Initialized"))
        claims.append(replace(own, meta=replace(own.meta, deleted_at=NOW, annotations=dated)))
        marked = meta(one.id, labels={names.EXCLUDE_FROM_LOAD_BALANCERS: "karpenter"})
        nodes.append(node(one, meta=marked, taints=(DISRUPTED,)))
    budget = PodDisruptionBudget(meta("web", namespace="default"), (), disruptions_allowed=allowed)
    found = snapshot(claims=tuple(claims), instances=(first, SECOND), nodes=tuple(nodes), pods=pods, pdbs=(budget,))
    return decide(replace(found, now=NOW + timedelta(seconds=90)))


def removals(plan):
    return [type(one) for one in plan.actions if isinstance(one, a.EvictPod | a.TerminateMachine)]


@pytest.mark.parametrize("allowed", [1, 2])
def test_no_more_pods_are_terminated_with_their_instances_than_the_pdb_allows(allowed):
    pods = replica("a", FIRST.id, came_back=True), replica("b", SECOND.id, came_back=True)
    assert removals(two_drains(*pods, allowed=allowed)) == [a.TerminateMachine] * allowed


def test_no_eviction_while_another_pod_of_the_pdb_is_terminated_with_its_instance():
    assert removals(two_drains(replica("b", SECOND.id))) == [a.TerminateMachine, a.EvictPod]
    plan = two_drains(replica("a", FIRST.id, came_back=True), replica("b", SECOND.id))
    assert removals(plan) == [a.TerminateMachine]
    assert f"default/web still counts a pod that will soon stop (on node {FIRST.id})" in str(plan.notices)


@pytest.mark.parametrize("on", [FIRST.id, "a-deleted-node"])
def test_pod_still_ready_on_a_terminating_instance_blocks_the_next_eviction(on):
    ended = replace(FIRST, state="shutting-down")
    assert removals(two_drains(replica("b", SECOND.id), first=ended)) == [a.EvictPod]
    assert removals(two_drains(replica("a", on), replica("b", SECOND.id), first=ended)) == []


@pytest.mark.parametrize(("grace_seconds", "ended"), [(91, 1), (90, 2)])
def test_a_drained_node_waits_for_another_only_until_its_deadline(grace_seconds, ended):
    pods = replica("a", FIRST.id, came_back=True), replica("b", SECOND.id, came_back=True)
    assert removals(two_drains(*pods, grace_seconds=grace_seconds)) == [a.TerminateMachine] * ended
