"""`joinery import node` creates NodePools and EC2NodeClasses like the workers, and reports what it omits."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from click.testing import CliRunner, Result
from msgspec.structs import replace

from agent.cli import root
from agent.kube import api_paths
from agent.kube.installation.object_kinds import CRD
from agent.migration.worker_import import import_workers
from agent.migration.worker_inventory import read_worker_inventory, read_workers_without_aws
from agent.model import names
from tests.migration.descheduler_helpers import OURS, install_descheduler, profiles
from tests.migration.fixed_helpers import Json, add_worker, import_node, manifests
from tests.migration.groups import group, template
from tests.preflight.node_prerequisites.making import Cluster, Running, made
from tests.sim.aws.server import ZONE_A, ZONE_C, World
from tests.sim.conftest import server, session, world

pytestmark = pytest.mark.slow

__all__ = ["server", "session", "world"]
ANNOTATION = "joinery.sh/target-groups"
DEDICATED = {"key": "domain", "value": "db", "effect": "NoSchedule"}


@pytest.fixture
def cluster(world: World, tmp_path: Path) -> Iterator[Cluster]:
    """A control plane without any worker."""
    world.server.ask("/_delays", {"pending": 0, "image": 0})
    with made({"machines": {"workers": 0}}, world, tmp_path) as running:
        yield running


def test_similar_workers_share_a_nodepool_and_nodepools_share_a_nodeclass(cluster: Cluster, tmp_path: Path) -> None:
    cordon = {"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule"}
    zone = "topology.ebs.csi.aws.com/zone"
    add_worker(cluster, "a", {"role": "web", zone: ZONE_A, "linbit.com/hostname": "a"}, (cordon,))
    other = {"SubnetId": cluster.world.subnets[ZONE_C], "InstanceType": "m5.xlarge"}
    add_worker(cluster, "b", {"role": "web", zone: ZONE_C, "directpv.min.io/node": "b"}, **other)
    add_worker(cluster, "c", {"domain": "db"}, (DEDICATED,))
    add_worker(cluster, "d", {"role": "web"}, MetadataOptions={"HttpTokens": "required", "HttpPutResponseHopLimit": 2})

    done = import_node(tmp_path)

    pools = {name: pool["spec"] for name, pool in manifests(done, "NodePool").items()}
    used = {name: pool["template"]["spec"]["nodeClassRef"]["name"] for name, pool in pools.items()}
    assert used == {"web": "workers", "like-d": "workers-2", "db": "workers"}
    assert pools["web"]["template"]["metadata"] == {"labels": {"role": "web"}}
    assert pools["web"]["template"]["spec"]["requirements"][0]["values"] == ["m5", "t3"]
    assert (pools["web"]["template"]["spec"].get("taints"), pools["web"]["limits"]) == (None, {"cpu": 18})
    assert pools["db"]["template"]["spec"]["taints"] == [DEDICATED]
    classes = {name: one["spec"] for name, one in manifests(done, "EC2NodeClass").items()}
    assert {term["id"] for term in classes["workers"]["subnetSelectorTerms"]} == set(cluster.world.subnets.values())
    assert classes["workers"]["securityGroupSelectorTerms"] == [{"id": cluster.world.group}]
    assert classes["workers-2"]["metadataOptions"]["httpPutResponseHopLimit"] == 2
    assert "nothing else that was installed on your workers by Ansible" in done.stderr


def test_conflicting_descheduler_is_reported_with_the_edit_that_fixes_it(cluster: Cluster, tmp_path: Path) -> None:
    add_worker(cluster, "a")
    install_descheduler(cluster.api, profiles())
    done = import_node(tmp_path)
    assert manifests(done, "NodePool")
    assert "the descheduler kube-system/descheduler evicts pods" in " ".join(done.stderr.split())
    assert all(taint in done.stderr for taint in OURS)


def test_new_nodes_reserve_memory_unless_the_clusters_kubelets_do(cluster: Cluster, tmp_path: Path) -> None:
    add_worker(cluster, "a")
    [node_class] = manifests(import_node(tmp_path), "EC2NodeClass").values()
    assert node_class["spec"]["kubelet"] == {"systemReserved": {"memory": "512Mi"}}

    settings = {"data": {"kubelet": "systemReserved: {memory: 1Gi}"}}
    cluster.api.merge_patch(api_paths.config_maps("kube-system", "kubelet-config"), settings)
    [node_class] = manifests(import_node(tmp_path), "EC2NodeClass").values()
    assert "kubelet" not in node_class["spec"]


def test_a_class_that_was_imported_without_a_reserve_is_used_as_it_is(cluster: Cluster, tmp_path: Path) -> None:
    add_worker(cluster, "a")
    [earlier] = manifests(import_node(tmp_path), "EC2NodeClass").values()
    del earlier["spec"]["kubelet"]
    cluster.api.create(api_paths.node_classes(), earlier)
    assert not manifests(import_node(tmp_path), "EC2NodeClass")


def test_zone_valued_label_pins_its_nodepool_to_the_zone_and_temporary_taints_are_omitted(
    cluster: Cluster, tmp_path: Path
) -> None:
    reboot = {"key": "weave.works/kured-node-reboot", "effect": "PreferNoSchedule"}
    notice = {"key": "aws-node-termination-handler/rebalance-recommendation", "effect": "NoSchedule"}
    add_worker(cluster, "a", {"rack": ZONE_A}, (reboot,))
    add_worker(cluster, "c", {"rack": ZONE_C}, (notice,), SubnetId=cluster.world.subnets[ZONE_C])

    pools = manifests(import_node(tmp_path), "NodePool")

    for zone in (ZONE_A, ZONE_C):
        spec = pools[zone]["spec"]["template"]["spec"]
        assert {"key": "topology.kubernetes.io/zone", "operator": "In", "values": [zone]} in spec["requirements"]
        assert "taints" not in spec


def test_empty_label_does_not_pin_the_nodepool_when_the_zone_is_unknown(cluster: Cluster) -> None:
    add_worker(cluster, "a", {"example.com/web": "", names.INSTANCE_TYPE: "m5.large"})

    imported = import_workers(read_workers_without_aws(cluster.api, {}), "nodes")

    [pool] = (manifest for manifest in imported.manifests if manifest["kind"] == "NodePool")
    assert names.ZONE not in {requirement["key"] for requirement in pool["spec"]["template"]["spec"]["requirements"]}


def test_load_balancer_exclusion_label_of_a_drained_worker_is_not_imported(cluster: Cluster, tmp_path: Path) -> None:
    add_worker(cluster, "a", {"node.kubernetes.io/exclude-from-external-load-balancers": "karpenter"})
    add_worker(cluster, "b")

    done = import_node(tmp_path)

    assert list(manifests(done, "NodePool")) == ["workers"]
    assert "exclude-from" not in done.stdout


def test_disks_are_imported_empty_and_deleted_on_termination(cluster: Cluster, tmp_path: Path) -> None:
    root_disk = {"VolumeSize": 50, "VolumeType": "gp2", "Encrypted": True, "DeleteOnTermination": False}
    scratch = {"VolumeSize": 100, "VolumeType": "gp3", "DeleteOnTermination": True}
    disks = [{"DeviceName": "/dev/sda1", "Ebs": root_disk}, {"DeviceName": "/dev/sdf", "Ebs": scratch}]
    instance = add_worker(cluster, "a", BlockDeviceMappings=disks)
    ec2 = cluster.world.session.client("ec2")
    of_a_pod = ec2.create_volume(AvailabilityZone=ZONE_A, Size=5)["VolumeId"]
    ec2.attach_volume(VolumeId=of_a_pod, InstanceId=instance, Device="/dev/xvdaa")
    attached = [{"name": f"kubernetes.io/csi/ebs.csi.aws.com^{of_a_pod}", "devicePath": ""}]
    cluster.api.merge_patch(api_paths.status(api_paths.nodes("a")), {"status": {"volumesAttached": attached}})

    done = import_node(tmp_path)

    first, second = manifests(done, "EC2NodeClass")["workers"]["spec"]["blockDeviceMappings"]
    first["ebs"].pop("kmsKeyID", None)  # the simulated KMS calls no key AWS's own
    assert first == {"deviceName": "/dev/sda1", "ebs": {"volumeType": "gp2", "encrypted": True, "volumeSize": "50Gi"}}
    assert (second["deviceName"], second["ebs"]["volumeSize"]) == ("/dev/sdf", "100Gi")
    assert "/dev/sdf is empty and not mounted" in done.stderr


@pytest.mark.parametrize(("kind", "tuned"), [("gp3a", {"Iops": 4000, "Throughput": 250}), ("io2a", {"Iops": 4000})])
def test_a_disk_keeps_its_type_and_speed(cluster: Cluster, tmp_path: Path, kind: str, tuned: dict[str, int]) -> None:
    disk = {"DeviceName": "/dev/sda1", "Ebs": {"VolumeSize": 50, "VolumeType": kind} | tuned}
    add_worker(cluster, "a", BlockDeviceMappings=[disk])

    [copied] = manifests(import_node(tmp_path), "EC2NodeClass")["workers"]["spec"]["blockDeviceMappings"]

    assert copied["ebs"].items() >= ({"volumeType": kind} | {name.lower(): n for name, n in tuned.items()}).items()


@pytest.mark.parametrize(
    ("image", "system", "family", "term", "said"),
    [
        ("ami-0000000000ubu2204", "Ubuntu 22.04.3 LTS", "Ubuntu", "ubuntu@22.04", ""),
        ("ami-000000000debian12", "Debian GNU/Linux 12 (bookworm)", "Debian", "debian@12", ""),
        ("ami-0000000000al2023x", "Amazon Linux 2023.9.20261101", "AL2023", "al2023@latest", ""),
        ("own", "Ubuntu 24.04.1 LTS", "Ubuntu", "", ""),
        ("gone", "Amazon Linux 2023.5.20240916", "AL2023", "al2023@latest", "no longer exists"),
        ("own", "Amazon Linux 2", "AL2023", "al2023@latest", "Amazon Linux 2 is not supported, so new nodes get"),
        ("gone", "Ubuntu 20.04.6 LTS", "Ubuntu", "ubuntu@latest", "so new nodes get Ubuntu 24.04"),
    ],
)
def test_base_image_becomes_the_latest_of_its_release_and_a_custom_image_is_retained(
    cluster: Cluster, tmp_path: Path, *, image: str, system: str, family: str, term: str, said: str
) -> None:
    ec2, is_gone = cluster.world.session.client("ec2"), image == "gone"
    if not image.startswith("ami-"):
        image = ec2.create_image(InstanceId=cluster.instances["control-plane"], Name="packer-1")["ImageId"]
    [described] = ec2.describe_images(ImageIds=[image])["Images"]
    disk = {"DeviceName": described["RootDeviceName"], "Ebs": {"VolumeSize": 20}}
    add_worker(cluster, "a", system=system, ImageId=image, BlockDeviceMappings=[disk])
    if is_gone:
        ec2.deregister_image(ImageId=image)

    done = import_node(tmp_path)

    spec = manifests(done, "EC2NodeClass")["workers"]["spec"]
    assert (spec["amiFamily"], spec["amiSelectorTerms"]) == (family, [{"alias": term} if term else {"id": image}])
    assert said in done.stderr
    assert "is a guess" not in done.stderr


def with_claim(cluster: Cluster, name: str, volume: Json) -> Json:
    """Create a bound claim, and return the fields of a pod that uses it."""
    common = {"accessModes": ["ReadWriteOnce"], "storageClassName": ""}
    cluster.api.create(api_paths.persistent_volumes(), {"metadata": {"name": name}, "spec": common | volume})
    claim = {"metadata": {"name": name}, "spec": common | {"volumeName": name}}
    cluster.api.create(api_paths.persistent_volume_claims("kube-system"), claim)
    return {"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}]}


def test_workers_that_hold_data_get_no_pool_unless_they_are_named(cluster: Cluster, tmp_path: Path) -> None:
    here = {"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In"}]}]}
    here["nodeSelectorTerms"][0]["matchExpressions"][0]["values"] = ["local"]
    ebs = {"csi": {"driver": "ebs.csi.aws.com", "volumeHandle": "vol-1"}}
    with_claim(cluster, "unused", {"local": {"path": "/data"}, "nodeAffinity": {"required": here}})
    pods = {
        "folder": {"volumes": [{"name": "data", "hostPath": {"path": "/srv/pg"}}]},
        "claimed": with_claim(cluster, "by-path", {"hostPath": {"path": "/mnt/data"}}),
        "set-aside": with_claim(cluster, "db", ebs),
        "ordinary": with_claim(cluster, "cache", ebs),
        "logs": {"volumes": [{"name": "data", "hostPath": {"path": "/var/log/pods"}}]},
    }
    for name in (*pods, "local"):
        add_worker(cluster, name, taints=(DEDICATED,) * (name == "set-aside"))
        cluster.run(Running(pod=name, at=name, more=pods.get(name, {})))
    cluster.run(Running(daemonset="agent", at="logs", more=pods["folder"]))
    disks = [("/dev/sda1", True), ("/dev/sdf", False)]
    mappings = [{"DeviceName": name, "Ebs": {"VolumeSize": 20, "DeleteOnTermination": ends}} for name, ends in disks]
    add_worker(cluster, "disk", BlockDeviceMappings=mappings)

    done = import_node(tmp_path)

    [pool] = manifests(done, "NodePool").values()
    assert pool["metadata"]["annotations"]["kubernetes.io/description"] == "like logs, ordinary"
    for node, why in {
        "local": "the data of PersistentVolumeClaim kube-system/unused (volume unused) is on its disk",
        "folder": "pod kube-system/folder writes to /srv/pg on its disk",
        "claimed": "the data of PersistentVolumeClaim kube-system/by-path (volume by-path) is on its disk",
        "set-aside": "pod kube-system/set-aside stores data in PersistentVolumeClaim db",
        "disk": "its disk /dev/sdf outlives the instance",
    }.items():
        assert f"\n    {node}: {why}\n" in done.stderr
    assert done.stderr.count("no NodePool") == 1
    named = import_node(tmp_path, "node/set-aside")
    assert list(manifests(named, "NodePool")) == ["db"]
    assert "note: set-aside: it has data: pod kube-system/set-aside stores" in named.stderr


def bind(cluster: Cluster, arn: str) -> None:
    """Create a TargetGroupBinding, with its CRD."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    spec = {
        "group": "elbv2.k8s.aws",
        "scope": "Namespaced",
        "names": {"kind": "TargetGroupBinding", "plural": "targetgroupbindings"},
        "versions": [{"name": "v1beta1", "served": True, "storage": True, "schema": schema}],
    }
    about = {"apiVersion": CRD.api_version, "kind": CRD.name, "metadata": {"name": "targetgroupbindings.elbv2.k8s.aws"}}
    cluster.api.create(CRD.path(), about | {"spec": spec})
    binding = {"apiVersion": "elbv2.k8s.aws/v1beta1", "kind": "TargetGroupBinding", "metadata": {"name": "a"}}
    path = "/apis/elbv2.k8s.aws/v1beta1/namespaces/default/targetgroupbindings"
    cluster.api.create(path, binding | {"spec": {"targetGroupARN": arn}})


