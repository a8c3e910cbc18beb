"""How consolidation, drift and expiry treat the pods of widely used programs, with their real owners and PDBs."""

from datetime import timedelta
from typing import Any

import msgspec
import pytest

from agent import wire
from agent.core.decide import decide
from agent.core.scheduling.well_known_pods import with_well_known_pods_corrected
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import CordonNode, DisruptNode
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.kubernetes import Node, Pod, PodMatcher, Toleration, Workload
from agent.model.plan import Plan
from agent.model.scheduling_constraints import Requirement
from agent.model.volumes import PersistentVolume, PersistentVolumeClaim
from tests.build import NOW, ZONE_A, conditions, machine, meta
from tests.core.disruption.rules_disruption_helpers import ANY, READY, guard, own, small, world

replace = msgspec.structs.replace
NODE = machine(1).id
SITUATIONS: dict[str, dict[str, Any]] = {
    "saving": {"kind": "t3.xlarge"},
    "drift": {"annotations": {names.NODEPOOL_HASH: "0", names.NODEPOOL_HASH_VERSION: "v"}},
    "expiry": {"expire_after_seconds": 3600},
}
WEEKS_AGO = NOW - timedelta(weeks=3)
ALL_TAINTS = {"tolerations": (Toleration(operator="Exists"),)}
CRITICAL = {"priority_class": "system-cluster-critical"}
PINNED = {"node_selector": {names.HOSTNAME: NODE}}
STATEFUL = {"owner_kind": "StatefulSet"}
EVICTABLE = {names.SAFE_TO_EVICT: "true"}


def program(name: str = "main", labels: dict | None = None, annotations: dict | None = None, **fields: Any) -> Pod:
    about = meta(name, namespace="default", labels=labels or {}, annotations=annotations or {}, created_at=WEEKS_AGO)
    return small(name, meta=about, **({"started_at": WEEKS_AGO} | fields))


def once(owner: str, **fields: Any) -> Pod:
    return program(**({"owner_kind": owner, "restart_policy": "Never"} | fields))


def recent(owner: str, **fields: Any) -> Pod:
    return once(owner, started_at=NOW - timedelta(hours=1), **fields)


def volume(key: str, value: str = NODE, driver: str = "", **of_claim: Any) -> dict[str, Any]:
    terms = ((Requirement(key, "In", (value,)),),)
    return {
        "volumes": (PersistentVolume(meta("disk"), driver, terms=terms, claim="default/data"),),
        "volume_claims": (PersistentVolumeClaim(meta("data", namespace="default"), "disk", phase="Bound", **of_claim),),
    }


def unplaced(driver: str = "", folder: str = "", **of_claim: Any) -> dict[str, Any]:
    """A bound volume that names no node."""
    return volume("", **of_claim) | {"volumes": (PersistentVolume(meta("disk"), driver, host_folder=folder),)}


LINSTOR, MAYASTOR = unplaced("linstor.csi.linbit.com"), unplaced("io.openebs.csi-mayastor")
SATELLITE = program("satellite", {"app.kubernetes.io/component": "linstor-satellite"}, owner_kind="DaemonSet")
IO_ENGINE = program("engine", {"app": "io-engine"}, owner_kind="DaemonSet", host_folder="/var/local/mayastor")
DISPOSABLE = {names.DISPOSABLE: "true"}
OPEN, CLOSED = {"pdbs": (guard(1),)}, {"pdbs": (guard(0),)}
EBS, ON_HOST = volume(names.ZONE, ZONE_A, "ebs.csi.aws.com"), volume(names.HOSTNAME)
OPENEBS = volume("openebs.io/nodename", driver="local.csi.openebs.io")
DATABASE = program(claims=("data",), **STATEFUL)
ROOK = [program(app, {"app": app}, **PINNED) for app in ("rook-ceph-exporter", "rook-ceph-crashcollector")]
ROLLOUT = {
    "workloads": {
        "old": Workload(meta("old"), "ReplicaSet", owner_uid="web"),
        "web": Workload(meta("web"), "Deployment", replicas=2),
    }
}
MOVES, GOES, STAYS, ASKED = ("moves",) * 3, ("goes",) * 3, ("stays",) * 3, ("stays", "cordoned", "cordoned")

