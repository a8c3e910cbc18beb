"""ProvisioningRequests get all of their nodes or none, and the nodes are reserved for their pods."""

import random
from collections import Counter
from datetime import timedelta
from typing import Any

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.provisioning.booked_nodes import REMAINING_PODS_TIMEOUT, SCHEDULER_RETRY_TIMEOUT
from agent.core.scheduling.taints import UNSCHEDULABLE
from agent.model import names
from agent.model.actions import DisruptNode, OpenNodes, WriteRequestStatus
from agent.model.ec2 import CapacityError
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.in_process_state import InProcessState
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.kubernetes import Condition, DaemonSet, Node, Pod, Taint, Toleration
from agent.model.plan import Plan
from agent.model.provisioning_requests import (
    ACCEPTED,
    BOOKING_DURATION,
    CHECK_CAPACITY,
    PodSet,
    ProvisioningRequest,
    request_key_of_placeholder,
)
from agent.model.reasons import Reason
from tests.build import NOW, amounts, conditions, meta, pod, pool, snapshot
from tests.core.provisioning.provisioning_requests_helpers import AT_ONCE, PROVISIONED, provisioned, request, with_nodes


def its_pods(count: int, cpu: str = "3", name: str = "train", **fields: Any) -> tuple[Pod, ...]:
    return tuple(pod(f"{name}-{number}", cpu=cpu, gang=name, **fields) for number in range(count))


def fixed(name: str = "fixed", cpu: str = "4") -> Node:
    return Node(meta(name), allocatable=amounts(cpu, "64Gi", pods="110"), ready="True")


def written(plan: Plan) -> dict[str, tuple[str, str, str]]:
    """Return type, status and reason of the condition that each request gets."""
    writes = (action for action in plan.actions if isinstance(action, WriteRequestStatus))
    return {w.request.name: (c.type, c.status, c.reason) for w in writes for c in w.conditions}


def message(plan: Plan) -> str:
    [write] = (action for action in plan.actions if isinstance(action, WriteRequestStatus))
    return write.conditions[0].message


def opened(plan: Plan) -> list[list[str]]:
    """Return the names of the nominated pods for each node that is opened."""
    nodes = (node for action in plan.actions if isinstance(action, OpenNodes) for node in action.nodes)
    return sorted([one.name for one in node.pods] for node in nodes)


def disrupted(plan: Plan) -> list[str]:
    return [action.reason.code for action in plan.actions if isinstance(action, DisruptNode)]


def test_request_is_accepted_before_anything_is_launched() -> None:
    plan = decide(snapshot(provisioning_requests=(request(conditions=()),)))
    assert (plan.launches, written(plan)) == ((), {"train": ("Accepted", "True", "AcceptedByJoinery")})


@pytest.mark.parametrize(
    "fields",
    [
        {"provisioning_class": "", "conditions": ()},
        {"conditions": (Condition("Accepted", "True", "Accepted"), Condition("Provisioned", "False", "NotFound"))},
        {"conditions": (ACCEPTED, *conditions("Failed"))},
        {"conditions": (*PROVISIONED, *conditions("BookingExpired"))},
    ],
)
def test_a_request_of_another_class_or_autoscaler_or_that_has_ended_is_left_alone(fields: dict[str, Any]) -> None:
    plan = decide(snapshot(provisioning_requests=(request(**fields),)))
    assert (plan.launches, written(plan)) == ((), {})


def test_request_is_provisioned_only_when_its_last_node_is_ready() -> None:
    asked = snapshot(provisioning_requests=(request(),), pools=(AT_ONCE,))
    assert [launch.draft.annotations[names.BOOKED_FOR] for launch in decide(asked).launches] == ["default/train"] * 4
    most = decide(with_nodes(asked, ready=3))
    assert written(most) == {"train": ("Provisioned", "False", "NodesStarting")}
    assert message(most) == "waiting for 1 node to start; pods that fit on ready nodes: 3 of 4"
    assert (most.launches, disrupted(most), opened(most)) == ((), [], [])
    every = decide(with_nodes(asked))
    assert written(every) == {"train": ("Provisioned", "True", "CapacityIsProvisioned")}
    assert (every.launches, disrupted(every), opened(every)) == ((), [], [])


def test_a_ready_node_that_is_tainted_as_not_ready_for_a_moment_is_waited_for() -> None:
    asked = with_nodes(snapshot(provisioning_requests=(request(),), pools=(pool(limits={"nodes": 4}),)))
    late = replace(asked.nodes[0], taints=(UNSCHEDULABLE, Taint("node.kubernetes.io/not-ready", "NoExecute")))
    plan = decide(replace(asked, nodes=(late, *asked.nodes[1:])))
    assert (written(plan), plan.stored.backoffs) == ({"train": ("Provisioned", "False", "NodesStarting")}, {})