def test_nodeclass_gets_the_target_groups_that_no_controller_manages(cluster: Cluster, tmp_path: Path) -> None:
    session: Any = cluster.world.session
    instance, elbv2, arns = add_worker(cluster, "a"), session.client("elbv2"), {}
    for name in ("web", "bound", "service", "other-port", "without"):
        tags = {"Tags": [{"Key": "kubernetes.io/service-name", "Value": "a/b"}]} if name == "service" else {}
        wanted = {"Protocol": "TCP", "Port": 30080, "VpcId": cluster.world.seed["vpc"], "TargetType": "instance"}
        arns[name] = elbv2.create_target_group(Name=name, **wanted, **tags)["TargetGroups"][0]["TargetGroupArn"]
        if name != "without":
            target = {"Id": instance, "Port": 8080 if name == "other-port" else 30080}
            elbv2.register_targets(TargetGroupArn=arns[name], Targets=[target])
    bind(cluster, arns["bound"])
    listener = {"Protocol": "tcp", "LoadBalancerPort": 80, "InstancePort": 30080}
    classic = {"LoadBalancerName": "old"}
    session.client("elb").create_load_balancer(**classic, Listeners=[listener], Subnets=[cluster.world.subnets[ZONE_A]])
    session.client("elb").register_instances_with_load_balancer(**classic, Instances=[{"InstanceId": instance}])

    done = import_node(tmp_path)

    assert manifests(done, "EC2NodeClass")["workers"]["metadata"]["annotations"] == {ANNOTATION: arns["web"]}
    assert "do not join target group other-port on port 8080" in done.stderr
    assert "do not join the classic load balancer old" in done.stderr

    saved = {"AutoScalingGroups": [group(TargetGroupARNs=[arns["web"], arns["bound"]])]}
    version = {"LaunchTemplateName": "lark", "DefaultVersion": True, "LaunchTemplateData": template()}
    answers = json.dumps(saved | {"LaunchTemplateVersions": [version]})
    for options, joined in ((["--kubeconfig", str(tmp_path / "admin.conf")], ["web"]), ([], ["bound", "web"])):
        of_group = CliRunner().invoke(root, ["import", "asg", "-f", "-", *options], input=answers)
        written = manifests(of_group, "EC2NodeClass")["lark"]["metadata"]["annotations"]
        assert written == {ANNOTATION: ",".join(arns[name] for name in joined)}
        assert ("TargetGroupBinding" in of_group.stderr) == (not options)


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ((), "there is no worker from which to generate a new NodePool; write the NodePool yourself"),
        (("nobody",), "there is no node nobody"),
        (("control-plane",), "node control-plane is a control-plane node; name a worker"),
        (("metal",), "no running instance in ap-northeast-2 has the provider ID or address of node metal"),
        (("--region", "Seoul"), "region: "),
    ],
)
def test_settings_that_cannot_be_imported_are_reported(
    cluster: Cluster, tmp_path: Path, words: tuple[str, ...], said: str
) -> None:
    cluster.api.create(api_paths.nodes(), {"metadata": {"name": "metal"}})
    done = import_node(tmp_path, *words)
    assert (done.exit_code, done.stdout) == (1, "")
    assert said in done.stderr.splitlines()[-1]


