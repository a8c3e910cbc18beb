"""The terminationGracePeriod of a deleted pool's node. Whole stories are in tests/virtual/test_deleted_pools.py."""

from msgspec.structs import replace

from agent.core.decide import decide
from agent.model import names
from agent.model.actions import DeletePod
from tests.build import conditions, meta
from tests.core.disruption.rules_disruption_helpers import OLD, READY, own, running, world
from tests.core.draining.termination_helpers import marked


def deleted_pods(*neighbours):
    """Return the pods that are deleted from a node whose drain began hours ago. Another pool has one node."""
    old = own(
        1,
        running("web", cpu="1500m", meta=meta("web", namespace="default", created_at=OLD)),
        labels={names.NODEPOOL: "pruned"},
        pool="pruned",
        conditions=conditions(*READY, "Drained", at=OLD),
        termination_grace_seconds=60,
        taints=marked().taints,
        unschedulable=True,
    )
    deleted = replace(old.claim.meta, deleted_at=OLD, finalizers=(names.TERMINATION_FINALIZER,))
    labels = old.node.meta.labels | marked().meta.labels | {names.NODEPOOL: "pruned"}
    old = old._replace(
        claim=replace(old.claim, meta=deleted), node=replace(old.node, meta=replace(old.node.meta, labels=labels))
    )
    plan = decide(world(old, own(2, *neighbours)))
    return [action.pod.name for action in plan.actions if isinstance(action, DeletePod)]


def test_termination_grace_period_applies_only_while_every_pod_has_a_target_node():
    assert deleted_pods() == ["web"]
    assert deleted_pods(running("neighbour", cpu="1500m")) == []