def test_unchanged_condition_is_not_written_again() -> None:
    asked = with_nodes(snapshot(provisioning_requests=(request(),)), ready=1)
    [write] = (action for action in decide(asked).actions if isinstance(action, WriteRequestStatus))
    assert (
        written(decide(replace(asked, provisioning_requests=(request(conditions=(ACCEPTED, *write.conditions)),))))
        == {}
    )


def test_at_a_limit_nothing_is_launched_and_the_request_does_not_fail() -> None:
    plan = decide(snapshot(provisioning_requests=(request(count=8),), pools=(pool(limits={"nodes": 4}),)))
    assert (plan.launches, written(plan)) == ((), {"train": ("Provisioned", "False", "CapacityIsNotFound")})
    assert message(plan).startswith("only 4 of 8 pods can get a node, because NodePool workers is at its limit")
    assert "gang" not in message(plan)


def test_incomplete_set_of_nodes_is_removed_regardless_of_consolidate_after() -> None:
    half = with_nodes(
        snapshot(provisioning_requests=(request(),), pools=(pool(consolidate_after_seconds=None),)), ready=2
    )
    none_left = CapacityError("on-demand", NOW + timedelta(minutes=3))
    half = replace(half, claims=half.claims[:2], in_process_state=InProcessState(capacity_errors=(none_left,)))
    paused = decide(replace(half, configmap=StateConfigMap(stored=decide(half).stored)))
    assert (paused.launches, disrupted(paused)) == ((), ["GangIncomplete"] * 2)
    assert written(paused) == {"train": ("Provisioned", "False", "CapacityIsNotFound")}


def test_free_capacity_is_used_before_nodes_are_launched() -> None:
    assert len(decide(snapshot(provisioning_requests=(request(),), nodes=(fixed(cpu="7"),))).launches) == 2


def test_other_pods_share_neither_a_launch_nor_a_booked_node() -> None:
    small = pod("web", cpu="100m", memory="100Mi")
    plan = decide(snapshot(provisioning_requests=(request("a", 1, "100m"), request("b", 1, "100m")), pods=(small,)))
    booked = {launch.draft.annotations.get(names.BOOKED_FOR): len(launch.pods) for launch in plan.launches}
    assert booked == {None: 1, "default/a": 1, "default/b": 1}
    for ready in (0, 4):
        asked = replace(with_nodes(snapshot(provisioning_requests=(request(),)), ready), pods=(small,))
        assert [launch.pods for launch in decide(asked).launches] == [("default/web",)]


def test_daemonsets_are_counted_on_a_booked_node() -> None:
    agent = DaemonSet(meta("agent", namespace="default"), pod(cpu="1500m", memory="1Mi"))
    assert len(decide(provisioned(count=1, daemonsets=(agent,))).scheduling_failures) == 1


def test_capacity_booked_on_a_shared_node_is_not_given_to_another_request() -> None:
    first, second = request("z", 1, conditions=PROVISIONED), request("a", 1)
    plan = decide(snapshot(provisioning_requests=(first, second), nodes=(fixed(),)))
    assert [launch.draft.annotations[names.BOOKED_FOR] for launch in plan.launches] == ["default/a"]
    assert written(plan) == {"a": ("Provisioned", "False", "NodesStarting")}


def test_nodes_are_uncordoned_as_their_pods_arrive_and_nothing_more_is_launched() -> None:
    assert opened(decide(provisioned())) == []
    for come in (1, 3, 4):
        plan = decide(provisioned(pods=its_pods(come)))
        assert opened(plan) == [[f"train-{number}"] for number in range(come)]
        assert (plan.launches, disrupted(plan)) == ((), [])


def test_pods_that_come_before_the_request_is_provisioned_wait_for_all_nodes() -> None:
    plan = decide(replace(with_nodes(snapshot(provisioning_requests=(request(),)), ready=3), pods=its_pods(4)))
    assert (plan.launches, opened(plan)) == ((), [])


def test_while_other_pods_are_pending_one_node_is_uncordoned_at_a_time() -> None:
    assert len(opened(decide(provisioned(pods=(*its_pods(4), pod("rival", cpu="3")))))) == 1


def test_with_other_pods_pending_the_next_uncordon_waits_for_the_schedulers_retries() -> None:
    def tried(cordoned: int) -> Pod:
        said = f"0/9 nodes are available: 8 Insufficient cpu, {cordoned} node(s) were unschedulable."
        return pod("a", cpu="3", gang="train", unschedulable_message=said)

    rival = pod("rival", cpu="3")
    early = provisioned(count=1, pods=(tried(2), rival))
    assert (opened(decide(early)), decide(early).next_at) == ([], NOW + SCHEDULER_RETRY_TIMEOUT)
    assert opened(decide(replace(early, now=NOW + SCHEDULER_RETRY_TIMEOUT))) == [["a"]]
    assert opened(decide(provisioned(count=1, pods=(tried(1), rival)))) == [["a"]]
    assert opened(decide(provisioned(count=1, pods=(tried(2),)))) == [["a"]]