def test_no_nodeclass_is_written_without_permission_to_read_disks(cluster: Cluster, tmp_path: Path) -> None:
    add_worker(cluster, "a")
    cluster.world.server.ask("/_faults", {"action": "DescribeVolumes", "code": "UnauthorizedOperation", "times": -1})
    done = import_node(tmp_path)
    assert (done.exit_code, done.stdout) == (1, "")
    assert "ec2:DescribeVolumes is not allowed. This command needs your own AWS credentials" in done.stderr


@pytest.mark.parametrize(
    "system",
    [
        "Fedora Linux 40 (Cloud Edition)",
        "CentOS Linux 7 (Core)",
        "Rocky Linux 8.10 (Green Obsidian)",
        "AlmaLinux 8.9 (Midnight Oncilla)",
        "NixOS 25.05 (Warbler)",
    ],
)
def test_unsupported_operating_system_gets_no_nodepool(cluster: Cluster, tmp_path: Path, system: str) -> None:
    image = cluster.world.session.client("ec2").create_image(InstanceId=cluster.instances["control-plane"], Name="own")
    add_worker(cluster, "a", system=system, ImageId=image["ImageId"])
    done = import_node(tmp_path)
    assert (done.exit_code, done.stdout) == (1, "")
    assert f"a: no NodePool, because {system} is not supported" in done.stderr


