"""A node is a target only once its pod network works, and pods can have affinity to the network's DaemonSet."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.lifecycle.nodeclaim_initialization import initialization_blocker
from agent.core.lifecycle.pod_network_readiness import dead_peer_notices
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import DeleteClaim, EvictPod, InitializeNode, OpenNode, RegisterNode
from agent.model.kubernetes import DaemonSet, Taint, Toleration
from agent.model.scheduling_constraints import PodAffinityTerm, Requirement
from tests.build import NOW, conditions, meta, pod, pool, snapshot
from tests.core.disruption.rules_disruption_helpers import gone, own, small, world

FLANNEL, CALICO = "kube-flannel-ds", "calico-node"


def agent(number=0, **fields):
    about = meta(f"agent-{number}", namespace="default", labels={"app": "agent"})
    return pod(cpu="10m", memory="10Mi", meta=about, owner_kind="DaemonSet", owner_uid="network", **fields)


def network(name=CALICO, **fields):
    return (DaemonSet(meta(name, namespace="default", uid="network"), agent(**fields)),)


def step_of(new, daemonsets, *, works_elsewhere=True):
    old = own(1, agent(1, ready=works_elsewhere), network_available=True)
    actions = decide(world(old, new, daemonsets=daemonsets, disrupt=False)).actions
    return next(
        (one for one in actions if isinstance(one, RegisterNode | OpenNode | InitializeNode | DeleteClaim)), None
    )


def joined(*pods, minutes=0, **fields):
    return own(2, *pods, conditions=conditions("Launched", "Registered", at=NOW - timedelta(minutes=minutes)), **fields)


def cordoned(new):
    about = replace(new.node.meta, annotations={names.STARTUP_CORDON: "true"})
    return new._replace(node=replace(new.node, meta=about, unschedulable=True))


@pytest.mark.parametrize(
    ("new", "daemonsets", "waits"),
    [
        pytest.param(joined(agent()), network(), True, id="unready"),
        pytest.param(joined(), network(), True, id="not created"),
        pytest.param(joined(agent(ready=True)), network(), False, id="ready"),
        pytest.param(joined(agent(ready=True)), network(FLANNEL), True, id="Flannel between crashes"),
        pytest.param(joined(agent(ready=True), network_available=True), network(FLANNEL), False, id="Flannel is up"),
        pytest.param(joined(agent()), network("home-made"), False, id="unknown"),
        pytest.param(joined(), network(node_selector={"network": "old"}), False, id="for other nodes"),
    ],
)
def test_a_ready_node_waits_for_its_network(new, daemonsets, waits):
    assert isinstance(step_of(new, daemonsets), InitializeNode) != waits


def test_a_network_that_is_ready_nowhere_delays_nothing():
    assert isinstance(step_of(joined(agent()), network(), works_elsewhere=False), InitializeNode)


def test_node_is_cordoned_until_its_network_starts_and_deleted_after_15_minutes():
    assert step_of(own(2, conditions=conditions("Launched")), network()).cordon
    assert step_of(cordoned(joined(agent(), minutes=14)), network()) is None
    assert isinstance(step_of(cordoned(joined(agent(ready=True), minutes=14)), network()), OpenNode)
    assert "pod network did not start" in step_of(cordoned(joined(agent(), minutes=15)), network()).reason.message


def test_manually_uncordoned_node_without_a_network_is_not_deleted_while_it_has_pods():
    assert isinstance(step_of(joined(agent(), minutes=60), network()), DeleteClaim)
    assert step_of(joined(agent(), small("web"), minutes=60), network()) is None


@pytest.mark.parametrize("works", [True, False])
def test_consolidation_uses_an_existing_node_only_if_its_network_works(works):
    other = own(2, agent(2, ready=works), annotations={names.DO_NOT_DISRUPT: "true"})
    going = gone(own(1, agent(1, ready=True), small("web"), kind="t3.medium"), other, daemonsets=network())
    assert bool(going) == works


def relay(**fields):
    return pod("relay", affinity=(PodAffinityTerm(names.HOSTNAME, (Requirement("app", "In", ("agent",)),)),), **fields)


def test_pod_with_affinity_to_a_daemonset_gets_a_node_where_the_daemonset_will_run():
    pools = pool("first", weight=9, taints=(Taint("own", "NoSchedule"),)), pool("second", weight=5), pool("third")
    cluster = snapshot(pods=(relay(tolerations=(Toleration(operator="Exists"),)),), pools=pools)

    def bought(daemonsets):
        return [launch.draft.pool for launch in decide(replace(cluster, daemonsets=daemonsets)).launches]

    assert bought(network()) == ["second"]
    assert bought(network(node_selector={names.NODEPOOL: "third"})) == ["third"]
    assert bought((DaemonSet(meta("agent", namespace="other"), agent()),)) == []


def test_pod_with_affinity_to_a_daemonset_is_not_placed_on_a_node_without_it():
    assert decide(world(own(1), pods=(relay(),), daemonsets=network())).launches
    assert not decide(world(own(1, agent()), pods=(relay(),), daemonsets=network())).launches


@pytest.mark.parametrize("works", [True, False])
def test_a_drain_does_not_count_on_an_old_node_whose_network_has_failed(works):
    old = own(1, small("db-0", owner_kind="StatefulSet"), agent(1, ready=True))
    deleted = replace(old.claim.meta, deleted_at=NOW, finalizers=(names.TERMINATION_FINALIZER,))
    other = own(2, agent(2, ready=works), small("web"))
    plan = decide(world(old._replace(claim=replace(old.claim, meta=deleted)), other, daemonsets=network()))
    assert len(plan.launches) == (0 if works else 1)


BGP = {names.CALICO_ADDRESS: "10.0.0.1/24"}
IPIP = BGP | {names.CALICO_IPIP: "10.244.0.1"}
VXLAN = BGP | {names.CALICO_VXLAN: "10.244.0.1"}


def ago(seconds):
    return NOW - timedelta(seconds=seconds)


def peer(one, marks=BGP, **of_meta):
    about = replace(one.node.meta, annotations=one.node.meta.annotations | marks, **of_meta)
    return one._replace(node=replace(one.node, meta=about))


def silent(seconds, marks=BGP):
    return peer(own(3, agent(3), ready="Unknown", ready_since=ago(seconds)), marks)


def terminated(seconds):
    one = peer(own(3, agent(3, ready=True), conditions=conditions("InstanceTerminating", at=ago(seconds))))
    return one._replace(claim=replace(one.claim, meta=replace(one.claim.meta, deleted_at=ago(seconds))))


def mesh(*others, ready_for=10, marks=BGP, daemonsets=None):
    """Return a cluster with a cordoned new node, whose calico-node has been ready for so many seconds."""
    new = peer(cordoned(joined(agent(2, ready=True, ready_since=ago(ready_for)))), marks, created_at=ago(300))
    old = peer(own(1, agent(1, ready=True)), marks)
    return world(new, old, *others, daemonsets=daemonsets or network(), disrupt=False)


@pytest.mark.parametrize(
    ("cluster", "waits"),
    [
        pytest.param(mesh(), False, id="healthy"),
        pytest.param(mesh(silent(600)), True, id="dead peer"),
        pytest.param(mesh(silent(1)), True, id="its death was noticed late"),
        pytest.param(mesh(terminated(40)), True, id="terminated, and its Node is still there"),
        pytest.param(mesh(silent(600), ready_for=240), False, id="BIRD has given up"),
        pytest.param(mesh(silent(10), ready_for=100), False, id="died after the routes had come"),
        pytest.param(mesh(terminated(5)), False, id="terminated after the routes had come"),
        pytest.param(mesh(silent(600, VXLAN), marks=VXLAN), False, id="VXLAN"),
        pytest.param(mesh(silent(600, {})), False, id="never was a peer"),
        pytest.param(mesh(silent(600), daemonsets=network("canal")), False, id="only policies"),
        pytest.param(mesh(peer(own(3, agent(3), ready="False", ready_since=ago(30)))), False, id="only not ready"),
    ],
)
def test_a_node_stays_cordoned_while_calico_waits_for_a_dead_peer(cluster, waits):
    assert any(isinstance(action, OpenNode) for action in decide(cluster).actions) != waits
    blocker = initialization_blocker(ClusterState.of(cluster), cluster.claims[0], cluster.nodes[0])
    assert (blocker is not None and f"a BGP peer that is down: node {own(3).node.name}" in blocker.message) == waits


@pytest.mark.parametrize(
    ("image", "marks", "waits"),
    [
        ("quay.io/calico/node:v3.32.1", IPIP, True),
        ("quay.io/calico/node:v3.33.0", IPIP, False),
        ("mirror.example:5000/calico-node:v4.0.0@sha256:0a1b", IPIP, False),
        pytest.param("quay.io/calico/node:v3.33.0", BGP, True, id="no tunnel"),
        pytest.param("quay.io/calico/node@sha256:0a1b", IPIP, True, id="no tag"),
    ],
)
def test_only_a_calico_whose_routes_come_from_bgp_is_waited_for(image, marks, waits):
    cluster = mesh(silent(600, marks), marks=marks, daemonsets=(replace(network()[0], images=(image,)),))
    assert any(isinstance(action, OpenNode) for action in decide(cluster).actions) != waits
    assert any(dead_peer_notices(ClusterState.of(cluster))) == waits


@pytest.mark.parametrize("ready_for", [10, 240])
def test_a_drain_waits_for_the_routes_of_a_new_fixed_node(ready_for):
    web = small("web", owner_uid="web", meta=meta("web", namespace="default", created_at=ago(3600)))
    old = peer(own(1, web, agent(1, ready=True), unschedulable=True))
    old = peer(
        old,
        {names.CORDONED_AT: ago(20).isoformat()},
        labels={names.REPLACE_LABEL: "", names.EXCLUDE_FROM_LOAD_BALANCERS: "true"},
    )
    new = peer(own(2, agent(2, ready=True, ready_since=ago(ready_for))), created_at=ago(300))
    plan = decide(world(old, new, silent(600), daemonsets=network(), claims=(), instances=()))
    assert any(isinstance(action, EvictPod) for action in plan.actions) == (ready_for == 240)
    assert not plan.launches


@pytest.mark.parametrize("steps", [("Launched",), ("Launched", "Registered", "Initialized")])
def test_drain_waits_for_a_node_that_is_ready_before_its_nodeclaim_is_initialized(steps):
    """An image that brings its own CNI configuration makes a node ready within its first second."""
    web = small("web", owner_uid="web", meta=meta("web", namespace="default", created_at=ago(3600)))
    labels = {names.REPLACE_LABEL: "", names.EXCLUDE_FROM_LOAD_BALANCERS: "true"}
    old = peer(own(1, web, unschedulable=True), {names.CORDONED_AT: ago(20).isoformat()}, labels=labels)
    new = own(2, conditions=conditions(*steps))
    claim = replace(new.claim, node_name=new.node.name if "Registered" in steps else None)
    plan = decide(world(old, new, claims=(claim,)))
    assert any(isinstance(action, EvictPod) for action in plan.actions) == ("Initialized" in steps)


@pytest.mark.parametrize(
    ("cluster", "is_told"),
    [
        pytest.param(mesh(silent(600), ready_for=250), True, id="forgotten"),
        pytest.param(mesh(silent(60)), True, id="a launch waits for it"),
        pytest.param(mesh(silent(60), ready_for=250), False, id="it may be rebooting"),
        pytest.param(mesh(terminated(40)), False, id="it is being removed"),
        pytest.param(mesh(silent(600, VXLAN), marks=VXLAN), False, id="VXLAN"),
    ],
)
def test_the_dead_node_that_slows_each_launch_is_named(cluster, is_told):
    told = [notice.reason.message for notice in dead_peer_notices(ClusterState.of(cluster))]
    assert [f"`kubectl delete node {own(3).node.name}`" in message for message in told] == [True] * is_told