PROGRAMS: dict[str, tuple[list[Pod], dict[str, Any], tuple[str, ...]]] = {
    "CoreDNS": ([program(**CRITICAL)], {}, MOVES),
    "Calico's operator": ([program(**ALL_TAINTS)], {}, MOVES),
    "Typha": ([program(**CRITICAL, termination_grace_seconds=300)], OPEN, MOVES),
    "an older Typha": ([program(**CRITICAL, **ALL_TAINTS)], OPEN, MOVES),
    "the last ready Typha": ([program(**CRITICAL, **ALL_TAINTS)], CLOSED, ASKED),
    "Calico's controllers": ([program(**CRITICAL), program("apiserver")], OPEN, MOVES),
    "ingress-nginx, Istio, metrics-server": ([program(termination_grace_seconds=300)], {}, MOVES),
    "ingress-nginx of two, the EBS controller": ([program(**CRITICAL)], OPEN, MOVES),
    "an older Istio": ([program(), program("gateway")], CLOSED, ASKED),
    "cert-manager's solver": ([once("Challenge", restart_policy="OnFailure", annotations=EVICTABLE)], {}, MOVES),
    "Argo CD, Prometheus": ([program(**STATEFUL, termination_grace_seconds=600)], {}, MOVES),
    "local-path": ([DATABASE], ON_HOST, STAYS),
    "local-path without a pod": ([], ON_HOST, STAYS),
    "local-path for a cache": ([], volume(names.HOSTNAME, is_disposable=True), GOES),
    "a database that is pinned by hand": ([program(**PINNED)], {}, STAYS),
    "a hostPath volume": ([DATABASE], unplaced(folder="/mnt/data"), STAYS),
    "a hostPath volume of a finished backup": (
        [once("Job", phase="Succeeded", claims=("data",))],
        unplaced(folder="/mnt/data"),
        STAYS,
    ),
    "a hostPath volume that is an NFS mount": ([DATABASE], unplaced(folder="/mnt/nfs", is_disposable=True), MOVES),
    "SeaweedFS": ([program(**STATEFUL, host_folder="/ssd/object_store")], {}, STAYS),
    "a StatefulSet's cache": ([program(**STATEFUL, host_folder="/cache", annotations=DISPOSABLE)], {}, MOVES),
    "the folder of replicas": ([program(name, host_folder="/srv", owner_uid="web") for name in "ab"], {}, STAYS),
    "the same in a rollout": ([program(host_folder="/srv", owner_uid="old")], ROLLOUT, STAYS),
    "a single replica's cache": ([program(host_folder="/cache", annotations=EVICTABLE)], {}, MOVES),
    "the NFS server of csi-driver-nfs or Ganesha": ([program(host_folder="/srv", owner_uid="nfs")], {}, STAYS),
    "Piraeus": ([DATABASE, SATELLITE], LINSTOR, STAYS),
    "Piraeus without a pod": ([SATELLITE], LINSTOR, STAYS),
    "Piraeus without a volume": ([SATELLITE], EBS, GOES),
    "Mayastor, whose pod is elsewhere": ([IO_ENGINE], MAYASTOR, STAYS),
    "a client of Mayastor": ([DATABASE], MAYASTOR, MOVES),
    "OpenEBS": ([DATABASE], OPENEBS, STAYS),
    "OpenEBS without a pod": ([], OPENEBS, STAYS),
    "an EBS volume without a pod": ([], EBS, GOES),
    "Longhorn": ([once("InstanceManager")], CLOSED, ("cordoned",) * 3),
    "Longhorn without data": ([once("InstanceManager", annotations=EVICTABLE)], {}, GOES),
    "Longhorn's last replica": ([once("InstanceManager", annotations=EVICTABLE)], CLOSED, ("cordoned",) * 3),
    "Longhorn's NFS server": ([once("ShareManager")], {}, MOVES),
    "Rook on a host's disk": ([program(**PINNED), *ROOK], OPEN, STAYS),
    "Rook on EBS": ([program(claims=("data",)), *ROOK], EBS | OPEN, MOVES),
    "a replica of CloudNativePG or Strimzi": ([replace(DATABASE, owner_kind="Cluster")], EBS | OPEN, MOVES),
    "a primary of CloudNativePG, Strimzi's cleaner": ([replace(DATABASE, owner_kind="Cluster")], EBS | CLOSED, ASKED),
    "a primary of Zalando's operator": ([DATABASE], EBS | CLOSED, ASKED),
    "RabbitMQ": ([replace(DATABASE, termination_grace_seconds=604800)], EBS, MOVES),
    "GitHub's listener": ([once("AutoscalingListener")], {}, MOVES),
    "GitHub's runner": ([recent("EphemeralRunner")], {}, STAYS),
    "a job of GitLab": ([recent("")], {}, STAYS),
    "a step of Argo": ([recent("Workflow")], {}, STAYS),
    "a step of Argo that takes weeks": ([once("Workflow")], {}, STAYS),
    "Airflow's worker": ([program(**STATEFUL, annotations={names.SAFE_TO_EVICT: "false"})], {}, STAYS),
    "a notebook of JupyterHub": ([recent("", restart_policy="OnFailure")], {}, STAYS),
    "NVIDIA's validator": ([once("ClusterPolicy", phase="Succeeded")], {}, GOES),
    "a pod that never started": ([once("ClusterPolicy", phase="Pending", waiting="ImagePullBackOff")], {}, GOES),
    "an init container at work": ([once("Workflow", phase="Pending", is_initializing=True)], {}, STAYS),
    "kubectl debug": ([recent("", **ALL_TAINTS)], {}, STAYS),
    "a pod that is annotated as its node's": ([once("Agent", annotations={names.DAEMONSET_POD: "true"})], {}, GOES),
}