def apply(cluster: Cluster, done: Result) -> list[str]:
    """Create what was printed, which fails for a name that exists. Return kinds and names."""
    assert done.exit_code == 0, done.stderr
    printed = list(yaml.safe_load_all(done.stdout))
    for one in printed:
        cluster.api.create(api_paths.node_pools() if one["kind"] == "NodePool" else api_paths.node_classes(), one)
    return [f"{one['kind']}/{one['metadata']['name']}" for one in printed]


def test_a_second_import_changes_no_pool_and_no_class(cluster: Cluster, tmp_path: Path) -> None:
    add_worker(cluster, "a", {"role": "general"})
    add_worker(cluster, "b", SubnetId=cluster.world.subnets[ZONE_C])
    assert apply(cluster, import_node(tmp_path)) == ["NodePool/general-2", "EC2NodeClass/workers", "NodePool/workers"]

    add_worker(cluster, "redis", {"domain": "db"}, (DEDICATED,))
    one_more = import_node(tmp_path, "redis")
    assert apply(cluster, one_more) == ["NodePool/db"]
    assert manifests(one_more, "NodePool")["db"]["spec"]["template"]["spec"]["nodeClassRef"]["name"] == "workers"

    cluster.api.merge_patch(api_paths.node_classes("workers"), {"spec": {"userData": "#!/bin/sh\n"}})
    add_worker(cluster, "queue", {"domain": "queue"})
    after_an_edit = import_node(tmp_path)
    assert apply(cluster, after_an_edit) == ["NodePool/queue", "EC2NodeClass/workers-2"]
    assert "NodePool db already launches nodes like redis, and is not changed" in after_an_edit.stderr
    assert import_node(tmp_path).stdout == ""


