"""Which nodes run the pod network test, and which are uncordoned. End-to-end tests are in tests/virtual."""

import json
from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.lifecycle.nodeclaims import next_step
from agent.core.lifecycle.pod_network import network_test
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import OpenNode
from agent.model.kubernetes import DaemonSet
from tests.build import NOW, conditions, meta, pod
from tests.core.disruption.rules_disruption_helpers import own, small, world

MINUTE = timedelta(minutes=1)


def starting(number=2, *pods, minutes=0, annotations=None, labels=None, **fields):
    """Return a cordoned node of an edited class, which has registered so long ago."""
    registered = conditions("Launched", "Registered", at=NOW - minutes * MINUTE)
    marks = {names.NODECLASS_HASH: "edited"} if annotations is None else annotations
    new = own(number, *pods, labels=labels, conditions=registered, annotations=marks, unschedulable=True, **fields)
    return new._replace(node=replace(new.node, meta=replace(new.node.meta, annotations={names.STARTUP_CORDON: "true"})))


def labelled(one, since=f"{NOW - 3 * MINUTE:%Y%m%dT%H%M%SZ}"):
    about = replace(one.node.meta, labels=one.node.meta.labels | {names.NETWORK_TEST_SINCE: since})
    return one._replace(node=replace(one.node, meta=about))


def probe_on(one, **fields):
    about = {"running_since": NOW - 3 * MINUTE, "ready_since": NOW - 3 * MINUTE} | fields
    return pod(f"test-{one.node.name}", node_name=one.node.name, phase="Running", **about)


def state(*nodes, tests=(), **fields):
    return ClusterState.of(world(*nodes, network_tests=tuple(tests), **fields))


def begun(cluster):
    return {write.node.name for write in network_test.label_writes(cluster) if any(write.labels.values())}


def is_opened(cluster, new):
    return any(isinstance(action, OpenNode) for action in next_step(cluster, new.claim).actions)


def noted(one, annotations):
    about = replace(one.node.meta, annotations=one.node.meta.annotations | annotations)
    return one._replace(node=replace(one.node, meta=about))


def passed(one):
    return noted(one, {names.NETWORK_TEST_PASSED: "true"})


def bought_for(*pods):
    """Return a starting node like those of ``own``, whose claim is a minute old."""
    new = starting(annotations={names.LAUNCHED_FOR_PODS: json.dumps([one.key for one in pods])})
    return new._replace(claim=replace(new.claim, meta=replace(new.claim.meta, created_at=NOW - MINUTE)))


def beside(*nodes, waiting):
    snapshot = world(*nodes, network_tests=())
    return ClusterState.of(replace(snapshot, pods=(*snapshot.pods, *waiting)))


PENDING = pod("waits", meta=meta("waits", namespace="default", created_at=NOW - 2 * MINUTE))


@pytest.mark.parametrize(
    "difference", [{"image_id": "ami-2"}, {"subnet_id": "subnet-2"}, {"security_groups": ("sg-2",)}]
)
def test_scale_up_skips_the_test_only_if_a_node_of_the_same_kind_has_passed(difference):
    old, like = own(1), bought_for(PENDING)
    other = like._replace(machine=replace(like.machine, **difference))
    vouched = beside(passed(old), like, waiting=[PENDING])
    assert (begun(vouched), is_opened(vouched, like)) == (set(), True)
    for cluster in (beside(passed(old), other, waiting=[PENDING]), beside(old, like, waiting=[PENDING])):
        assert (begun(cluster), is_opened(cluster, like)) == ({old.node.name, like.node.name}, False)


def test_a_scale_up_is_tested_while_a_node_of_its_kind_fails():
    failing = noted(labelled(starting(3, annotations={})), {names.NETWORK_TEST_FAILED: "gone"})
    new = bought_for(PENDING)
    assert new.node.name in begun(beside(passed(own(1)), failing, new, waiting=[PENDING]))


def test_replacement_node_is_tested_whatever_became_of_the_pods_it_was_launched_for():
    old = passed(own(1, replace(small("web"), started_at=NOW - 9 * MINUTE)))
    successor = pod("db-0")
    for promised, waiting in [([old.pods[0], PENDING], [PENDING]), ([pod("evicted")], []), ([successor], [successor])]:
        new = bought_for(*promised)
        assert not is_opened(beside(old, new, waiting=waiting), new)


@pytest.mark.parametrize("is_ready", [True, False])
def test_node_is_annotated_as_passed_only_if_it_passed_its_last_test(is_ready):
    old = passed(labelled(own(1)))
    [write] = network_test.label_writes(state(old, tests=[probe_on(old, ready=is_ready)]))
    assert write.annotations[names.NETWORK_TEST_PASSED] == ("true" if is_ready else None)