def planned(pods: list[Pod], situation: str, **more: Any) -> Plan:
    there = own(1, labels={"openebs.io/nodename": NODE}, **SITUATIONS[situation])
    running = (replace(pod, phase="Running") if pod.phase == "Pending" and _has_started(pod) else pod for pod in pods)
    bound = tuple(replace(pod, node_name=NODE, unschedulable=False) for pod in running)
    pool = ANY if situation == "saving" else replace(ANY, consolidate_after_seconds=None)
    return decide(with_well_known_pods_corrected(world(there, pods=bound, pools=(pool,), **more)))


def _has_started(pod: Pod) -> bool:
    return not (pod.waiting or pod.is_initializing)


def outcome(plan: Plan) -> str:
    kinds = {type(action) for action in plan.actions}
    if DisruptNode in kinds:
        return "moves" if plan.launches else "goes"
    assert not plan.launches
    assert plan.blocked, "the plan says why the node stays"
    return "cordoned" if CordonNode in kinds else "stays"


@pytest.mark.parametrize("name", PROGRAMS)
def test_consolidation_drift_and_expiry_have_the_expected_outcome_for_each_program(name):
    pods, more, expected = PROGRAMS[name]
    assert tuple(outcome(planned(pods, situation, **more)) for situation in SITUATIONS) == expected


def test_settings_can_declare_more_node_pods_and_server_pods():
    pods = [once("Agent")]
    named = (DecisionSettings(), DecisionSettings(node_pods=(PodMatcher("Agent"),)))
    named += (DecisionSettings(server_pods=(PodMatcher("Agent"),)),)
    assert [outcome(planned(pods, "drift", settings=limits)) for limits in named] == ["stays", "goes", "moves"]


def test_plan_names_the_blocking_pvc_and_how_to_mark_it_disposable():
    (kept,) = planned([], "expiry", **OPENEBS).blocked
    assert kept.blocker == "PersistentVolumeClaim default/data"
    assert "kubectl annotate pvc -n default data joinery.sh/disposable=true" in kept.message


def test_node_blocked_by_a_pod_for_days_gets_a_warning_with_its_cost_and_the_fix():
    (notice,) = planned([once("Workflow")], "expiry").notices
    assert (notice.reason.code, notice.warning) == ("NodeKept", True)
    assert "has cost $0.83 since then" in notice.reason.message
    assert f"kubectl annotate pod -n default main {names.SAFE_TO_EVICT}=true" in notice.reason.message
    assert not planned([recent("Workflow")], "expiry").notices


def test_blocked_node_that_just_expired_gets_a_warning_if_it_drifted_days_ago():
    drifted = (*conditions(*READY, at=WEEKS_AGO), *conditions("Drifted", at=WEEKS_AGO))
    there = own(1, labels={"openebs.io/nodename": NODE}, conditions=drifted, **SITUATIONS["expiry"])
    (notice,) = decide(world(there, **OPENEBS)).notices
    assert f"has been Drifted since {WEEKS_AGO:%Y-%m-%d}" in notice.reason.message