def test_nodepools_are_named_after_the_label_that_distinguishes_them(cluster: Cluster, tmp_path: Path) -> None:
    add_worker(cluster, "a", {"cluster": "shared"})
    assert list(manifests(import_node(tmp_path), "NodePool")) == ["workers"]
    for name in ("front", "back"):
        add_worker(cluster, name, {"cluster": "shared", "tier": name})
    assert set(manifests(import_node(tmp_path), "NodePool")) == {"workers", "front", "back"}


def test_labels_that_look_like_numbers_or_booleans_are_quoted(cluster: Cluster, tmp_path: Path) -> None:
    add_worker(cluster, "a", {"n": "y", "commit": "1234e56", "rack": "089", "version": "1.2.3"})
    assert "{commit: '1234e56', 'n': 'y', rack: '089', version: 1.2.3}" in import_node(tmp_path).stdout


def test_a_small_root_disk_grows_only_in_a_new_class(cluster: Cluster, tmp_path: Path) -> None:
    def add(name: str, gib: int, kind: str = "t3.medium", **labels: str) -> None:
        disks = [
            {"DeviceName": device, "Ebs": {"VolumeSize": size, "DeleteOnTermination": True}}
            for device, size in (("/dev/sda1", gib), ("/dev/sdf", 10))
        ]
        add_worker(cluster, name, labels, InstanceType=kind, BlockDeviceMappings=disks)

    add("a", 20)
    add("b", 30, "m5.large")
    done = import_node(tmp_path)
    [pool], [node_class] = manifests(done, "NodePool").values(), manifests(done, "EC2NodeClass").values()
    disks = node_class["spec"]["blockDeviceMappings"]
    assert [one["ebs"]["volumeSize"] for one in disks] == ["40Gi", "10Gi"]
    assert "a, b: nodes of a new EC2NodeClass get a disk of 40 GiB" in done.stderr

    disks[0]["ebs"]["volumeSize"] = "20Gi"  # as 0.8.0 wrote it, with a pool for each worker
    cluster.api.create(api_paths.node_classes(), node_class)
    for name, family in (("a", "t3"), ("b", "m5")):
        pool["spec"]["template"]["spec"]["requirements"][0]["values"] = [family]
        about = {"name": name, "annotations": {"kubernetes.io/description": f"like {name}"}}
        cluster.api.create(api_paths.node_pools(), pool | {"metadata": about})
    assert import_node(tmp_path).stdout == ""
    add("c", 20, role="queue")
    assert apply(cluster, import_node(tmp_path)) == ["NodePool/queue"]


