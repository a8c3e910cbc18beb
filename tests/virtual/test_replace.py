"""The daemon's part of `joinery replace`, when EC2 rejects launches and when the watch of Nodes lags."""

import pytest

from agent.core.explanations.nodepools import explain_pool
from agent.core.explanations.nodes import explain_node
from agent.core.explanations.pods import explain_pod
from agent.model import names
from agent.report.plans import explain
from agent.report.status_problems import list_problem_messages, problems_needing_attention, status_and_headline
from tests.virtual.models.api_server import NODES
from tests.virtual.models.world import POOL
from tests.virtual.ordinary.site import MINUTE, App, site

LIMITS = ("spec.limits", "its limit", "maxPricePerHour", "DaemonSets")


def refuse(cluster, code):
    if code == "UnauthorizedOperation":
        cluster.world.cloud.refuses = lambda _: code
    else:
        cluster.world.cloud.capacity["*", "*", "*"] = code


def assert_names_only(code, said):
    assert code in said
    assert not [limit for limit in LIMITS if limit in said], said


@pytest.mark.parametrize("code", ["VcpuLimitExceeded", "InsufficientInstanceCapacity", "UnauthorizedOperation"])
def test_status_explain_and_the_chat_name_ec2s_reason_while_a_worker_waits(code):
    with site("m5") as cluster:
        cluster.world.pool(limits={"cpu": 12})  # room for some of the family's sizes
        worker = cluster.add_fixed_worker("m5.large")
        cluster.install(App("web", 2, 500, 512))
        cluster.run(2 * MINUTE)
        refuse(cluster, code)
        cluster.begin_replace(worker)

        for _ in range(20):
            cluster.run(47)
            daemon = cluster.world.processes[-1]
            fleet, (snapshot, plan) = daemon.status(), daemon.cycle_logger.last()
            assert not status_and_headline(fleet)[0]
            assert_names_only(code, " ".join(list_problem_messages(problems_needing_attention(fleet))))
            assert_names_only(code, explain.node_text(explain_node(snapshot, plan, worker)))
            pod = next(pod.key for pod in snapshot.pods if pod.meta.name.startswith("web"))
            assert_names_only(code, explain.pod_text(explain_pod(snapshot, plan, pod)))
        assert cluster.chat.lines
        for line in cluster.chat.lines:
            assert_names_only(code, line)

        cluster.world.cloud.capacity.clear()
        cluster.world.cloud.refuses = lambda _: ""
        cluster.run(15 * MINUTE)
        assert (
            cluster.cluster.get(f"/{NODES}/{worker}")["metadata"]["labels"][names.REPLACE_LABEL]
            == names.REPLACE_DRAINED
        )
        assert status_and_headline(cluster.world.processes[-1].status())[0]


@pytest.mark.parametrize(
    ("pool", "settings"),
    [({"limits": {"cpu": 12}}, {}), ({}, {"maxPricePerHour": 0.5}), ({"replicas": 1, "limits": None}, {})],
    ids=["limit", "cap", "static"],
)
def test_no_limit_is_blamed_for_pending_pods_while_the_quota_is_full(pool, settings):
    with site("m5", **settings) as cluster:
        refuse(cluster, "VcpuLimitExceeded")
        cluster.world.pool(**pool)
        cluster.install(App("web", 2, 500, 512))
        cluster.run(8 * MINUTE)
        daemon = cluster.world.processes[-1]
        assert_names_only(
            "VcpuLimitExceeded", " ".join(list_problem_messages(problems_needing_attention(daemon.status())))
        )
        assert_names_only("VcpuLimitExceeded", " ".join(cluster.chat.lines))
        if "replicas" not in pool:
            assert "VcpuLimitExceeded" in explain.pool_text(explain_pool(*daemon.cycle_logger.last(), POOL))


def test_a_limit_that_is_in_the_way_is_still_named():
    with site("m5") as cluster:
        refuse(cluster, "InsufficientInstanceCapacity")
        cluster.install(App("web", 2, 500, 512))
        cluster.run(10)
        cluster.world.cloud.capacity.clear()
        cluster.world.pool(limits={"cpu": 1})
        cluster.run(8 * MINUTE)
        assert "smallest suitable instance type (m5.large) would exceed it" in " ".join(cluster.chat.lines)


@pytest.mark.parametrize("is_target", [True, False])
def test_daemon_that_sees_the_undo_late_does_not_cordon_the_node_again(is_target):
    with site("m5") as cluster:
        path = f"/{NODES}/{(worker := cluster.add_fixed_worker('m5.large'))}"
        if is_target:
            cluster.install(App("web", 0, service={"type": "NodePort", "ports": [{"port": 80, "nodePort": 30080}]}))
        cluster.run(MINUTE)
        cluster.world.weather.lag["nodes"] = 20.0
        cluster.begin_replace(worker)
        cluster.world.until(
            lambda: names.CORDONED_AT in cluster.cluster.get(path)["metadata"].get("annotations", ()), step=0.01
        )
        undone = {"labels": {names.REPLACE_LABEL: None}, "annotations": {names.CORDONED_AT: None}}
        cluster.cluster.change(path, {"metadata": undone, "spec": {"unschedulable": None}})
        cluster.run(5 * MINUTE)

        node = cluster.cluster.get(path)
        assert not node["spec"].get("unschedulable")
        assert not {names.REPLACE_LABEL, names.EXCLUDE_FROM_LOAD_BALANCERS} & node["metadata"]["labels"].keys()
