"""Local data avoids spot instances, outlives its PVC, and is reported when its pod runs on another node."""

import json
from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.draining.workloads.local_data_tracking import update_data_records
from agent.core.draining.workloads.pod_storage import DataLocation, data_location_of
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.scheduling_constraints import Requirement
from agent.model.user_messages import UserMessage
from agent.model.volumes import PersistentVolume, PersistentVolumeClaim, StorageClass
from tests.build import NOW, machine, meta, pod, pool, snapshot
from tests.core.disruption.rules_disruption_helpers import OLD, going, own, running, small, spotty, world

HOME = machine(1).id
FOLDER = PersistentVolume(meta("disk"), claim="default/rows", host_folder="/srv/rows", is_retained=True)
LOCAL = replace(FOLDER, terms=((Requirement(names.HOSTNAME, "In", (HOME,)),),))
ROWS = PersistentVolumeClaim(meta("rows", namespace="default"), "disk")
WRITES = {"host_folder": "/srv/rows"}


def told(plan, code):
    return " ".join(notice.reason.message for notice in plan.notices if notice.reason.code == code)


def recorded(*records):
    return own(
        1, node_name=HOME, annotations={names.OBSERVED_DATA: json.dumps(dict.fromkeys(records, OLD.isoformat()))}
    )


@pytest.mark.parametrize(
    ("volume", "records", "stays"),
    [
        pytest.param(LOCAL, [], True, id="released"),
        pytest.param(replace(LOCAL, is_retained=False), [], False, id="not retained"),
        pytest.param(replace(LOCAL, claim=""), [], False, id="never used"),
        pytest.param(replace(LOCAL, claim=""), ["volume:disk"], True, id="offered again"),
        pytest.param(replace(LOCAL, storage_class="scratch"), [], False, id="disposable"),
        pytest.param(FOLDER, ["claim:default/rows"], True, id="a folder"),
        pytest.param(FOLDER, [], False, id="a folder elsewhere"),
        pytest.param(PersistentVolume(meta("other")), ["volume:disk"], False, id="deleted"),
    ],
)
def test_retained_volume_blocks_node_removal_even_without_a_pvc(volume, records, stays):
    classes = (StorageClass(meta("scratch"), is_disposable=True),)
    assert bool(going(decide(world(recorded(*records), volumes=(volume,), storage_classes=classes)))) != stays


def test_data_record_of_a_retained_directory_follows_it_to_its_next_pvc():
    def next_records(node, **fields):
        update = update_data_records(ClusterState.of(world(node, volumes=(FOLDER,), **fields)), node.claim)
        return list(json.loads(update.annotations[names.OBSERVED_DATA]))

    assert next_records(recorded("claim:default/rows")) == ["volume:disk"]
    assert next_records(recorded("volume:disk"), volume_claims=(ROWS,)) == ["claim:default/rows"]


def plan_for_volume(provisioner, allowed=("spot", "on-demand"), *, is_disposable=False, **fields):
    return decide(
        snapshot(
            pods=(pod(claims=("rows",), **fields),),
            volume_claims=(replace(ROWS, volume="", is_disposable=is_disposable),),
            storage_classes=(StorageClass(meta("usual"), provisioner, late=True, is_default=True),),
            pools=(pool(requirements=(Requirement(names.CAPACITY_TYPE, "In", allowed),)),),
            instance_types=spotty(2),
        )
    )


@pytest.mark.parametrize(
    ("provisioner", "fields", "bought"),
    [
        ("rancher.io/local-path", {}, "on-demand"),
        ("topolvm.io", {}, "on-demand"),
        ("ebs.csi.aws.com", WRITES, "on-demand"),
        ("ebs.csi.aws.com", {}, "spot"),
        ("cluster.local/nfs-subdir-external-provisioner", {}, "spot"),
        ("rancher.io/local-path", {"is_disposable": True}, "spot"),
        ("rancher.io/local-path", {"allowed": ("spot",)}, "spot"),
        ("rancher.io/local-path", {"node_selector": {names.CAPACITY_TYPE: "spot"}}, "spot"),
    ],
)
def test_new_local_data_gets_on_demand_where_that_is_allowed(provisioner, fields, bought):
    [launch] = plan_for_volume(provisioner, **fields).launches
    assert launch.capacity_type == bought


def test_on_demand_preference_is_not_named_as_an_unschedulable_reason():
    local, other = (
        plan_for_volume(name, ("spot",), cpu="99").scheduling_failures for name in ("topolvm.io", "ebs.csi.aws.com")
    )
    assert local == other != ()


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        (
            {"claims": ("rows",)},
            f"its volume ties it to node {HOME}, where other pods use up the capacity; delete a pod",
        ),
        ({"node_selector": {names.HOSTNAME: HOME}}, "give this pod a higher PriorityClass"),
        ({"claims": ("rows",), "cpu": "3"}, "too small for the pod; lower the pod's requests"),
    ],
)
def test_pod_that_does_not_fit_on_its_only_possible_node_gets_advice(fields, words):
    full = own(1, running("neighbour", cpu="1500m"))
    assert words in str(
        decide(world(full, pods=(pod(**fields),), volumes=(LOCAL,), volume_claims=(ROWS,))).scheduling_failures
    )


