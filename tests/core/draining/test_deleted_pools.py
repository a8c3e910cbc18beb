"""The terminationGracePeriod of a deleted pool's node. Whole stories are in tests/virtual/test_deleted_pools.py."""

from msgspec.structs import replace

from agent.core.decide import decide
from agent.model import names
from agent.model.actions import DeletePod
from tests.build import conditions, meta
from tests.core.disruption.rules_disruption_helpers import OLD, READY, guard, own, running, world
from tests.core.draining.termination_helpers import marked


def draining_node(**pod_fields):
    """Return a node of a deleted pool, with one pod, whose drain began hours ago."""
    old = own(
        1,
        running("web", cpu="1500m", meta=meta("web", namespace="default", created_at=OLD), **pod_fields),
        labels={names.NODEPOOL: "pruned"},
        pool="pruned",
        conditions=conditions(*READY, "Drained", at=OLD),
        termination_grace_seconds=60,
        taints=marked().taints,
        unschedulable=True,
    )
    deleted = replace(old.claim.meta, deleted_at=OLD, finalizers=(names.TERMINATION_FINALIZER,))
    labels = old.node.meta.labels | marked().meta.labels | {names.NODEPOOL: "pruned"}
    return old._replace(
        claim=replace(old.claim, meta=deleted), node=replace(old.node, meta=replace(old.node.meta, labels=labels))
    )


def deleted_pods(*neighbours):
    """Return the pods that are deleted from the draining node. Another pool has one node."""
    plan = decide(world(draining_node(), own(2, *neighbours)))
    return [action.pod.name for action in plan.actions if isinstance(action, DeletePod)]


def test_termination_grace_period_applies_only_while_every_pod_has_a_target_node():
    assert deleted_pods() == ["web"]
    assert deleted_pods(running("neighbour", cpu="1500m")) == []


def test_expendable_pod_does_not_suspend_the_termination_grace_period_without_another_pool():
    plan = decide(world(draining_node(priority=-1000), pdbs=(guard(),), pools=()))
    assert [action.pod.name for action in plan.actions if isinstance(action, DeletePod)] == ["web"]
