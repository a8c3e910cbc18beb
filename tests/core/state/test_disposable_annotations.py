"""The suggested command marks a workload's data as disposable, for every kind and also after its pods are gone."""

import json
import shlex

import pytest
from msgspec.structs import replace

from agent import wire
from agent.core.draining.workloads.local_data_tracking import update_data_records
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Job, Workload
from tests.build import meta
from tests.core.disruption.rules_disruption_helpers import own, small, world

MARK = {names.DISPOSABLE: "true"}
DEPLOYMENT = Workload(meta("web", namespace="default"), "Deployment", ())
OTHER = Workload(meta("dns", namespace="default"), "Deployment", ())
SET = meta("web-5d8f", namespace="default")
JOB = meta("web-2891", namespace="default")
ON_NAMESPACE = "kubectl annotate namespace default disposable.joinery.sh/web=true --field-manager=joinery"


def cluster_of(kind, *owners, name="web-5d8f-x", uid="", record="", disposable=()):
    """Return a cluster whose only pod has a folder, and the first of the owners. Without a kind there is no pod."""
    ends = {"restart_policy": "Never"} if kind == "Job" else {}
    uid = uid or (owners[0].meta.uid if owners else "unknown")
    pods = [small(name, owner_kind=kind, owner_uid=uid, host_folder="/srv", **ends)] if kind else []
    one = own(1, *pods)
    notes = {names.OBSERVED_DATA: json.dumps({record: None})} if record else {}
    one = one._replace(
        claim=replace(one.claim, node_name=one.node.name, meta=replace(one.claim.meta, annotations=notes))
    )
    workloads = {owner.meta.uid: owner for owner in (*owners, OTHER) if isinstance(owner, Workload)}
    jobs = {owner.meta.uid: owner for owner in owners if isinstance(owner, Job)}
    return ClusterState.of(world(one, workloads=workloads, jobs=jobs, disposable=disposable))


def marked(owner):
    return replace(owner, meta=replace(owner.meta, annotations=MARK))


def after(command):
    """Return ``Snapshot.disposable`` once the command has annotated a Namespace."""
    *_, namespace, annotation, _field_manager = shlex.split(command)
    about = {"name": namespace, "annotations": dict([annotation.split("=")])}
    return wire.namespace(json.dumps({"metadata": about}).encode()).disposable


@pytest.mark.parametrize(
    ("kind", "owners", "name"),
    [
        pytest.param("Job", [Job(JOB, owner_uid="c", owner_kind="CronJob", owner_name="web")], "x", id="a CronJob"),
        pytest.param("ReplicaSet", [Workload(SET, "ReplicaSet", (), owner_uid="rollout")], "x", id="an Argo Rollout"),
        pytest.param("StatefulSet", [replace(DEPLOYMENT, kind="StatefulSet", owner_uid="o")], "x", id="an operator's"),
        pytest.param("StrimziPodSet", [], "web-0", id="an unknown kind"),
    ],
)
def test_workload_that_cannot_be_annotated_is_marked_disposable_on_its_namespace(kind, owners, name):
    cluster = cluster_of(kind, *owners, name=name)
    [[data]] = cluster.local_volumes.values()
    assert f"`{ON_NAMESPACE}`" in data.advice
    assert not cluster_of(kind, *owners, name=name, disposable=after(ON_NAMESPACE)).local_volumes
    assert cluster_of(kind, *owners, name=name, disposable=after(ON_NAMESPACE.replace("web", "other"))).local_volumes


def test_namespace_annotation_also_marks_directories_of_earlier_runs_as_disposable():
    record = "folder:default/CronJob/web:/srv"
    [[data]] = cluster_of("", record=record).local_volumes.values()
    assert f"`{ON_NAMESPACE}`" in data.advice
    assert not cluster_of("", record=record, disposable=after(ON_NAMESPACE)).local_volumes


def test_data_record_without_workload_blocks_its_node_until_the_namespace_is_disposable():
    assert cluster_of("", record="folder:default:/srv", disposable=("default/web", "shop")).local_volumes
    assert not cluster_of("", record="folder:default:/srv", disposable=("default",)).local_volumes


def test_disposable_annotation_of_a_deployment_covers_the_last_pod_of_a_rollout():
    # Its ReplicaSet wants no pods, and so is not among the workloads.
    assert cluster_of("ReplicaSet", DEPLOYMENT, uid=SET.uid).local_volumes
    assert not cluster_of("ReplicaSet", marked(DEPLOYMENT), uid=SET.uid).local_volumes


def test_disposable_annotation_from_a_cronjob_template_is_honored():
    assert not cluster_of("Job", marked(Job(JOB, owner_uid="c", owner_kind="CronJob", owner_name="web"))).local_volumes


def test_host_path_of_a_scaledjob_pod_does_not_count_as_data():
    assert not cluster_of("Job", Job(JOB, owner_uid="s", owner_kind="ScaledJob", owner_name="agents")).local_volumes


@pytest.mark.parametrize("kind", ["Job", "StatefulSet"])
def test_pod_that_outlives_its_workload_neither_adds_nor_removes_a_data_record(kind):
    for record in ("", f"folder:default/{kind}/web:/srv"):
        cluster = cluster_of(kind, record=record)
        assert update_data_records(cluster, cluster.snapshot.claims[0]) is None
