"""A node on which pods cannot start is reported as a problem, with the kubelet's message."""

from datetime import timedelta
from typing import Any

import msgspec
import pytest

from agent import wire
from agent.core.state.failing_pods import is_crash_looping
from agent.model.kubernetes import Pod
from agent.report.status_document import Problem
from tests.build import NOW, claim, conditions, machine, node, pod, snapshot
from tests.report.fleets import drawn

REFUSED = 'ErrImagePull: failed to pull image "orders": no basic auth credentials'
MACHINES = [machine(number, claim=f"workers-{number}") for number in (1, 2)]
FIRST, SECOND = (one.id for one in MACHINES)


def waiting(why: str = REFUSED, minutes: int = 3, on: str = FIRST, **fields: Any) -> Pod:
    since = NOW - timedelta(minutes=minutes)
    return pod(f"orders-{on}", node=on, phase="Pending", waiting=why, started_at=since, owner_uid="orders", **fields)


def troubles(*pods: Pod) -> list[Problem]:
    done = conditions("Launched", "Registered", "Initialized")
    claims = tuple(
        claim(f"workers-{n + 1}", instance=m, conditions=done, node_name=m.id) for n, m in enumerate(MACHINES)
    )
    nodes = tuple(node(one, taints=()) for one in MACHINES)
    seen = snapshot(pods=pods, nodes=nodes, claims=claims, instances=tuple(MACHINES))
    return [trouble for trouble in drawn(seen)[2].trouble if trouble.code == "PodsCannotStart"]


def test_affected_nodes_of_a_nodepool_are_one_problem_with_the_kubelets_message() -> None:
    [trouble] = troubles(waiting(), waiting(on=SECOND))

    assert trouble.title == f"pods cannot start on {FIRST} and 1 other node"
    assert REFUSED in trouble.message


@pytest.mark.parametrize(
    ("pods", "is_trouble"),
    [
        ((waiting(minutes=1),), False),
        ((waiting("ContainerCreating", 9),), False),
        ((waiting("ContainerCreating", 10),), True),
        ((waiting('CreateContainerConfigError: secret "db" not found'),), False),
        ((waiting(), pod("web", node=FIRST, phase="Running", owner_uid="web")), False),
        ((waiting(), pod("calico", node=FIRST, phase="Running", owner_kind="DaemonSet")), True),
        (
            (
                waiting(),
                pod("web", node=FIRST, phase="Running", owner_uid="web"),
                pod("orders-2", node=SECOND, ready=True, owner_uid="orders"),
            ),
            True,
        ),
    ],
)
def test_node_problem_is_reported_only_after_a_delay_and_if_the_node_may_be_the_cause(
    pods: tuple[Pod, ...], *, is_trouble: bool
) -> None:
    assert bool(troubles(*pods)) == is_trouble


@pytest.mark.parametrize(
    ("first", "then", "why"),
    [
        ({"waiting": {"reason": "ErrImagePull", "message": "no"}}, "PodInitializing", "ErrImagePull: no"),
        ({"running": {}}, "PodInitializing", ""),
        ({"waiting": {"reason": "CrashLoopBackOff", "message": "again"}}, "PodInitializing", ""),
        ({"waiting": {"reason": "PodInitializing"}}, "PodInitializing", "PodInitializing"),
    ],
)
def test_a_pod_waits_for_its_node_only_while_a_container_cannot_start(first: object, then: str, why: str) -> None:
    status = {
        "phase": "Pending",
        "initContainerStatuses": [{"state": first}],
        "containerStatuses": [{"state": {"waiting": {"reason": then}}}],
    }

    assert wire.pod(msgspec.json.encode({"metadata": {"name": "web"}, "status": status})).waiting == why


@pytest.mark.parametrize("reason", ["CrashLoopBackOff", "ContainerCreating"])
def test_a_pod_is_crashing_only_between_the_restarts_of_a_container(reason: str) -> None:
    status = {"phase": "Running", "containerStatuses": [{"state": {"waiting": {"reason": reason}}, "restartCount": 3}]}
    pod = wire.pod(msgspec.json.encode({"metadata": {"name": "web"}, "status": status}))

    assert pod.is_crashing == (reason == "CrashLoopBackOff")


def test_rollout_to_a_missing_image_is_not_a_node_problem() -> None:
    def revision(one: Pod, name: str) -> Pod:
        labelled = msgspec.structs.replace(one.meta, labels={"controller-revision-hash": name})
        return msgspec.structs.replace(one, meta=labelled)

    old = pod("orders-2", node=SECOND, ready=True, owner_uid="orders")

    assert troubles(revision(waiting(), "new"), revision(old, "old")) == []
    assert troubles(revision(waiting(), "old"), revision(old, "old")) != []


@pytest.mark.parametrize(
    ("state", "restarts", "is_looping"),
    [
        ({"waiting": {"reason": "CrashLoopBackOff"}}, 4, True),
        ({"running": {}}, 4, True),
        ({"waiting": {"reason": "CrashLoopBackOff"}}, 2, False),
        ({"terminated": {"exitCode": 0, "finishedAt": NOW}}, 4, False),
    ],
)
def test_a_crash_loop_is_known_also_between_its_crashes(state: object, restarts: int, *, is_looping: bool) -> None:
    last = {"terminated": {"reason": "Error", "exitCode": 255, "message": "exec format error", "finishedAt": NOW}}
    container = {"name": "app", "state": state, "lastState": last, "restartCount": restarts}
    status = {"phase": "Running", "containerStatuses": [container]}

    read = wire.pod(msgspec.json.encode({"metadata": {"name": "web"}, "status": status}))

    assert read.crash == "Error (container app, exit code 255): exec format error" * is_looping
    assert is_crash_looping(read, NOW + timedelta(minutes=5)) == is_looping
    assert not is_crash_looping(read, NOW + timedelta(minutes=10))


def test_crashing_daemonset_is_a_node_problem_only_if_it_does_not_crash_everywhere() -> None:
    def flannel(on: str, **fields: Any) -> Pod:
        return pod(f"flannel-{on}", node=on, owner_kind="DaemonSet", owner_uid="flannel", **fields)

    crashing = {"crash": "Error: pod cidr not assigned", "started_at": NOW - timedelta(minutes=5)}

    [trouble] = troubles(flannel(FIRST, **crashing), flannel(SECOND, ready=True))

    assert (trouble.title, "pod cidr not assigned" in trouble.message) == (f"pods crash on {FIRST}", True)
    assert troubles(flannel(FIRST, **crashing), flannel(SECOND, **crashing)) == []
    [blocked] = troubles(flannel(FIRST, **crashing), waiting("ContainerCreating", 10))
    assert "DaemonSet default/flannel" in blocked.message
