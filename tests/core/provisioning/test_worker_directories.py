"""A workload that reads a directory of a fixed worker gets no node that lacks the directory."""

import base64
import gzip

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.manifests.kinds.ec2nodeclass_to_model import parse_node_class
from agent.model import names
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.kubernetes import Taint, Workload
from agent.model.names import ClassName
from agent.model.userdata_paths import digest_of_path, digests_of_paths_in
from tests.build import TYPES, machine, meta, node, node_class, pod, pool
from tests.core.disruption.rules_disruption_helpers import ANY, HASHED, going, kept, own, world

WORKLOADS = {
    "www": Workload(meta("www", namespace="default", uid="www"), "Deployment"),
    "old": Workload(meta("www-old", namespace="default", uid="old"), "ReplicaSet", owner_uid="www"),
    "new": Workload(meta("www-new", namespace="default", uid="new"), "ReplicaSet", owner_uid="www"),
}
CREATES_DIRECTORY = digests_of_paths_in("#!/bin/bash\naws s3 sync s3://site /srv/www/\n")


def replica(name, **fields):
    return pod(name, **({"cpu": "1500m", "owner_uid": "new", "read_only_host_path": "/srv/www"} | fields))


def site(*own_nodes, pods=(), workers=("worker-1",), has_sibling=True, **fields):
    """Return a cluster in which a replica of an earlier revision leaves no capacity on each fixed worker."""
    fixed_nodes = []
    siblings = []
    for number, name in enumerate(workers):
        worker_meta = meta(name, labels={names.HOSTNAME: name})
        fixed_nodes.append(node(machine(50 + number), meta=worker_meta, taints=()))
        if has_sibling:
            siblings.append(replica(f"on-{name}", node=name, owner_uid="old", ready=True))
    snapshot = world(*own_nodes, pods=(*pods, *siblings), **({"workloads": WORKLOADS} | fields))
    return replace(snapshot, nodes=(*snapshot.nodes, *fixed_nodes))


def warnings(plan):
    return [notice.reason.message for notice in plan.notices if notice.reason.code == "DirectoryMissing"]


def test_a_further_replica_gets_no_node_and_its_reason_names_the_directory():
    gpu_pool = pool("gpu", taints=(Taint("gpu", "NoSchedule"),))
    plan = decide(site(pods=[replica("pending")], pools=(gpu_pool, ANY)))
    assert not plan.launches
    [refusal] = plan.scheduling_failures
    [(closest_pool, reason), (_, other_reason)] = refusal.reasons
    assert closest_pool == "workers"
    assert (
        "no node of EC2NodeClass default for the pod: it needs the hostPath /srv/www from node worker-1, and the "
        "EC2NodeClass's userData does not mention that path" in reason.message
    )
    assert other_reason.mismatch == "taints"


def test_replica_gets_a_node_from_the_pool_whose_user_data_names_the_path():
    classes = (node_class(), node_class("web", user_data_paths=CREATES_DIRECTORY))
    pools = (pool(weight=10), pool("web", node_class=ClassName("web")))
    types = {"default": TYPES, "web": TYPES}
    plan = decide(site(pods=[replica("pending")], classes=classes, pools=pools, instance_types=types))
    assert [launch.draft.pool for launch in plan.launches] == ["web"]


def test_replica_may_still_be_placed_on_a_fixed_worker():
    plan = decide(site(pods=[replica("pending", cpu="100m")]))
    assert [placement.node for placement in plan.placements] == ["worker-1"]


MARKED = meta("www", namespace="default", uid="www", annotations={names.DISPOSABLE: "true"})


@pytest.mark.parametrize(
    "snapshot",
    [
        site(pods=[replica("pending", owner_uid="another-workload")]),
        site(pods=[replica("pending", read_only_host_path="")]),
        site(pods=[replica("pending")], workloads=WORKLOADS | {"www": Workload(MARKED, "Deployment")}),
        site(own(1, replica("running")), pods=[replica("pending")], workers=()),
    ],
    ids=["other workload", "revision without the volume", "marked workload", "sibling on Joinery's node"],
)
def test_pods_that_do_not_depend_on_the_directory_get_a_node(snapshot):
    plan = decide(snapshot)
    assert any("default/pending" in launch.pods for launch in plan.launches)
    assert not warnings(plan)