def test_node_with_storage_replicas_is_unblocked_by_the_annotation_that_the_plan_suggests():
    (kept,) = planned([SATELLITE], "expiry", **LINSTOR).blocked
    assert (
        f"`kubectl annotate node {NODE} {names.DISPOSABLE}=true --field-manager=joinery` (this destroys all data"
        in kept.message
    )
    there = world(own(1), pods=(replace(SATELLITE, node_name=NODE),), **LINSTOR)
    [node] = there.nodes
    emptied = replace(node, meta=replace(node.meta, annotations=DISPOSABLE))
    assert [bool(ClusterState.of(replace(there, nodes=(one,))).local_volumes) for one in (node, emptied)] == [
        True,
        False,
    ]


def bound_to(spec: dict[str, Any]) -> dict[str, Any]:
    written = {"metadata": {"name": "disk"}, "spec": spec}
    return volume("") | {"volumes": (wire.volume(msgspec.json.encode(written)),)}


def test_local_volume_without_single_node_affinity_blocks_the_node_of_its_pod():
    anywhere = {"nodeSelectorTerms": [{"matchExpressions": [{"key": names.HOSTNAME, "operator": "Exists"}]}]}
    local = bound_to({"local": {"path": "/mnt/pg"}, "nodeAffinity": {"required": anywhere}})
    assert outcome(planned([DATABASE], "saving", **local)) == "stays"


@pytest.mark.parametrize(
    "source",
    [
        {"nfs": {"server": "10.0.0.5", "path": "/srv"}},
        {"nfs": {"server": "files", "path": "/srv"}},
        {"nfs": {"server": "Files.corp.example.", "path": "/srv"}},
        {"nfs": {"server": "ip-10-0-0-5.eu-west-1.compute.internal", "path": "/srv"}},
        {"csi": {"driver": "nfs.csi.k8s.io", "volumeAttributes": {"server": "10.0.0.5", "share": "/srv"}}},
    ],
)
def test_nfs_volume_counts_as_data_on_the_fixed_node_that_serves_it(source):
    def node(name: str, address: str, **labels: str) -> Node:
        written = {"metadata": {"name": name, "labels": labels}, "status": {"addresses": [{"address": address}]}}
        return wire.node(msgspec.json.encode(written))

    nodes = (node("files", "10.0.0.5"), node("other", "10.0.0.50"), node("heir", "10.0.0.5", **{names.NODEPOOL: "any"}))
    assert list(ClusterState.of(replace(world(**bound_to(source)), nodes=nodes)).local_volumes) == ["files"]


@pytest.mark.parametrize(
    ("source", "mount", "folder"),
    [
        ({"path": "/srv/db"}, {}, "/srv/db"),
        ({"path": "/srv/db"}, {"readOnly": True}, ""),
        ({"path": "/var/log/pods"}, {}, ""),
        ({"path": "/var/lib/rook/storage/log"}, {"mountPath": "/var/log/ceph"}, ""),
        ({"path": "/var/lib/rook/storage/crash"}, {"mountPath": "/var/lib/ceph/crash"}, ""),
        ({"path": "/var/lib/rook/exporter", "type": "DirectoryOrCreate"}, {"mountPath": "/run/ceph"}, ""),
        ({"path": "/var/lib/rook/mon-a/data"}, {"mountPath": "/var/lib/ceph/mon/ceph-a"}, "/var/lib/rook/mon-a/data"),
        ({"path": "/var/lib/lxcfs/proc/meminfo"}, {"mountPath": "/proc/meminfo"}, ""),
        ({"path": "/srv/kafka"}, {"mountPath": "/tmp/kafka-logs"}, "/srv/kafka"),
        ({"path": "/srv/agent.sock", "type": "Socket"}, {}, ""),
        ({"path": "/"}, {}, ""),
        ({"path": "/srv/app.sqlite", "type": "File"}, {}, "/srv/app.sqlite"),
        ({"path": "/srv/acme.json", "type": "FileOrCreate"}, {}, "/srv/acme.json"),
        ({"path": "/etc/localtime", "type": "File"}, {}, ""),
        ({"path": "/var/lib/docker/volumes/pg/_data"}, {}, "/var/lib/docker/volumes/pg/_data"),
        ({"path": "/var/lib/docker/volumes"}, {}, ""),
    ],
)
def test_host_path_counts_as_data_only_if_the_pod_may_write_data_to_it(source, mount, folder):
    container = {"name": "db", "volumeMounts": [{"name": "data", "mountPath": "/data", **mount}]}
    spec = {"containers": [container], "volumes": [{"name": "data", "hostPath": source}]}
    assert wire.pod(msgspec.json.encode({"metadata": {"name": "db"}, "spec": spec})).host_folder == folder


