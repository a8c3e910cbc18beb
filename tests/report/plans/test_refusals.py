"""An unschedulable pod's message starts with the closest matching NodePool and summarizes the others."""

import pytest

from agent.core.decide import decide
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Taint
from agent.report.status.pending_pods import explain_pending_pods
from tests.build import pod, pool, snapshot

DOMAINS = ("auth", "chat", "image")
TAINTED = tuple(pool(name, taints=(Taint("domain", "NoSchedule", name),), labels={"domain": name}) for name in DOMAINS)


def refused(waiting, *pools):
    world = snapshot(pods=(waiting,), pools=pools)
    (found,) = explain_pending_pods(ClusterState.of(world), decide(world), ())
    return found


def test_the_pool_that_the_pod_tolerates_comes_first_and_json_has_all():
    found = refused(pod(cpu="900"), *TAINTED, pool("workers"))
    cause, _, rest = found.message.rpartition("; ")
    assert cause.startswith("NodePool workers: ")
    assert rest == "3 other NodePools have taints that it does not tolerate"
    assert [one.node_pool for one in found.reasons] == ["workers", *DOMAINS]
    assert "domain=auth:NoSchedule" in found.reasons[1].message


def test_pod_that_selects_a_nodepool_is_shown_the_taint_that_it_does_not_tolerate():
    found = refused(pod(node_selector={"domain": "chat"}), *TAINTED, pool("workers"))
    assert found.message == (
        "NodePool chat has the taint domain=chat:NoSchedule, which the pod does not tolerate; "
        "1 other NodePool lacks the labels that it selects, 2 other NodePools have taints that it does not tolerate"
    )


@pytest.mark.parametrize("fields", [{"faults": ("it is broken",)}, {"replicas": 1}])
def test_state_of_an_unrelated_nodepool_is_not_given_as_the_cause(fields):
    other = pool("auth", taints=TAINTED[0].taints, weight=50, **fields)
    found = refused(pod(cpu="900"), other, pool("workers"))
    assert (found.message.startswith("NodePool workers: "), found.code) == (True, "FailedScheduling")
