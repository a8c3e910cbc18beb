"""A pod's nomination prevents a launch only while the nominated node can still accept the pod."""

from typing import Any

import pytest

from agent.core.decide import decide
from agent.core.explanations.pods import explain_pod
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import DISRUPTED, Node, Taint
from agent.model.names import NodeName, PodKey
from tests.build import NOW, amounts, meta, pod, snapshot


def world(*nodes: Node) -> Snapshot:
    return snapshot(pods=(pod(nominated_node=NodeName("full")),), nodes=nodes)


def full(**fields: Any) -> Node:
    return Node(**({"meta": meta("full"), "allocatable": amounts("100m"), "ready": "True"} | fields))


def test_no_node_is_launched_for_a_pod_nominated_by_preemption() -> None:
    asked = world(full())
    plan = decide(asked)
    assert plan.launches == ()
    explained = explain_pod(asked, plan, PodKey("default/web"))
    assert explained is not None
    assert "preempting other pods" in explained.message


@pytest.mark.parametrize(
    "nodes",
    [
        (),
        (full(meta=meta("full", deleted_at=NOW)),),
        (full(unschedulable=True),),
        (full(taints=(DISRUPTED,)),),
        (full(taints=(Taint("node.kubernetes.io/unreachable", "NoSchedule"),)),),
    ],
    ids=["gone", "deleted", "cordoned", "disrupted", "unreachable"],
)
def test_nomination_to_a_node_that_accepts_no_pods_is_ignored(nodes: tuple[Node, ...]) -> None:
    [launch] = decide(world(*nodes)).launches
    assert launch.pods == ("default/web",)