def folder_of(*volumes, image="shop/web", owner="ReplicaSet"):
    """Return the folder with data of a pod. Each volume is a hostPath, its name, and where it is mounted."""
    mounts = [{"name": name, "mountPath": path} for _, name, *paths in volumes for path in paths]
    spec = {"containers": [{"name": "main", "image": image, "volumeMounts": mounts}]}
    spec["volumes"] = [{"name": name, "hostPath": {"path": folder}} for folder, name, *_ in volumes]
    metadata = {"name": "one", "ownerReferences": [{"kind": owner, "name": "all", "uid": "1", "controller": True}]}
    return wire.pod(msgspec.json.encode({"metadata": metadata, "spec": spec})).host_folder


@pytest.mark.parametrize(
    "volume",
    [
        ("/data/logs", "files", "/app/logs"),
        ("/data/logs/billing", "files", "/app/logs"),
        ("/data/logs", "logs", "/data/logs"),
        ("/var/cache/reports", "files", "/reports"),
        ("/var/lib/longhorn/engine-binaries/", "engine-binaries", "/var/lib/longhorn/engine-binaries/"),
        ("/opt/bin", "host", "/host"),
        ("/mnt/nvme", "build-cache", "/build"),
        ("/data/shop", "host", "/var/log/shop"),
    ],
    ids=lambda volume: volume[0],
)
def test_host_path_named_as_scratch_counts_as_data_only_for_a_data_store_or_statefulset(volume):
    assert not folder_of(volume)
    assert folder_of(volume, image="bitnami/kafka:3") == folder_of(volume, owner="StatefulSet") == volume[0]
    assert folder_of(volume, ("/srv/uploads", "uploads", "/uploads")) == "/srv/uploads"


@pytest.mark.parametrize(
    "volume",
    [
        ("/srv/log-service/data", "files", "/files"),
        ("/srv/temp-mail", "temp-mail", "/app/mailboxes"),
        ("/data/cachet", "data", "/var/www/html/database"),
        ("/mnt/cache/appdata/wiki", "files", "/files"),
        ("/srv/blog", "catalog", "/login"),
        ("/srv/nginx/html", "nginx", "/usr/share/nginx/html"),
        ("/srv/sock-shop", "files", "/files"),
        ("/srv/paste-bin", "files", "/files"),
        ("/srv/uploads", "cache", "/cache"),
        ("/var/backups", "dumps", "/tmp"),
        ("/srv/shop", "files", "/app/logs", "/app/images"),
        ("/home/ubuntu/temp/wordpress", "site", "/var/www/html"),
        ("/home/ubuntu/scratch/wiki", "wiki", "/home/ubuntu/scratch/wiki"),
        ("/data/victoria-logs", "data", "/victoria-logs-data"),
        ("/home/ubuntu/tmp", "uploads", "/app/files"),
        ("/mnt/cache", "cache", "/var/lib/grafana"),
        ("/data/logs/shop", "data", "/data"),
        ("/var/cache/reports", "files", "/data"),
    ],
    ids=lambda volume: volume[0],
)
def test_host_path_with_ambiguous_names_counts_as_data(volume):
    assert folder_of(volume) == volume[0]


@pytest.mark.parametrize(
    ("spec", "owners", "is_node_pod"),
    [
        ({}, [], True),
        ({"restartPolicy": "Never"}, [], False),
        ({"nodeName": None}, [], False),
        ({"containers": [{"volumeMounts": [{"mountPropagation": "HostToContainer"}]}]}, [], False),
        ({}, [{"kind": "ReplicaSet", "uid": "1", "controller": True}], False),
        ({"volumes": [{"name": "v", "emptyDir": {}}]}, [], False),
        ({"containers": [{}, {"volumeMounts": [{"name": "v", "mountPropagation": "Bidirectional"}]}]}, [], False),
    ],
    ids=["a mount pod", "work", "pending", "a user of mounts", "a replica", "its own volume", "a notebook's sidecar"],
)
def test_a_pod_without_a_controller_that_serves_mounts_belongs_to_its_node(spec, owners, is_node_pod):
    mounting = {"nodeName": "a", "containers": [{"volumeMounts": [{"name": "v", "mountPropagation": "Bidirectional"}]}]}
    mounting["volumes"] = [{"name": "v", "hostPath": {"path": "/var/lib/juicefs/volume"}}]
    written = {"metadata": {"name": "one", "ownerReferences": owners}, "spec": mounting | spec}
    assert wire.pod(msgspec.json.encode(written)).belongs_to_node == is_node_pod