@pytest.mark.parametrize(
    ("old_node", "reason"),
    [
        (own(1, replica("landed", ready=True), annotations=HASHED | {names.NODEPOOL_HASH: "0"}), "Drifted"),
        (own(1, replica("landed", ready=True), expire_after_seconds=60), "Expired"),
        (own(1, replica("landed", ready=True), kind="t3.xlarge"), "Underutilized"),
    ],
    ids=["drift", "expiry", "consolidation"],
)
def test_node_whose_pod_reads_the_directory_is_replaced_only_by_one_that_has_it(old_node, reason):
    plan = decide(site(old_node))
    assert not plan.launches
    assert not going(plan)
    if reason != "Underutilized":
        assert "needs the hostPath /srv/www from node worker-1" in kept(plan)

    plan = decide(site(old_node, classes=(node_class(user_data_paths=CREATES_DIRECTORY),)))
    assert going(plan) == {"workers-1": reason}
    assert not warnings(plan)


@pytest.mark.parametrize(
    ("workers", "constraint"),
    [
        (["worker-1"], "the nodeSelector kubernetes.io/hostname=worker-1"),
        (["worker-1", "worker-2"], "a required node affinity for kubernetes.io/hostname In [worker-1, worker-2]"),
    ],
)
def test_pods_that_land_on_new_nodes_get_one_warning_with_the_selector(workers, constraint):
    [warning] = warnings(decide(site(own(1, replica("a")), own(2, replica("b")), workers=workers)))
    assert f"give Deployment default/www {constraint};" in warning


def test_warning_persists_after_a_rollout_and_is_cleared_when_the_pod_is_gone():
    landed = own(1, replica("landed"))
    configmap = StateConfigMap(stored=decide(site(landed)).stored)
    assert warnings(decide(site(landed, has_sibling=False, configmap=configmap)))

    plan = decide(site(own(1), configmap=configmap))
    assert not warnings(plan)
    assert not plan.stored.backoffs


@pytest.mark.parametrize(
    ("user_data", "names_path"),
    [
        ('mkdir -p "/srv/www"', True),
        ("write_files:\n- path: /srv/www/index.html", True),
        ("ROOT=/srv/www/; tar -xC $ROOT", True),
        ("# The image has /srv/www.", True),
        ("mkdir /srv/www2 /srv", False),
        ("mkdir /mnt/srv/www", False),
        ("curl https://files.example/srv/www", False),
    ],
)
def test_user_data_names_a_directory_by_its_whole_path_or_by_a_file_in_it(user_data, names_path):
    assert (digest_of_path("/srv/www/") in digests_of_paths_in(user_data)) == names_path


@pytest.mark.parametrize(
    "user_data",
    [
        base64.b64encode(b"#!/bin/bash\nmkdir /srv/www").decode(),
        base64.b64encode(gzip.compress(b"#!/bin/bash\nmkdir /srv/www", mtime=0)).decode(),
        "# The image has /srv/www.\n#!/bin/bash\ntrue",
    ],
    ids=["base64", "gzip", "comment before the script"],
)
def test_directory_is_found_in_wrapped_user_data(user_data):
    terms = [{"tags": {"cluster": "demo"}}]
    spec = {"role": "node", "subnetSelectorTerms": terms, "securityGroupSelectorTerms": terms, "userData": user_data}
    spec |= {"amiFamily": "Custom", "amiSelectorTerms": [{"id": "ami-0123456789abcdef0"}]}
    manifest = {"apiVersion": "karpenter.k8s.aws/v1", "kind": "EC2NodeClass", "metadata": {"name": "web"}, "spec": spec}
    assert digest_of_path("/srv/www") in parse_node_class(manifest).user_data_paths
