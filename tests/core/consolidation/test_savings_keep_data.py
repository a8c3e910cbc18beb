"""Consolidation never destroys recognized data in an emptyDir or in memory, even in a pool that allows downtime."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.model import names
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.kubernetes import Service, Workload
from agent.model.scheduling_constraints import Requirement
from tests.build import NOW, meta
from tests.core.disruption.rules_disruption_helpers import ANY, going, kept, own, small, world

SAVED = {"workers-1": "Underutilized"}
STAGING = replace(ANY, meta=replace(ANY.meta, annotations={names.ALLOW_DOWNTIME: "true"}))
SERVICE = Service(meta("db", namespace="default"), "Service", (Requirement("app", "In", ("db",)),))
FILES, STORE = {"empty_dir": "files"}, {"data_store_evidence": "an image of redis"}
BROKEN = {"ready": False, "ready_since": NOW - timedelta(days=2), "is_crashing": True}
WITH_DATA = {
    "a StatefulSet's only pod": FILES | {"kind": "StatefulSet", "services": ()},
    "a StatefulSet's members": FILES | {"kind": "StatefulSet", "replicas": 3, "services": ()},
    "a StatefulSet's crashing pod": FILES | BROKEN | {"kind": "StatefulSet"},
    "a Service's only pod": FILES,
    "a Service's long-unready pod": FILES | BROKEN,
    "a store without a volume": STORE,
    "a store whose exporter crashes": STORE | BROKEN | {"has_running_container_while_crashing": True},
    "a Deployment's only pod without a Service": FILES | {"services": ()},
    "a store without a Service": STORE | {"has_data_store_image": True, "services": ()},
    "a StatefulSet's store without a volume": STORE | {"kind": "StatefulSet", "services": ()},
}
each_with_data = pytest.mark.parametrize("workload", WITH_DATA.values(), ids=WITH_DATA)


def plan_for(*, kind="ReplicaSet", replicas=1, services=(SERVICE,), pool=STAGING, on_pod=(), on_node=(), **fields):
    """Return the plan for one workload on a node that is far too large. ``on_pod`` and ``on_node`` are annotations."""
    owners = [Workload(meta("db", namespace="default"), kind, (), replicas=replicas)]
    if kind == "ReplicaSet":
        deployment = Workload(meta("top", namespace="default"), "Deployment", (), replicas=replicas)
        owners = [replace(owners[0], owner_uid=deployment.meta.uid), deployment]
    pods = []
    for name in (f"db-{number}" for number in range(replicas)):
        about = meta(name, namespace="default", labels={"app": "db"}, annotations=dict(on_pod))
        pods.append(replace(small(name), meta=about, owner_kind=kind, owner_uid=owners[0].meta.uid, **fields))
    one = own(1, *pods, kind="t3.xlarge")
    one = one._replace(node=replace(one.node, meta=replace(one.node.meta, annotations=dict(on_node))))
    workloads, settings = {owner.meta.uid: owner for owner in owners}, DecisionSettings(hand_over=True)
    return decide(world(one, pools=(pool,), services=services, workloads=workloads, settings=settings))


@each_with_data
@pytest.mark.parametrize("pool", [ANY, STAGING], ids=["usual", "allows downtime"])
def test_data_blocks_consolidation_and_advice_does_not_endanger_it(workload, pool):
    plan = plan_for(pool=pool, **workload)
    assert going(plan) == {}
    assert "may have data" in kept(plan)
    assert names.ALLOW_DOWNTIME not in kept(plan).partition("something else also blocks removal")[0]
    assert "two replicas" not in kept(plan)


@each_with_data
@pytest.mark.parametrize(
    ("where", "key"), [("on_pod", names.DISPOSABLE), ("on_node", names.DISPOSABLE), ("on_pod", names.HAND_OVER)]
)
def test_annotation_marks_data_disposable_only_if_set_to_true(workload, where, key):
    assert going(plan_for(**workload, **{where: {key: "true"}})) == SAVED
    assert going(plan_for(**workload, **{where: {key: "false"}})) == {}


def test_marking_data_disposable_does_not_allow_downtime():
    assert going(plan_for(kind="StatefulSet", pool=ANY, on_pod={names.DISPOSABLE: "true"}, **FILES)) == {}


@each_with_data
def test_drift_proceeds_only_after_data_is_marked_disposable(workload):
    edited = replace(ANY, requirements=(Requirement(names.INSTANCE_TYPE, "NotIn", ("t3.xlarge",)),))
    assert going(plan_for(pool=edited, **workload)) == {}
    assert going(plan_for(pool=edited, on_pod={names.DISPOSABLE: "true"}, **workload)) == {"workers-1": "Drifted"}


@pytest.mark.parametrize(
    "workload",
    [
        pytest.param(STORE | {"services": ()}, id="a store's operator"),
        pytest.param(FILES | {"replicas": 2}, id="interchangeable replicas"),
        pytest.param(STORE | {"writes_to_network_volume": True}, id="a store with a volume"),
        pytest.param(STORE | BROKEN, id="a store whose crashes have emptied it"),
    ],
)
def test_workload_that_only_seems_to_have_data_does_not_block_consolidation(workload):
    assert going(plan_for(**workload)) == SAVED