def test_joinerys_own_soft_taints_are_not_imported(cluster: Cluster, tmp_path: Path) -> None:
    add_worker(cluster, "a")
    add_worker(cluster, "full", taints=tuple({"key": key, "effect": "PreferNoSchedule"} for key in names.SOFT_TAINTS))
    [pool] = manifests(import_node(tmp_path), "NodePool").values()
    assert "taints" not in pool["spec"]["template"]["spec"]


def imported(cluster: Cluster, kind: str, **changes: Json) -> tuple[dict[str, Json], str]:
    """Return the pools' specs by name, and the notes, for workers of this type with these further fields."""
    machines = read_worker_inventory(cluster.api, cluster.world.session, ()).workers
    changed = [replace(one, **{k: getattr(one, k) | v for k, v in changes.items()}) for one in machines]
    done = import_workers([replace(one, worker=replace(one.worker, instance_type=kind)) for one in changed], "nodes")
    pools = {one["metadata"]["name"]: one["spec"] for one in done.manifests if one["kind"] == "NodePool"}
    return pools, "\n".join(done.notes)


@pytest.mark.parametrize(
    ("changes", "family", "said"),
    [
        ({}, "t3", "a: new nodes are T3 instead of T2"),
        ({"image": {"Public": False, "EnaSupport": True}}, "t3", "needs an NVMe driver"),
        ({"image": {"Public": False, "EnaSupport": False}}, "t2", "AMI is not marked as having ENA support"),
        ({"instance": {"Placement": {"AvailabilityZoneId": "use1-az3"}}}, "t2", "worker's zone offers no T3"),
    ],
)
def test_t2_workers_get_t3_nodes_where_those_can_boot(cluster: Cluster, changes: Json, family: str, said: str) -> None:
    add_worker(cluster, "a")
    pools, notes = imported(cluster, "t2.large", **changes)
    assert pools["workers"]["template"]["spec"]["requirements"][0]["values"] == [family]
    assert said in notes


@pytest.mark.parametrize(("taints", "weight"), [((), 10), ((DEDICATED,), None)])
def test_imported_spot_nodepool_has_lower_priority_for_pods_of_other_workers(
    cluster: Cluster, taints: tuple[Json, ...], weight: int | None
) -> None:
    add_worker(cluster, "a")
    add_worker(cluster, "b", taints=taints, InstanceMarketOptions={"MarketType": "spot"})
    pools, notes = imported(cluster, "m5.large")
    assert [pool.get("weight") for pool in pools.values()] == [weight, None]
    assert ("NodePool workers gets spec.weight" in notes) == bool(weight)
