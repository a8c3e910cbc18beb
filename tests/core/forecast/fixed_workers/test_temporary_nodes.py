"""Free capacity on Joinery's own nodes counts toward a saving only if those nodes are needed anyway."""

import json
from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.forecast.fixed_workers.fixed_worker_facts import FixedWorkerFacts
from agent.core.forecast.fixed_workers.keep_reasons import KeepCause
from agent.core.forecast.fixed_workers.removable_workers import find_removable_workers
from agent.model import names
from agent.model.kubernetes import Toleration, Workload
from tests.build import NOW, meta, pod
from tests.core.disruption.rules_disruption_helpers import ANY, own, running, world
from tests.core.forecast.fixed_workers.removable_workers_helpers import fixed

MEDIUM_PRICE = 52_000_000
LARGE_PRICE = 104_000_000
SAVING_WITH_NEW_NODE = LARGE_PRICE - MEDIUM_PRICE
SCAN = Workload(meta("scan", namespace="default"), "Deployment", ())
JOB = {"restart_policy": "Never", "owner_kind": "Job"}


def scan_pod(name="scan-1", cpu="1", created_at=NOW - timedelta(hours=2), **fields):
    pod_meta = meta(name, namespace="default", created_at=created_at)
    return running(name, cpu=cpu, memory="512Mi", meta=pod_meta, owner_uid=SCAN.meta.uid, **fields)


def cluster(*pods, age=timedelta(hours=1), launched_for="scan-1", tolerations=(), **pool_fields):
    """Return a fixed worker with one small pod, which fits beside these pods on a node of Joinery's."""
    node = own(1, *pods, annotations={names.LAUNCHED_FOR_PODS: json.dumps([f"default/{launched_for}"])})
    claim = replace(node.claim, meta=replace(node.claim.meta, created_at=NOW - age))
    snapshot = world(
        node._replace(claim=claim),
        pods=(pod("api", cpu="500m", memory="200Mi", node="worker", tolerations=tolerations),),
        pools=(replace(ANY, **pool_fields),),
        workloads={SCAN.meta.uid: SCAN},
    )
    return replace(snapshot, nodes=(*snapshot.nodes, fixed("worker")))


def advice(snapshot, **facts):
    return find_removable_workers(snapshot, FixedWorkerFacts({"worker": LARGE_PRICE}, **facts))


@pytest.mark.parametrize(
    "snapshot",
    [
        pytest.param(cluster(scan_pod()), id="launched for a pending pod"),
        pytest.param(cluster(scan_pod(), tolerations=(Toleration("", "Exists"),)), id="any taint is tolerated"),
        pytest.param(cluster(scan_pod(**JOB), launched_for="scan-0"), id="one Job after the other"),
        pytest.param(cluster(scan_pod(**JOB), age=timedelta(days=3)), id="old, with only a Job"),
        pytest.param(cluster(age=timedelta(days=3)), id="old and empty"),
        pytest.param(
            cluster(scan_pod(cpu="100m"), scan_pod("build-1", **JOB), launched_for="scan-0"), id="mostly a Job"
        ),
    ],
)
def test_during_a_burst_the_saving_includes_the_price_of_a_new_node(snapshot):
    assert advice(snapshot).instance_saving == SAVING_WITH_NEW_NODE


@pytest.mark.parametrize(
    "snapshot",
    [
        pytest.param(cluster(scan_pod(), age=timedelta(days=1)), id="a day old"),
        pytest.param(cluster(scan_pod(), launched_for="scan-0"), id="launched for an evicted pod"),
        pytest.param(cluster(scan_pod(created_at=NOW)), id="launched for an evicted pod of the same name"),
        pytest.param(cluster(scan_pod(), replicas=1), id="static NodePool"),
        pytest.param(cluster(scan_pod(), consolidate_after_seconds=None), id="never consolidated"),
        pytest.param(cluster(scan_pod(owner_kind="StatefulSet", empty_dir="data")), id="data"),
    ],
)
def test_free_capacity_on_a_node_that_is_needed_anyway_costs_nothing(snapshot):
    assert advice(snapshot).instance_saving == LARGE_PRICE


@pytest.mark.parametrize("autoscaled", [frozenset({("Deployment", "default", "scan")}), None])
def test_rescheduled_pod_that_an_autoscaler_may_remove_does_not_make_its_node_permanent(autoscaled):
    snapshot = cluster(scan_pod(), launched_for="scan-0")

    assert advice(snapshot, autoscaled=autoscaled).instance_saving == SAVING_WITH_NEW_NODE


def test_a_node_that_is_still_launching_has_no_free_capacity():
    snapshot = cluster()
    [claim] = snapshot.claims
    launching = replace(
        claim, node_name=None, conditions=claim.conditions[:1], meta=replace(claim.meta, created_at=NOW)
    )

    assert (
        advice(replace(snapshot, claims=(launching,), nodes=(fixed("worker"),))).instance_saving == SAVING_WITH_NEW_NODE
    )


def test_if_a_burst_has_used_up_the_limit_the_advice_does_not_say_that_the_pods_fit_nowhere():
    cause, message = advice(cluster(scan_pod(), limits={"nodes": 1})).keep_reasons["worker"]

    assert cause is KeepCause.UNKNOWN
    assert message.startswith("pods fit only on nodes that Joinery may have launched for a temporary load peak")
