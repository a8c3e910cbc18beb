"""Which single replicas consolidation may evict, tested with objects as the API server returns them."""

import json
from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.consolidation.validation import extract_consolidation
from agent.core.decide import decide
from agent.model import names
from agent.model.scheduling_constraints import Requirement
from agent.model.volumes import PersistentVolume, PersistentVolumeClaim
from agent.snapshot.services_and_controllers import make_selector_decoder
from tests.build import NOW, meta
from tests.core.disruption.rules_disruption_helpers import ANY, going, kept, own, running, small, world
from tests.core.draining.single_replica_blockers_helpers import GOES, PROBE, WORKLOADS, plan_for, service, web

STAYS = {names.DO_NOT_DISRUPT: "true"}
DATA = {"volumeMounts": [{"name": "files", "mountPath": "/data"}]}


KEPT = {
    "more than a day old": {"hours": 24},
    "the emptyDir files": DATA,
    "an image of redis": {"image": "redis:7"},
    "an image of postgresql": {"image": "registry.test:5000/bitnami/postgresql@sha256:0a"},
    "an image of mosquitto": {"image": "eclipse-mosquitto"},
    "an image of valkey": {"init": [{"image": "valkey", "restartPolicy": "Always"}]},
    "an image of keycloak": {"image": "keycloak/keycloak:26"},
    "an image of loki": {"image": "grafana/loki:3.5"},
    "an image from grafana": {"image": "docker.io/grafana/tempo"},
    "an image from mssql": {"image": "mcr.microsoft.com/mssql/server"},
    "port 5672": {"ports": [{"containerPort": 80}, {"containerPort": 5672}]},
}


@pytest.mark.parametrize("why", KEPT)
def test_consolidation_hands_over_old_pods_and_data_stores_only_if_annotated(why):
    plan = plan_for(web(**KEPT[why]))
    assert going(plan) == {}
    assert why in kept(plan)
    assert names.HAND_OVER in kept(plan) or names.DISPOSABLE in kept(plan)
    for key in (names.HAND_OVER, names.DISPOSABLE):
        assert going(plan_for(web(annotations={key: "true"}, **KEPT[why]))) == GOES


@pytest.mark.parametrize(
    "fields",
    [
        {"hours": 23.9},
        {"readinessProbe": None, "startupProbe": PROBE},
        {"readinessProbe": None, "annotations": {names.HAND_OVER: "true"}},
        DATA | {"volume": {"csi": {"driver": "secrets-store.csi.k8s.io", "readOnly": True}}},
        {"volume": {"nfs": {}}, "volumeMounts": [{"name": "files", "readOnly": True}]},
        {"image": "oliver006/redis_exporter:v1"},
        {"image": "grafana/promtail:3.5"},
        {"image": "grafana/alloy:v1.11.0"},
        {"image": "hashicorp/vault-k8s:1.7.0"},
        {"image": "quay.io/prometheus-operator/admission-webhook:v0.86.0"},
        {"image": "memcached:1.6", "ports": [{"containerPort": 11211}]},
        {"image": "umami:postgresql-latest"},
        {"init": [{"image": "postgres"}]},
        DATA | {"annotations": {names.DISPOSABLE: "true"}},
    ],
)
def test_consolidation_hands_over_a_young_pod_without_data(fields):
    assert going(plan_for(web(**fields))) == GOES


@pytest.mark.parametrize("port", [{"port": 6379, "targetPort": "main"}, {"port": 80, "targetPort": 6379}])
def test_data_store_is_also_recognized_by_the_port_of_its_service(port):
    assert "it uses port 6379" in kept(plan_for(web(), services=(service(port),)))


def test_consolidation_does_not_hand_over_a_pod_without_a_readiness_probe():
    plan = plan_for(web(readinessProbe=None))
    assert going(plan) == {}
    assert "give it a readiness probe" in kept(plan)


def test_pod_that_writes_to_nfs_without_a_pvc_is_not_handed_over():
    assert "would take Service web down" in kept(plan_for(web(volume={"nfs": {"path": "/db"}}, **DATA)))


def test_consolidation_plans_no_hand_over_without_permission_to_patch_pods():
    plan = plan_for(web(), may_patch_pods=False)
    assert going(plan) == {}
    assert "set handOver" not in kept(plan)


@pytest.mark.parametrize(
    ("one", "goes"),
    [
        (service({"name": "metrics-port"}), True),
        (service({"name": "tcp-prometheus-servicemonitor"}), True),
        (service({"name": "https"}, name="backup-controller-manager-metrics-service"), True),
        (service({"name": "metrics"}, {"name": "http"}), False),
        (service({"name": "metrics"}, type="NodePort"), False),
        (service({"name": "https"}, name="metrics-server"), False),
        (service({"name": "http-metrics", "port": 80}, name="loki-gateway"), False),
        (service(), False),
    ],
)
def test_metrics_only_service_does_not_block_consolidation(one, goes):
    assert bool(going(plan_for(web(hours=48), services=(one,)))) == goes


def test_single_statefulset_pod_blocks_consolidation_unless_the_pool_allows_downtime():
    database = web(owner="StatefulSet", volume={"configMap": {}})
    assert "the only replica of its StatefulSet" in kept(plan_for(database, services=(), workloads={}))
    frugal = replace(ANY, meta=replace(ANY.meta, annotations={names.ALLOW_DOWNTIME: "true"}))
    assert going(plan_for(database, services=(), workloads={}, pools=(frugal,))) == GOES