@pytest.mark.parametrize(("seconds", "is_noted"), [(55, False), (60, True)])
def test_failure_is_recorded_only_once_a_dead_reference_node_would_have_been_noticed(seconds, is_noted):
    old, new = labelled(own(1)), labelled(starting())
    tests = [probe_on(old, ready=True), probe_on(new, running_since=NOW - timedelta(seconds=seconds))]
    written = [write.annotations for write in network_test.label_writes(state(old, new, tests=tests))]
    assert written == [{names.NETWORK_TEST_FAILED: old.node.name}] * is_noted


def test_reference_node_is_the_replaced_node_rather_than_another_of_the_pool():
    old = own(3, small("web"))
    new = starting(annotations={names.NODECLASS_HASH: "edited", names.LAUNCHED_FOR_PODS: f'["{old.pods[0].key}"]'})
    assert begun(state(own(1), old, new)) == {old.node.name, new.node.name}


@pytest.mark.parametrize(
    "old",
    [own(1, ready="Unknown"), starting(1), own(1, annotations={names.TEST_NODE: "x"})],
    ids=["down", "starting", "trial"],
)
def test_node_is_uncordoned_without_a_test_if_there_is_no_reference_node(old):
    new = starting()
    assert not begun(state(old, new))
    assert is_opened(state(old, new), new)


def interrupted(worker):
    return worker._replace(claim=replace(worker.claim, interruption=NOW))


def test_the_replacement_of_the_only_worker_is_uncordoned_after_a_spot_notice_although_dns_is_down():
    old = interrupted(labelled(own(1)))
    new = labelled(starting())
    failing_tests = [probe_on(old, ready=False, ready_since=NOW), probe_on(new)]
    assert is_opened(state(old, new, tests=failing_tests), new)


def test_after_a_spot_notice_the_replacement_is_still_compared_with_another_worker():
    old = interrupted(own(1, small("web")))
    other = labelled(own(3))
    new = labelled(
        starting(annotations={names.NODECLASS_HASH: "edited", names.LAUNCHED_FOR_PODS: f'["{old.pods[0].key}"]'})
    )
    assert not is_opened(state(old, other, new, tests=[probe_on(other, ready=True), probe_on(new)]), new)


@pytest.mark.parametrize("mark", [names.ADOPTED_INSTANCE, names.BOOKED_FOR, names.TEST_NODE])
def test_an_adopted_a_booked_and_a_trial_node_are_not_tested(mark):
    assert not begun(state(own(1), starting(annotations={names.NODECLASS_HASH: "edited", mark: "x"})))


def test_the_test_begins_on_a_new_node_only_once_its_network_has_started():
    agent = pod("agent", owner_kind="DaemonSet", owner_uid="network")
    calico = DaemonSet(meta("calico-node", namespace="default", uid="network"), agent)
    old = own(1, replace(agent, ready=True))
    assert begun(state(old, starting(2, agent), daemonsets=(calico,))) == {old.node.name}


@pytest.mark.parametrize(("minutes", "opens"), [(4, False), (5, True)])
def test_node_that_never_becomes_ready_is_uncordoned_for_a_pod_that_it_may_need(minutes, opens):
    old, new = labelled(own(1)), starting(minutes=minutes, ready="False")
    assert is_opened(state(old, new, tests=[probe_on(old, ready=True)]), new) == opens


def test_a_test_whose_container_crashes_has_not_failed():
    old, new = labelled(own(1)), labelled(starting())
    assert not is_opened(state(old, new, tests=[probe_on(old, ready=True), probe_on(new)]), new)
    assert is_opened(state(old, new, tests=[probe_on(old, ready=True), probe_on(new, running_since=None)]), new)


def test_failing_node_is_not_uncordoned_although_a_node_of_the_same_kind_is_in_use():
    old, new = labelled(own(1)), labelled(starting())
    like = own(3, annotations={names.NODECLASS_HASH: "edited"})
    assert not is_opened(state(old, new, like, tests=[probe_on(old, ready=True), probe_on(new)]), new)


@pytest.mark.parametrize("since", ["", "true", "99991231T235959Z"])
def test_malformed_test_label_does_not_block_uncordoning(since):
    old, new = labelled(own(1), since), labelled(starting(), since)
    assert is_opened(state(old, new), new)


def test_burst_in_a_cluster_of_5000_nodes_shares_one_reference_node():
    old, new = [own(number) for number in range(1, 4501)], [starting(number) for number in range(4501, 5001)]
    assert len(begun(state(*old, *new)) - {one.node.name for one in new}) == 1