@pytest.mark.parametrize("number", range(3))
def test_node_uncordoned_for_a_pod_is_reserved_until_the_pod_is_bound(number: int) -> None:
    asked = provisioned(count=3, pods=its_pods(3))
    [opening] = (action for action in decide(asked).actions if isinstance(action, OpenNodes))
    first = opening.nodes[number]
    name = first.pods[0].name
    promise = {names.LAUNCHED_FOR_PODS: f'["default/{name}"]'}
    asked = replace(
        asked,
        claims=tuple(
            replace(c, meta=replace(c.meta, annotations=promise)) if c.name == first.claim.name else c
            for c in asked.claims
        ),
        nodes=tuple(
            replace(n, unschedulable=False, taints=()) if n.name == first.node.name else n for n in asked.nodes
        ),
        pods=tuple(replace(p, nominated_node=first.node.name) if p.meta.name == name else p for p in asked.pods),
    )
    assert opened(decide(asked)) == [[one.meta.name] for one in asked.pods if one.meta.name != name]


def test_interrupted_uncordoning_is_completed() -> None:
    asked = provisioned(count=2)
    first, second = asked.nodes
    pods = (
        pod("a", cpu="3", gang="train", node=first.name),
        pod("b", cpu="3", gang="train", nominated_node=first.name),
    )
    plan = decide(replace(asked, nodes=(replace(first, unschedulable=False, taints=()), second), pods=pods))
    assert (opened(plan), disrupted(plan)) == ([[], ["b"]], [])


def test_a_node_waits_a_moment_for_the_rest_of_its_pods() -> None:
    first = provisioned(2, "500m", its_pods(1, "500m"))
    assert len(first.claims) == 1
    assert (opened(decide(first)), decide(first).next_at) == ([], NOW + REMAINING_PODS_TIMEOUT)
    assert opened(decide(replace(first, now=NOW + REMAINING_PODS_TIMEOUT))) == [["train-0"]]


