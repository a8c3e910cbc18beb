"""Where Joinery does not separate a Service's replicas, `joinery status` and `joinery workloads` note the fix."""

import json
import shlex

import pytest
from msgspec.structs import replace

from agent.aws.price_table import bundled_price_table
from agent.core.decide import decide
from agent.core.disruption.colocation_notes import workload_notes
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.kubernetes import Taint, Workload
from agent.model.scheduling_constraints import Requirement, TopologySpread
from agent.report.status.document_builder import build_status_document
from agent.report.status.status_text import Screen, format_status
from agent.report.status_problems import problems_needing_attention
from tests.build import NOW, meta
from tests.core.disruption.replica_separation_helpers import (
    HAND_OVER,
    HOME,
    MINUTE,
    POOL,
    as_fixed,
    cluster,
    full_other,
    home,
    other,
    replica,
)
from tests.core.memory_usage.full_workers_helpers import Workers


def fleet_of(snapshot):
    return build_status_document(snapshot, decide(snapshot), bundled_price_table("us-east-1"))


def notes(snapshot):
    return [trouble.message for trouble in fleet_of(snapshot).trouble if trouble.code == "ReplicasGathered"]


def stateful_set(**fields):
    pods = (replica(f"web-{number}", owner_kind="StatefulSet", owner_uid="set", **fields) for number in range(2))
    workload = Workload(meta("web", namespace="default", uid="set"), "StatefulSet", replicas=2)
    return cluster(home(*pods), other(), workloads={"set": workload})


def after_one_decision(snapshot):
    return replace(snapshot, configmap=StateConfigMap(stored=decide(snapshot).stored))


def test_status_shows_colocated_replicas_as_note_not_as_problem():
    fleet = fleet_of(cluster(home()))
    assert not problems_needing_attention(fleet)
    assert f"note: all 2 replicas of Deployment default/web run on node {HOME}" in format_status(fleet, Screen())


def test_status_shows_the_memory_taint():
    text = format_status(
        fleet_of(Workers().fixed("attic", mib=5500, has_memory_full_taint=True).bought().snapshot()), Screen()
    )
    assert [line.split()[0] for line in text.splitlines() if f"tainted {names.MEMORY_FULL_TAINT}" in line] == ["attic"]


@pytest.mark.parametrize(
    ("snapshot", "why", "command"),
    [
        (cluster(home()), "no second worker", "deployment"),
        (
            cluster(settings=replace(HAND_OVER, hand_over=False)),
            "the setting handOver, which lets it move a pod without downtime, is off",
            "deployment",
        ),
        (stateful_set(), "it can move only the pods of a Deployment", "statefulset"),
    ],
    ids=["one node", "handOver off", "StatefulSet"],
)
def test_status_and_workloads_give_reason_and_suggest_spread_constraint(snapshot, why, command):
    (note,) = notes(snapshot)
    assert f"Joinery does not separate them because {why}" in note
    assert f"`kubectl patch {command} web -n default -p " in note
    assert "may add a node to the bill" in note
    assert workload_notes(ClusterState.of(snapshot), has_all_namespaces=True) == [note]


def test_single_namespace_view_gives_no_note_about_cluster_having_one_worker():
    assert workload_notes(ClusterState.of(cluster(home())), has_all_namespaces=False) == []


def test_status_names_a_limit_and_an_attempt_that_has_failed():
    (note,) = notes(after_one_decision(cluster(home(), full_other(), settings=replace(HAND_OVER, max_nodes=2))))
    assert "no new node can be launched" in note
    assert "maxNodes" in note

    attempted = after_one_decision(cluster(home(has_move_taint=True), other()))
    assert notes(attempted) == []
    (note,) = notes(cluster(configmap=attempted.configmap, now=NOW + MINUTE))
    assert "the last attempt to move a replica to another node failed" in note


@pytest.mark.parametrize(
    "snapshot",
    [
        cluster(),
        cluster(home(replica("web-0")), other(replica("web-1"))),
        cluster(home(replica("web-0"), replica("web-1", ready_since=NOW))),
        cluster(home(), pools=(replace(POOL, meta=replace(POOL.meta, annotations={names.ALLOW_DOWNTIME: "true"})),)),
        cluster(home(labels={names.CONTROL_PLANE: ""}, taints=(Taint(names.CONTROL_PLANE, "NoSchedule"),))),
    ],
    ids=["about to be separated", "apart", "just started", "allow-downtime", "CoreDNS on the control plane"],
)
def test_there_is_no_note_if_nobody_has_to_act(snapshot):
    assert notes(snapshot) == []


def test_no_constraint_is_advised_for_replicas_with_data_on_their_node():
    (note,) = notes(stateful_set(host_folder="/srv/data"))
    assert "topology spread" not in note


def test_no_constraint_is_advised_for_replicas_that_read_a_directory_of_their_fixed_worker():
    readers = (replica(f"web-{number}", read_only_host_path="/srv/www") for number in range(2))
    (note,) = notes(as_fixed(cluster(home(*readers), other())))
    assert "because they use the hostPath directory /srv/www on that node" in note
    assert "topology spread" not in note


def test_the_advice_warns_of_data_that_the_restart_would_lose():
    (note,) = notes(stateful_set(empty_dir="data"))
    assert "restarts the pods and loses their data" in note


def test_advised_constraint_launches_second_node_in_single_node_cluster():
    (note,) = notes(cluster(home()))
    patch = json.loads(shlex.split(note.split("`")[1])[-1])
    (constraint,) = patch["spec"]["template"]["spec"]["topologySpreadConstraints"]
    assert constraint["labelSelector"] == {"matchLabels": {"app": "web"}}

    selector = (Requirement("app", "In", ("web",)),)
    spread = TopologySpread(
        constraint["topologyKey"], constraint["maxSkew"], selector, min_domains=constraint["minDomains"]
    )
    pending = replace(replica("web-1", spread=(spread,)), ready=False)
    assert len(decide(cluster(home(replica("web-0", spread=(spread,))), pods=[pending])).launches) == 1
