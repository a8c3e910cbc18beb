"""A forecast simulates the state of the cluster after a plan has been carried out."""

import msgspec

from agent.core.decide import decide
from agent.core.forecast.cluster_after_plan import simulate_plan
from agent.core.forecast.future_cycles import CYCLE_DURATION, run_forecast
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Condition, Pod, Taint
from agent.model.names import NodeName
from tests.build import NOW, conditions, pod, snapshot
from tests.report.fleets import joined


def starting(*pods: Pod) -> Snapshot:
    """A node that has registered, and whose device plugins and network are still to come."""
    done = (*conditions("Launched", "Registered"), Condition("Initialized", "Unknown", "NotReady"))
    claim, node, machine = joined(1, conditions=done)
    taint = Taint("node.kubernetes.io/not-ready", "NoSchedule")
    node = msgspec.structs.replace(node, ready="False", taints=(taint,))
    return snapshot(claims=(claim,), nodes=(node,), instances=(machine,), pods=pods)


def test_registered_node_becomes_initialized_and_gets_its_pods() -> None:
    there = starting(pod("web"))
    after = simulate_plan(there, decide(there), NOW + CYCLE_DURATION)
    [claim], [node] = after.claims, after.nodes
    assert claim.is_true("Initialized")
    assert (node.ready, node.taints, node.meta.labels[names.INITIALIZED]) == ("True", (), "true")
    assert [p.node_name for p in after.pods] == [node.name]


def test_pods_of_a_deleted_node_are_unschedulable_although_once_nominated_to_it() -> None:
    there = starting()
    [claim] = there.claims
    gone = msgspec.structs.replace(claim, meta=msgspec.structs.replace(claim.meta, deleted_at=NOW))
    web = pod("web", node=there.nodes[0].name, nominated_node=NodeName(there.nodes[0].name))
    found = run_forecast(msgspec.structs.replace(there, claims=(gone,), pods=(web,), pools=()))
    assert [refusal.pod for refusal in found.scheduling_failures] == ["default/web"]