def test_each_pod_is_nominated_to_the_node_launched_for_its_pod_set() -> None:
    sets = (PodSet("small", 1, pod(cpu="1800m")), PodSet("large", 1, pod(cpu="3500m")))
    ready = with_nodes(snapshot(provisioning_requests=(request(pod_sets=sets),)))
    pods = (pod("a", cpu="3500m", gang="train"), pod("b", cpu="1800m", gang="train"))
    plan = decide(replace(ready, provisioning_requests=(request(pod_sets=sets, conditions=PROVISIONED),), pods=pods))
    cores = {node.name: node.capacity.cpu_milli // 1000 for node in ready.nodes}
    assert {p.pod: cores[p.node] for p in plan.placements if p.node} == {"default/a": 4, "default/b": 2}


def test_the_booking_ends_when_all_pods_have_a_node() -> None:
    asked = snapshot(provisioning_requests=(request(count=2, cpu="1", conditions=PROVISIONED),), nodes=(fixed(),))
    assert written(decide(replace(asked, pods=its_pods(1, "1", node="fixed")))) == {}
    plan = decide(replace(asked, pods=its_pods(2, "1", node="fixed")))
    assert (plan.placements, written(plan)) == ((), {"train": ("BookingExpired", "True", "CapacityBookingConsumed")})


def test_nodes_are_uncordoned_after_ten_minutes_if_the_pods_never_arrive() -> None:
    assert decide(provisioned()).next_at == NOW + BOOKING_DURATION
    plan = decide(provisioned(now=NOW + BOOKING_DURATION))
    assert written(plan) == {"train": ("BookingExpired", "True", "CapacityReservationTimeExpired")}
    assert (opened(plan), disrupted(plan)[:1]) == ([[]] * 4, ["Empty"])


def test_the_nodes_of_a_deleted_request_serve_other_pods() -> None:
    plan = decide(replace(provisioned(pods=(pod("web", cpu="3"),)), provisioning_requests=()))
    assert (plan.launches, opened(plan)) == ((), [[], [], [], ["web"]])


def test_a_node_that_is_lost_after_provisioning_is_replaced_and_no_condition_changes() -> None:
    asked = provisioned()
    plan = decide(replace(asked, claims=asked.claims[1:], nodes=asked.nodes[1:]))
    assert (len(plan.launches), written(plan)) == (1, {})


def test_unreachable_booked_node_is_not_used_even_by_pods_that_tolerate_everything() -> None:
    asked = provisioned(pods=its_pods(4, tolerations=(Toleration(operator="Exists"),)))
    taints = (UNSCHEDULABLE, Taint("node.kubernetes.io/unreachable", "NoSchedule"))
    silent = replace(asked.nodes[0], ready="Unknown", ready_since=NOW, taints=taints)
    plan = decide(replace(asked, nodes=(silent, *asked.nodes[1:])))
    assert silent.name not in {placement.node for placement in plan.placements}
    assert len(plan.launches) == 1


def test_request_fails_after_valid_until_seconds_and_says_what_was_missing() -> None:
    said = (ACCEPTED, Condition("Provisioned", "False", "CapacityIsNotFound", "at its limit"))
    asked = snapshot(provisioning_requests=(request(valid_seconds=60, conditions=said),), pools=())
    assert decide(asked).next_at == NOW + timedelta(seconds=60)
    plan = decide(replace(asked, now=NOW + timedelta(seconds=60)))
    assert written(plan) == {"train": ("Failed", "True", "Expired")}
    assert message(plan) == (
        "the ProvisioningRequest expired after 1m (ValidUntilSeconds) without being provisioned; "
        "the last message of its condition Provisioned was: at its limit"
    )


def test_a_request_without_its_template_waits_and_says_so() -> None:
    plan = decide(
        snapshot(provisioning_requests=(request(fault=Reason("FailedToCreatePods", "there is no PodTemplate")),))
    )
    assert (plan.launches, written(plan)) == ((), {"train": ("Provisioned", "False", "FailedToCreatePods")})


def test_while_joinery_is_paused_the_request_says_so() -> None:
    plan = decide(snapshot(provisioning_requests=(request(),), configmap=StateConfigMap(paused=True)))
    assert (plan.launches, written(plan)) == ((), {"train": ("Provisioned", "False", "Paused")})


def test_request_larger_than_the_launch_rate_starts_launching() -> None:
    plan = decide(snapshot(provisioning_requests=(request(count=8),), settings=DecisionSettings(launches_per_minute=3)))
    assert (len(plan.launches), written(plan)) == (3, {"train": ("Provisioned", "False", "NodesStarting")})


def test_check_capacity_launches_nothing_and_books_for_the_oldest_request_that_fits() -> None:
    def check(name: str, count: int, **fields: Any) -> ProvisioningRequest:
        return request(name, count, "1", provisioning_class=CHECK_CAPACITY, **fields)

    requests = (check("a", 5), check("b", 3), check("c", 3), check("d", 2, no_retry=True), check("e", 1))
    plan = decide(snapshot(provisioning_requests=requests, nodes=(fixed(),)))
    found, not_found = ("Provisioned", "True", "CapacityIsFound"), ("Provisioned", "False", "CapacityIsNotFound")
    failed = ("Failed", "True", "CapacityIsNotFound")
    assert (plan.launches, written(plan)) == ((), {"a": not_found, "b": found, "c": not_found, "d": failed, "e": found})


def test_check_capacity_launches_nothing_when_its_booked_capacity_is_lost() -> None:
    plan = decide(snapshot(provisioning_requests=(request(provisioning_class=CHECK_CAPACITY, conditions=PROVISIONED),)))
    assert (plan.launches, written(plan)) == ((), {})


@pytest.mark.parametrize("seed", range(25))
def test_every_request_is_placed_fully_or_not_at_all_and_each_launch_serves_one_request(seed: int) -> None:
    rng = random.Random(seed)
    sizes = ("300m", "1", "1500m", "3")
    requests = tuple(request(f"r{n}", rng.randint(1, 6), rng.choice(sizes)) for n in range(rng.randint(1, 5)))
    others = tuple(pod(f"p{n}", cpu=rng.choice(sizes), priority=rng.choice((0, 5))) for n in range(rng.randint(0, 5)))
    limited = pool(limits={"nodes": rng.randint(1, 12)})
    asked = snapshot(
        provisioning_requests=requests, pods=others, pools=(limited,), nodes=(fixed(cpu=rng.choice("124")),)
    )
    plan = decide(asked)
    placed = Counter(request_key_of_placeholder(placement.pod) for placement in plan.placements)
    assert all(placed[one.key] in {0, one.count} for one in requests)
    for launch in plan.launches:
        if booked := launch.draft.annotations.get(names.BOOKED_FOR):
            assert {request_key_of_placeholder(key) for key in launch.pods} == {booked}
    at_once = {name for name, condition in written(plan).items() if condition[1] == "True"}
    updated = tuple(replace(one, conditions=PROVISIONED) if one.meta.name in at_once else one for one in requests)
    later = written(decide(replace(with_nodes(asked), provisioning_requests=updated)))
    assert all(one.meta.name in at_once or later[one.meta.name][1] == "True" for one in requests if placed[one.key])