def test_database_that_recovers_for_hours_blocks_consolidation_unless_it_crashes():
    recovering = replace(web(owner="StatefulSet", hours=5, volume={"configMap": {}}), ready=False, phase="Running")
    assert going(plan_for(recovering, workloads={})) == {}
    assert going(plan_for(replace(recovering, is_crashing=True), workloads={})) == GOES


def test_terminating_pod_does_not_count_as_a_second_replica():
    ending = replace(web("b"), meta=replace(web("b").meta, deleted_at=NOW))
    nodes = own(1, web("a"), kind="t3.xlarge"), own(2, ending, annotations=STAYS)
    assert "default/a is the only ready pod" in kept(decide(world(*nodes, services=(service(),), workloads=WORKLOADS)))


# The search and the validation agree.


def removed(*nodes):
    """Return what `joinery plan` removes, after checking that the daemon's validation removes the same."""
    seen = world(*nodes, services=(service(),))
    plan = decide(seen)
    validated = decide(replace(seen, consolidate=False, search_result=extract_consolidation(seen, plan)))
    assert going(validated) == going(plan)
    return going(plan), len(plan.launches)


def nearly_full(number, **fields):
    return own(number, running("large", cpu="1400m", memory="6Gi"), **fields)


def test_replica_that_would_share_a_node_with_the_other_gets_a_new_node_or_is_not_evicted():
    others = own(2, web("b"), annotations=STAYS), nearly_full(3, annotations=STAYS)
    assert removed(own(1, web("a"), kind="t3.medium"), *others) == ({}, 0)
    assert removed(own(1, web("a"), kind="t3.xlarge"), *others) == (GOES, 1)


def test_rejected_consolidation_does_not_hide_the_next_best_one():
    """The pods of node 3 fit on node 1 only, which the search would rather remove."""
    worker = running("worker", cpu="1400m", memory="2600Mi", node_selector={names.INSTANCE_TYPE: "t3.medium"})
    nodes = own(1, web("a"), kind="t3.medium"), own(2, web("b"), annotations=STAYS), own(3, worker, kind="t3.medium")
    assert removed(*nodes) == ({"workers-3": "Underutilized"}, 0)


def test_node_is_replaced_by_a_smaller_one_if_the_remaining_pods_fit_on_another_node():
    """Otherwise its single replicas would come of age there, and keep the large node for good."""
    pods = [running(name, cpu="700m", memory="1Gi", owner_uid=name) for name in "abc"]
    pools = (replace(ANY, requirements=(Requirement(names.INSTANCE_TYPE, "In", ("t3.large", "t3.xlarge")),)),)
    for taken, expected in (("1", GOES), ("1800m", {})):
        other = own(2, running("other", cpu=taken), annotations=STAYS)
        assert going(decide(world(own(1, *pods, kind="t3.xlarge"), other, pools=pools))) == expected


def test_node_that_is_large_only_because_of_a_job_is_not_a_consolidation_target():
    runner = running("runner", cpu="2", restart_policy="Never", started_at=NOW - timedelta(minutes=5))
    first = own(1, small("a"), kind="t3.medium")
    assert removed(first, own(2, small("b"), runner, kind="t3.xlarge")) == ({}, 0)
    assert removed(first, own(2, small("b"), runner, kind="t3.xlarge", annotations=STAYS)) == (GOES, 0)


# The room beside a local volume.


def beside_a_volume(*database, kind="t3.medium", **fields):
    home = own(2, *database)
    terms = ((Requirement(names.HOSTNAME, "In", (home.node.name,)),),)
    volumes = (PersistentVolume(meta("disk"), terms=terms, host_folder="/data"),)
    claims = (PersistentVolumeClaim(meta("data-db-0", namespace="default"), "disk"),)
    return decide(world(own(1, small("a"), kind=kind), home, volumes=volumes, volume_claims=claims, **fields))


def test_consolidation_does_not_use_capacity_reserved_for_an_absent_pod_with_a_volume():
    assert going(beside_a_volume(small("db-0", claims=("data-db-0",)))) == GOES
    assert going(beside_a_volume()) == {}
    assert "whose capacity is reserved for PersistentVolumeClaim default/data-db-0" in kept(beside_a_volume())


@pytest.mark.parametrize(
    ("kind", "name", "claim", "cpu", "is_held"),
    [
        ("StatefulSet", "db", "", "1800m", True),
        ("Deployment", "other", "data-db-0", "1800m", True),
        pytest.param("Deployment", "db", "", "1800m", False, id="not its claim"),
        pytest.param("StatefulSet", "db", "", "100m", False, id="room for both"),
        pytest.param("StatefulSet", "db", "", "3", False, id="no room anyway"),
    ],
)
def test_pod_that_could_take_the_capacity_of_a_workload_scaled_to_zero_is_not_evicted(kind, name, claim, cpu, is_held):
    containers = [{"resources": {"requests": {"cpu": cpu}}}]
    template = {"spec": {"containers": containers, "volumes": [{"persistentVolumeClaim": {"claimName": claim}}]}}
    raw = {"metadata": {"name": name, "namespace": "default"}, "spec": {"replicas": 0, "template": template}}
    stopped = make_selector_decoder("apps/v1", kind)(json.dumps(raw).encode())
    assert going(beside_a_volume(kind="t3.xlarge", stopped_workloads=(stopped,))) == ({} if is_held else GOES)