def test_command_that_marks_a_directory_as_disposable_can_be_pasted():
    on_spot = own(1, small("wiki", **WRITES), node_name=HOME, labels={names.CAPACITY_TYPE: "spot"})
    [step] = UserMessage.of(told(decide(world(on_spot)), "DataOnSpot")).steps
    assert step.command == "kubectl annotate pod -n default wiki joinery.sh/disposable=true --field-manager=joinery"


def test_lost_data_is_reported_for_a_day_unless_its_node_was_deleted_on_purpose():
    node = own(1, small("wiki", **WRITES))
    node = node._replace(machine=replace(node.machine, state="terminated"))
    afterwards = snapshot(configmap=StateConfigMap(stored=decide(world(node)).stored))
    deleted = node._replace(claim=replace(node.claim, meta=replace(node.claim.meta, deleted_at=NOW)))

    assert "/srv/rows of pod default/wiki" in told(decide(afterwards), "DataLost")
    assert not told(decide(replace(afterwards, now=NOW + timedelta(days=1))), "DataLost")
    assert not told(decide(world(deleted)), "DataLost")


@pytest.mark.parametrize("data", [WRITES, {"claims": ("rows",)}], ids=["hostPath", "volume"])
def test_pod_that_starts_on_another_node_than_its_directory_is_reported_until_it_returns(data):
    def then(before, node, **fields):
        pods = (small(f"wiki-{node}", node=machine(node).id, owner_uid="wiki", **data, **fields),) if node else ()
        fixed = snapshot(nodes=(own(1).node, own(2).node), pods=pods, volumes=(FOLDER,), volume_claims=(ROWS,))
        return decide(
            replace(fixed, in_process_state=before.in_process_state, configmap=StateConfigMap(stored=before.stored))
        )

    new = decide(snapshot())
    between_pods = then(then(new, 1), None)
    away = then(between_pods, 2)
    after_restart = then(replace(away, in_process_state=new.in_process_state), 2)
    cache = then(away, 2, meta=meta("wiki-2", namespace="default", annotations={names.DISPOSABLE: "true"}))
    on_purpose = then(between_pods, 2, node_selector={names.HOSTNAME: machine(2).id})

    for plan in (away, after_restart):
        assert f"nodeSelector kubernetes.io/hostname={HOME}. " in told(plan, "DataLeftBehind")
    for plan in (between_pods, then(away, 1), cache, on_purpose):
        assert not told(plan, "DataLeftBehind")


def test_safe_to_evict_makes_a_directory_disposable_except_for_statefulset_pods():
    def has_data(kind):
        marked = meta("wiki", namespace="default", annotations={names.SAFE_TO_EVICT: "true"})
        writer = small("wiki", meta=marked, owner_kind=kind, **WRITES)
        return HOME in ClusterState.of(world(own(1, writer))).local_volumes

    assert (has_data("StatefulSet"), has_data("ReplicaSet")) == (True, False)


def test_data_records_of_one_off_jobs_are_merged_and_still_block_node_removal():
    node = recorded(*(f"folder:default/Job/dump-{number}:/srv/rows" for number in range(50)))
    written = update_data_records(ClusterState.of(world(node)), node.claim).annotations
    assert list(json.loads(written[names.OBSERVED_DATA]))[10:] == ["folder:default/Job/:/srv/rows"]

    node = own(1, node_name=HOME, annotations=written)
    assert update_data_records(ClusterState.of(world(node)), node.claim) is None
    assert not going(decide(world(recorded("folder:default/Job/:/srv/rows"))))


@pytest.mark.parametrize(
    ("fields", "is_offered"),
    [({}, True), (WRITES, False), ({"empty_dir": "uploads"}, False)],
    ids=["nothing else", "another folder", "an emptyDir"],
)
def test_advice_to_mark_an_old_directory_as_disposable_spares_the_workloads_current_data(fields, is_offered):
    node = recorded("folder:default/Rollout/shop:/data/logs")
    server = running("shop-1", node_name=HOME, owner_kind="Rollout", owner_uid="shop", **fields)
    message = told(decide(world(node, pods=(server,))), "NodeKept")
    assert f"{names.OBSERVED_DATA}-" in message
    assert (names.DISPOSABLE_WORKLOAD_PREFIX in message) == is_offered


@pytest.mark.parametrize(("is_ephemeral", "location"), [(False, DataLocation.VOLUME), (True, DataLocation.MEMORY)])
def test_pvc_that_is_named_after_its_pod_need_not_be_ephemeral(is_ephemeral, location):
    redis = small("redis", owner_kind="", claims=("redis-data",), data_store_evidence="the image redis")
    pvc = PersistentVolumeClaim(meta("redis-data", namespace="default"), "ebs", is_disposable=is_ephemeral)
    there = own(1, redis)
    cluster = ClusterState.of(world(there, volume_claims=(pvc,), volumes=(PersistentVolume(meta("ebs")),)))
    assert data_location_of(cluster, there.pods[0]) is location


def test_empty_dir_of_a_terminating_pod_is_not_reported_as_memory():
    terminating = replace(meta("shop", namespace="default"), deleted_at=NOW)
    there = own(1, small("shop", meta=terminating, owner_kind="StatefulSet", empty_dir="uploads"))
    assert data_location_of(ClusterState.of(world(there)), there.pods[0]) is DataLocation.EMPTY_DIR
