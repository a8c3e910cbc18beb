"""`joinery cost` before Joinery is installed, and its warnings about what is lost with a terminated worker."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from agent import wire
from agent.cli import root
from agent.cli.fixed_workers.cost_inputs import read_cost_inputs
from agent.cli.fixed_workers.instances_and_usage import with_fixed_instances
from agent.kube import api_paths
from agent.kube.installation.object_kinds import CRD
from agent.kube.raw_objects import list_items, list_raw_items
from agent.kube.state_configmap import BACKOFFS_KEY, update_state_configmap
from agent.manifests import node_class, parse_node_class
from agent.migration.autoscaled_workloads import read_autoscaled
from agent.migration.region_detection import infer_region_from_names, search_region_in_ec2
from agent.migration.system_differences import NodeSoftware, remember_trial
from agent.migration.worker_removal_warnings import deregistration_commands
from agent.model import names
from agent.model.ec2 import KubeletSettings
from agent.model.inputs.snapshot import FixedInstance
from tests.build import claim, left_folder, snapshot
from tests.migration.cost_preview_helpers import SMALL, run_pod, serve_kind
from tests.migration.fixed_helpers import Json, add_worker, import_node, manifests
from tests.preflight.node_prerequisites.making import Cluster, made
from tests.sim.aws.server import REGION, ZONE_A, World
from tests.sim.conftest import server, session, world

pytestmark = pytest.mark.slow

__all__ = ["server", "session", "world"]
SIZE = {"cpu": "2", "memory": "7600Mi", "pods": "110"}
GIVEN_UP = {"metadata": {"annotations": {names.DISPOSABLE: "true"}}}


@pytest.fixture
def cluster(world: World, tmp_path: Path) -> Iterator[Cluster]:
    """Two workers of 8 GiB, which tell neither their type nor their region."""
    world.server.ask("/_delays", {"pending": 0})
    with made({"machines": {"workers": 0, "by_address": True}}, world, tmp_path) as running:
        running.api.delete(api_paths.node_pools("general"))
        for name in ("a", "b"):
            running.instances[name] = add_worker(running, name, InstanceType="t3.large")
            status = {"capacity": SIZE, "allocatable": SIZE, "conditions": [{"type": "Ready", "status": "True"}]}
            running.api.merge_patch(api_paths.status(api_paths.nodes(name)), {"status": status})
        yield running


def cost(folder: Path, *options: str) -> Result:
    where = ("--kubeconfig", str(folder / "admin.conf"), "--settings", str(folder / "none"))
    done = CliRunner().invoke(root, ["cost", "-v", *where, *options], catch_exceptions=False)
    assert done.exit_code == 0, done.stderr
    return done


def dry_replace(folder: Path, node: str) -> str:
    where = ("--kubeconfig", str(folder / "admin.conf"), "--settings", str(folder / "none"))
    return CliRunner().invoke(root, ["replace", "--dry-run", node, *where], catch_exceptions=False).stderr


def unwrapped(done: Result) -> str:
    return done.stdout.replace("\n    ", " ")


def first_step(folder: Path) -> Json:
    return json.loads(cost(folder, "--region", REGION, "-o", "json").stdout)["fixedNodes"]


def script_of(folder: Path, step: str) -> str:
    """Return the script of a step as one line, without the signs of its comments."""
    return " ".join(cost(folder, "--region", REGION, "--step", step).stdout.replace("#", "").split())


def test_cost_names_host_ports_elastic_ips_and_target_groups_that_point_at_a_worker(
    cluster: Cluster, tmp_path: Path
) -> None:
    aws: Any = cluster.world.session
    ec2, elbv2, instance = aws.client("ec2"), aws.client("elbv2"), cluster.instances["a"]
    elastic = ec2.allocate_address(Domain="vpc")
    ec2.associate_address(InstanceId=instance, AllocationId=elastic["AllocationId"])
    address = ec2.describe_instances(InstanceIds=[instance])["Reservations"][0]["Instances"][0]["PrivateIpAddress"]
    for name, kind, target in (("by-address", "ip", address), ("other-port", "instance", instance)):
        wanted = {"Protocol": "TCP", "Port": 80, "VpcId": cluster.world.seed["vpc"], "TargetType": kind}
        arn = elbv2.create_target_group(Name=name, **wanted)["TargetGroups"][0]["TargetGroupArn"]
        elbv2.register_targets(TargetGroupArn=arn, Targets=[{"Id": target, "Port": 30080}])
    run_pod(cluster, "ingress-1", "a", ports=[{"containerPort": 443, "hostPort": 443}])
    run_pod(cluster, "api-1", "b")

    assert first_step(tmp_path)["canGo"] == ["b"]
    said = script_of(tmp_path, "addresses")

    assert said.endswith("joinery replace a b")
    for caution in (
        "a: pod default/ingress-1 listens on this node's own address, on port 443",
        f"a: traffic to this node's Elastic IP address {elastic['PublicIp']}",
        "a: this node is in target group by-address, which has IP address targets",
        "a: this node is in target group other-port on port 30080",
    ):
        assert f" {caution}" in said
    assert " b: " not in said


def test_first_step_does_not_remove_a_worker_with_an_elastic_ip_address(cluster: Cluster, tmp_path: Path) -> None:
    ec2: Any = cluster.world.session.client("ec2")
    elastic = ec2.allocate_address(Domain="vpc")
    ec2.associate_address(InstanceId=cluster.instances["a"], AllocationId=elastic["AllocationId"])
    run_pod(cluster, "web-1", "a")
    run_pod(cluster, "api-1", "b")

    found = first_step(tmp_path)

    assert found["canGo"] == ["b"]
    assert elastic["PublicIp"] in found["keptBy"]["a"]
    assert re.search(r"addresses .* redirect their traffic", cost(tmp_path, "--region", REGION).stdout)


def test_auto_assigned_public_ip_is_priced_and_does_not_block_removal(cluster: Cluster, tmp_path: Path) -> None:
    ec2: Any = cluster.world.session.client("ec2")
    ec2.modify_subnet_attribute(SubnetId=cluster.world.subnets[ZONE_A], MapPublicIpOnLaunch={"Value": True})
    add_worker(cluster, "public")

    found = json.loads(cost(tmp_path, "--region", REGION, "-o", "json").stdout)

    assert found["workers"]["addressesPerHour"] == pytest.approx(0.005)
    assert "public" in found["fixedNodes"]["canGo"]


@pytest.mark.parametrize(
    ("priority", "port", "can_go"),
    [("system-cluster-critical", 9963, True), ("system-node-critical", 443, False), ("", 9963, False)],
)
def test_host_port_of_a_cni_pod_does_not_count_as_inbound_traffic(cluster, tmp_path, priority, port, can_go):
    owner = {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "network", "uid": "network", "controller": True}
    container = {"name": "main", "image": "main", "ports": [{"containerPort": port}], "resources": {"requests": SMALL}}
    spec = {"nodeName": "a", "hostNetwork": True, "priorityClassName": priority, "containers": [container]}
    metadata = {"name": "network-1", "ownerReferences": [owner]}
    cluster.api.create(api_paths.pods("kube-system"), {"metadata": metadata, "spec": spec})

    found = first_step(tmp_path)

    assert ("a" in found["canGo"], found["cautions"]) == (can_go, [])


def test_spot_savings_after_redirecting_traffic_are_shown_if_addresses_block_all_workers(
    cluster: Cluster, tmp_path: Path
) -> None:
    for node, port in (("a", 8080), ("b", 8081)):
        run_pod(cluster, f"{node}-1", node, ports=[{"containerPort": port, "hostPort": port}])

    alone, afterwards = cost(tmp_path, "--region", REGION).stdout.split("If you also redirect traffic")

    [redirected], [with_spot] = re.findall(r"\$(\d+) +addresses", alone), re.findall(r"\$(\d+) +spot", afterwards)
    assert int(with_spot) > int(redirected)
    assert "wait an estimated 60 seconds for a new node" in afterwards
    script = script_of(tmp_path, "spot")
    assert "First redirect traffic away from these workers' own addresses" in script
    assert "on port 8081" in script


def test_first_step_moves_no_application_to_a_control_plane_node(cluster: Cluster, tmp_path: Path) -> None:
    cluster.api.merge_patch(api_paths.nodes("a"), {"metadata": {"labels": {names.CONTROL_PLANE: ""}}})
    run_pod(cluster, "api-1", "b")

    found = first_step(tmp_path)

    assert found["canGo"] == []
    assert "could move to the control plane node a" in found["keptBy"]["b"]
    assert script_of(tmp_path, "control-plane").endswith("joinery replace b")


@pytest.mark.parametrize(("image", "is_data"), [("ghcr.io/fluxcd/source-controller:v1.4.1", False), ("wiki", True)])
def test_known_cache_does_not_block_removal_and_suspected_data_names_the_annotation(cluster, tmp_path, image, is_data):
    mounts = [{"name": "data", "mountPath": "/data"}]
    run_pod(cluster, "one-1", "a", volumes=[{"name": "data", "emptyDir": {}}], volumeMounts=mounts, image=image)
    template = {"metadata": {"labels": {"app": "one"}}, "spec": {"containers": [{"name": "main", "image": image}]}}
    wanted = {"replicas": 1, "selector": {"matchLabels": {"app": "one"}}, "template": template}
    sets = api_paths.path_of("apps/v1", "replicasets", "default")
    uid = json.loads(cluster.api.create(sets, {"metadata": {"name": "one"}, "spec": wanted}))["metadata"]["uid"]
    owner = {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "one", "uid": uid, "controller": True}
    cluster.api.merge_patch(api_paths.pods("default", "one-1"), {"metadata": {"ownerReferences": [owner]}})

    found = first_step(tmp_path)

    assert ("a" not in found["canGo"]) == is_data
    assert (names.DISPOSABLE in found["keptBy"].get("a", "")) == is_data


def address_of(cluster: Cluster, node: str) -> str:
    [address] = (one["address"] for one in json.loads(cluster.api.get(api_paths.nodes(node)))["status"]["addresses"])
    return str(address)


def test_cost_names_services_that_depend_on_a_workers_address(cluster: Cluster, tmp_path: Path) -> None:
    address, services = address_of(cluster, "a"), api_paths.path_of("v1", "services", "default")
    for name, spec in {"ingress": {"externalIPs": [address]}, "web": {"type": "NodePort"}}.items():
        cluster.api.create(services, {"metadata": {"name": name}, "spec": spec | {"ports": [{"port": 80}]}})

    said = unwrapped(cost(tmp_path, "--region", REGION))

    named = f"its address {address} is named by Service default/ingress"
    assert first_step(tmp_path)["keptBy"]["a"] == named
    assert f"a: {named}" in script_of(tmp_path, "addresses")
    assert f"warn: a: {named}" in dry_replace(tmp_path, "a")
    assert (
        "a proxy or DNS record outside the cluster may use the node's address to reach the node ports of Service "
        "default/web;"
    ) in said


def test_worker_with_a_database_is_removed_in_no_step_until_marked_as_disposable(cluster, tmp_path):
    run_pod(cluster, "api-1", "b", env=[{"name": "DATABASE", "value": f"postgres://{address_of(cluster, 'a')}:5432"}])

    found = json.loads(cost(tmp_path, "--region", REGION, "-o", "json").stdout)
    refusal = dry_replace(tmp_path, "a")

    assert found["fixedNodes"]["keptFor"]["a"] == "Server"
    assert not [step["name"] for step in found["steps"] if "a" in step["canGo"] or step["name"] == "addresses"]
    assert "fail: node a cannot be replaced" in refusal
    [(node, key, value)] = re.findall(r"kubectl annotate --overwrite node (\S+) (\S+)=(\S+)", refusal)
    cluster.api.merge_patch(api_paths.nodes(node), {"metadata": {"annotations": {key: value}}})
    assert "a" in first_step(tmp_path)["canGo"]
    assert "cannot be replaced" not in dry_replace(tmp_path, "a")


def test_termination_commands_first_deregister_the_instance_from_its_target_group(cluster: Cluster) -> None:
    aws: Any = cluster.world.session
    elbv2, instance = aws.client("elbv2"), cluster.instances["a"]
    wanted = {"Protocol": "TCP", "Port": 80, "VpcId": cluster.world.seed["vpc"], "TargetType": "instance"}
    arn = elbv2.create_target_group(Name="web", **wanted)["TargetGroups"][0]["TargetGroupArn"]
    elbv2.register_targets(TargetGroupArn=arn, Targets=[{"Id": instance, "Port": 30080}])
    which = f"--region {REGION} --target-group-arn {arn} --targets Id={instance},Port=30080"
    assert list(map(str, deregistration_commands(["a", "b"], cluster.api, aws))) == [
        f"`aws elbv2 deregister-targets {which}`",
        f"`aws elbv2 wait target-deregistered {which}`",
        f"Only for rollback: `aws elbv2 register-targets {which}`",
    ]
    assert deregistration_commands(["b"], cluster.api, aws) == []
    assert "of metal could not be looked up" in deregistration_commands(["b", "metal"], cluster.api, aws)[0]


def test_cost_warns_if_a_removed_worker_is_the_last_healthy_target_of_a_target_group(
    cluster: Cluster, tmp_path: Path
) -> None:
    aws: Any = cluster.world.session
    elbv2 = aws.client("elbv2")
    cluster.world.server.ask("/_delays", {"target": 0})
    wanted = {"Protocol": "TCP", "Port": 80, "VpcId": cluster.world.seed["vpc"], "TargetType": "instance"}
    for name, members in {"web": "a", "shared": "ab"}.items():
        arn = elbv2.create_target_group(Name=name, **wanted)["TargetGroups"][0]["TargetGroupArn"]
        elbv2.register_targets(TargetGroupArn=arn, Targets=[{"Id": cluster.instances[one]} for one in members])
    run_pod(cluster, "api-1", "a")
    run_pod(cluster, "kept-1", "b")
    kept = {"metadata": {"annotations": {names.DO_NOT_DISRUPT: "true"}}}
    cluster.api.merge_patch(api_paths.pods("default", "kept-1"), kept)

    said = unwrapped(cost(tmp_path, "--region", REGION))

    assert "Removable fixed nodes: a\n" in said
    assert "no new node" in said
    assert "\n  a: target group web has no other healthy target" in said
    assert "target group shared" not in said


def serve_metrics(cluster: Cluster, used: dict[str, str]) -> None:
    """Serve what these pods use, as metrics-server does."""
    serve_kind(cluster, "metrics.k8s.io/v1beta1", "PodMetrics", "pods")
    for name, memory in used.items():
        containers = [{"name": "main", "usage": {"cpu": "1234567n", "memory": memory}}]
        one = {"apiVersion": "metrics.k8s.io/v1beta1", "kind": "PodMetrics", "metadata": {"name": name}}
        cluster.api.create("/apis/metrics.k8s.io/v1beta1/namespaces/default/pods", one | {"containers": containers})


def test_pods_without_requests_count_with_their_measured_usage(cluster: Cluster, tmp_path: Path) -> None:
    pods = {f"java-{number}": node for number, node in enumerate("aaabbb")}
    for name, node in pods.items():
        run_pod(cluster, name, node, {})

    blind = cost(tmp_path, "--region", REGION)
    assert "This assumes 200 MiB each for 6 pods without a memory request." in blind.stdout
    assert re.search(
        r"pods request no memory \(default/java-0, .* may count the memory that they use as idle",
        " ".join(blind.stdout.split()),
    )
    where = ("--kubeconfig", str(tmp_path / "admin.conf"), "--settings", str(tmp_path / "none"))
    replaced = CliRunner().invoke(root, ["replace", "--dry-run", "a", *where], catch_exceptions=False)
    assert "warn: 3 pods request no memory (default/java-0, " in replaced.stderr

    serve_metrics(cluster, dict.fromkeys(pods, "1048576Ki"))
    found = json.loads(cost(tmp_path, "--region", REGION, "-o", "json").stdout)["fixedNodes"]
    assert (found["canGo"], len(found["countedByUse"]), found["countedByAssumption"]) == (["b"], 3, [])
    assert [one["instanceType"] for one in found["instead"]] == ["t3.medium"], "a has room for only two more"


def test_cost_uses_the_minimum_node_memory_that_import_writes_and_explains(cluster: Cluster, tmp_path: Path) -> None:
    def floor(done: Result) -> str:
        [pool] = manifests(done, "NodePool").values()
        [value] = pool["spec"]["template"]["spec"]["requirements"][-1]["values"]
        return str(value)

    run_pod(cluster, "prometheus-1", "a", {})
    blind = import_node(tmp_path)
    assert (floor(blind), first_step(tmp_path)["instead"]) == ("8191", []), "a new t3.large would save nothing"
    comment = " ".join(blind.stdout.replace("#", "").split())
    assert "because 1 pod requests no memory (default/prometheus-1)" in comment
    assert "lower this value to 4095." in comment
    assert "no nodes smaller than the workers" in " ".join(blind.stderr.split())

    serve_metrics(cluster, {"prometheus-1": "300Mi"})
    assert floor(import_node(tmp_path)) == "4095"
    assert [one["instanceType"] for one in first_step(tmp_path)["instead"]] == ["t3.medium"]


def test_bill_includes_disks_and_addresses_and_a_database_blocks_removal_of_its_worker(
    cluster: Cluster, tmp_path: Path
) -> None:
    disks = [{"DeviceName": "/dev/sda1", "Ebs": {"VolumeSize": 100, "VolumeType": "gp3", "DeleteOnTermination": True}}]
    before = json.loads(cost(tmp_path, "--region", REGION, "-o", "json").stdout)["workers"]
    taint = {"key": "domain", "value": "db", "effect": "NoSchedule"}
    instance = add_worker(cluster, "db", taints=(taint,), BlockDeviceMappings=disks)
    ec2: Any = cluster.world.session.client("ec2")
    ec2.associate_address(InstanceId=instance, AllocationId=ec2.allocate_address(Domain="vpc")["AllocationId"])
    spec = {"accessModes": ["ReadWriteOnce"], "csi": {"driver": "ebs.csi.aws.com", "volumeHandle": "vol-1"}}
    cluster.api.create(api_paths.persistent_volumes(), {"metadata": {"name": "db"}, "spec": spec})
    cluster.api.create(
        api_paths.persistent_volume_claims("default"), {"metadata": {"name": "db"}, "spec": {"volumeName": "db"}}
    )
    run_pod(cluster, "db-0", "db", volumes=[{"name": "data", "persistentVolumeClaim": {"claimName": "db"}}])

    found = json.loads(cost(tmp_path, "--region", REGION, "-o", "json").stdout)

    assert (found["workers"]["disksPerHour"] - before["disksPerHour"]) * 730 == pytest.approx(9.12, abs=0.01)
    assert found["workers"]["addressesPerHour"] - before["addressesPerHour"] == pytest.approx(0.005)
    assert found["fixedNodes"]["keptBy"]["db"] == "pod default/db-0 stores data in PersistentVolumeClaim db"
    assert cost(tmp_path, "--region", REGION, "--step", "first").stdout.endswith("\njoinery replace a b\n")


@pytest.mark.usefixtures("cluster")
def test_disk_cost_is_unknown_for_a_node_whose_nodeclass_was_deleted(tmp_path: Path) -> None:
    def extras(*claims):
        where = str(tmp_path / "none"), str(tmp_path / "admin.conf")
        return read_cost_inputs(snapshot(claims=claims), {}, None, *where).extras

    assert extras() is not None
    assert extras(claim("workers-1", node_class="pruned")) is None


def test_without_aws_credentials_cost_uses_node_labels_or_reports_unknown_prices(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_pod(cluster, "web-1", "a")
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")

    unlabelled = cost(tmp_path)
    assert "because there are no valid AWS credentials" in unlabelled.stderr
    assert unlabelled.stdout.startswith("The price of 2 workers is not known.")
    assert "$" not in unlabelled.stdout
    where = ("--kubeconfig", str(tmp_path / "admin.conf"), "--settings", str(tmp_path / "none"))
    step = " ".join(CliRunner().invoke(root, ["cost", "--step", "first", *where]).stderr.split())
    assert "cannot calculate what the step first would save. The price of 2 workers is not known." in step

    for name in ("a", "b"):
        labels = {names.INSTANCE_TYPE: "t3.large", names.ZONE: f"{REGION}a"}
        cluster.api.merge_patch(api_paths.nodes(name), {"metadata": {"labels": labels}})
    said = cost(tmp_path).stdout
    assert said.startswith(f"2 workers in {REGION} cost $121 a month, excluding disks and IP addresses (cost unknown)")
    assert "These are list prices of us-east-1." in said
    assert "instead  $0.042/h  $30.37/month  1 t3.medium" in said
    assert "Joinery could not check what sends traffic to these instances" in said


def test_workers_in_the_default_region_are_found_without_describe_regions_permission(cluster: Cluster) -> None:
    cluster.world.server.fault("DescribeRegions", code="UnauthorizedOperation", status=403, times=-1)
    workers = [node for node in list_items(cluster.api, api_paths.nodes()) if node["metadata"]["name"] in {"a", "b"}]
    assert search_region_in_ec2(workers) == REGION


@pytest.mark.parametrize(
    ("node", "url", "region"),
    [
        ({"metadata": {"name": "ip-10-0-1-5.eu-west-1.compute.internal"}}, "", "eu-west-1"),
        ({"metadata": {"name": "ip-10-0-1-5.ec2.internal"}}, "", "us-east-1"),
        ({"spec": {"providerID": "aws:///us-gov-west-1a/i-0abc"}}, "", "us-gov-west-1"),
        ({}, "https://api-0abc.elb.eu-north-1.amazonaws.com:6443", "eu-north-1"),
        ({}, "https://api.my-team-1.example.com:6443", ""),
    ],
)
def test_region_is_derived_from_node_metadata_or_api_server_url(node: Json, url: str, region: str) -> None:
    assert infer_region_from_names([{"metadata": {"name": "worker-1"}} | node], url) == region


def test_host_path_that_a_pod_only_reads_blocks_removal_of_its_worker(cluster: Cluster, tmp_path: Path) -> None:
    for name, path in {"site": "/srv/www", "tigera": "/var/lib/calico"}.items():
        mounts = [{"name": "files", "mountPath": "/files", "readOnly": True}]
        volumes = [{"name": "files", "hostPath": {"path": path}}]
        run_pod(cluster, f"{name}-1", "a", volumes=volumes, volumeMounts=mounts)

    said = unwrapped(cost(tmp_path, "--region", REGION))

    assert "pod default/site-1 reads /srv/www on its disk" in said
    assert "calico" not in said


def test_cost_and_replace_name_pods_that_use_more_than_they_request(cluster: Cluster, tmp_path: Path) -> None:
    for name in ("java-1", "api-1"):
        run_pod(cluster, name, "a")
    serve_metrics(cluster, {"java-1": "1Gi", "api-1": "200Mi"})
    which = "1 pod (default/java-1) uses more memory than it requests"

    assert which in " ".join(cost(tmp_path, "--region", REGION).stdout.split())
    where = ("--kubeconfig", str(tmp_path / "admin.conf"), "--settings", str(tmp_path / "none"))
    replaced = CliRunner().invoke(root, ["replace", "--dry-run", "a", *where], catch_exceptions=False)
    assert f"warn: {which}" in replaced.stderr
    assert "Joinery counts it as 1280Mi of memory based on its measured usage, but it requests 256Mi" in replaced.stdout


def test_replace_names_a_single_stateful_set_and_its_data_in_an_empty_dir(cluster: Cluster, tmp_path: Path) -> None:
    template = {"metadata": {"labels": {"app": "queue"}}, "spec": {"containers": [{"name": "main", "image": "main"}]}}
    wanted = {"replicas": 1, "selector": {"matchLabels": {"app": "queue"}}, "template": template}
    made = cluster.api.create(
        api_paths.path_of("apps/v1", "statefulsets", "default"), {"metadata": {"name": "queue"}, "spec": wanted}
    )
    owner = {"kind": "StatefulSet", "name": "queue", "uid": json.loads(made)["metadata"]["uid"], "controller": True}
    spec = template["spec"] | {"nodeName": "a", "volumes": [{"name": "data", "emptyDir": {}}]}
    cluster.api.create(
        api_paths.pods("default"), {"metadata": {"name": "queue-0", "ownerReferences": [owner]}, "spec": spec}
    )

    assert "node a cannot be replaced" in dry_replace(tmp_path, "a")
    where = ("--kubeconfig", str(tmp_path / "admin.conf"), "--settings", str(tmp_path / "none"))
    held = CliRunner().invoke(root, ["replace", "--dry-run", "a", *where], catch_exceptions=False)
    assert held.stdout.startswith("node a: no pod moves\nnothing was changed\n")
    cluster.api.merge_patch(api_paths.nodes("a"), {"metadata": {"labels": {names.REPLACE_LABEL: ""}}})
    assert "data of StatefulSet default/queue, at its next eviction" in dry_replace(tmp_path, "a")
    cluster.api.merge_patch(api_paths.nodes("a"), {"metadata": {"labels": {names.REPLACE_LABEL: None}}})
    cluster.api.merge_patch(api_paths.pods("default", "queue-0"), GIVEN_UP)
    assert "eviction would cause downtime for StatefulSet default/queue" in dry_replace(tmp_path, "a")


def test_cost_and_replace_protect_nodes_needed_by_scaled_workloads_or_local_only_images(
    cluster: Cluster, tmp_path: Path
) -> None:
    on_a = {"containers": [{"name": "main", "image": "main"}], "nodeSelector": {names.HOSTNAME: "a"}}
    template = {"metadata": {"labels": {"app": "worker"}}, "spec": on_a}
    at_zero = {"replicas": 0, "selector": {"matchLabels": {"app": "worker"}}, "template": template}
    cluster.api.create(
        "/apis/apps/v1/namespaces/default/deployments", {"metadata": {"name": "worker"}, "spec": at_zero}
    )
    for kind, spec in {
        "ScaledObject": {"scaleTargetRef": {"name": "worker"}},
        "ScaledJob": {"jobTargetRef": {"template": template}},
    }.items():
        serve_kind(cluster, "keda.sh/v1alpha1", kind, f"{kind.lower()}s")
        scaler = {"apiVersion": "keda.sh/v1alpha1", "kind": kind, "metadata": {"name": "tasks"}, "spec": spec}
        cluster.api.create(f"/apis/keda.sh/v1alpha1/namespaces/default/{kind.lower()}s", scaler)
    run_pod(cluster, "shop-1", "b", imagePullPolicy="Never")

    found = first_step(tmp_path)

    assert read_autoscaled(cluster.api) == {("Deployment", "default", "worker")}
    assert found["keptFor"] | {"a": "LastPlace", "b": "Pods"} == found["keptFor"]
    warned = " ".join(dry_replace(tmp_path, "a").split())
    for workload in ("Deployment default/worker", "ScaledJob default/tasks"):
        assert f"warn: {workload} could run its next pod only on a, which would be removed" in warned
    assert "imagePullPolicy: Never" in dry_replace(tmp_path, "b").partition("node b cannot be replaced")[2]


def test_host_path_files_left_by_a_pod_block_removal_of_the_worker(cluster: Cluster, tmp_path: Path) -> None:
    cluster.api.create("/api/v1/namespaces", {"metadata": {"name": names.NAMESPACE}})
    update_state_configmap(cluster.api, {BACKOFFS_KEY: json.dumps(left_folder("a", "default/wiki"))})
    assert "default/wiki has left hostPath files" in first_step(tmp_path)["keptBy"]["a"]
    assert "default/wiki has left hostPath files" in dry_replace(tmp_path, "a")
    cluster.api.merge_patch(api_paths.nodes("a"), GIVEN_UP)
    assert "cannot be replaced" not in dry_replace(tmp_path, "a")


def test_readiness_probe_edit_is_offered_before_joinery_is_installed(cluster: Cluster, tmp_path: Path) -> None:
    labels, apps = {"app": "shop"}, "/apis/apps/v1/namespaces/default"
    container = {"name": "main", "image": "shop", "ports": [{"name": "http", "containerPort": 3000}]}
    template: Json = {"metadata": {"labels": labels}, "spec": {"nodeName": "a", "containers": [container]}}
    spec = {"replicas": 1, "selector": {"matchLabels": labels}, "template": template}
    about: Json = {"name": "shop", "labels": labels}
    for kind in ("Deployment", "ReplicaSet"):
        uid = json.loads(cluster.api.create(f"{apps}/{kind.lower()}s", {"metadata": about, "spec": spec}))["metadata"][
            "uid"
        ]
        about["ownerReferences"] = [
            {"apiVersion": "apps/v1", "kind": kind, "name": "shop", "uid": uid, "controller": True}
        ]
    cluster.api.create(api_paths.pods("default"), template | {"metadata": about})
    service = {"selector": labels, "ports": [{"port": 80, "targetPort": "http"}]}
    cluster.api.create("/api/v1/namespaces/default/services", {"metadata": {"name": "shop"}, "spec": service})

    screen = cost(tmp_path, "--region", REGION).stdout
    assert "To unblock consolidation, add a readiness probe for 1 workload" in screen
    assert len(re.findall(r"^ +joinery cost .*--step workloads >workloads.sh$", screen, re.MULTILINE)) == 1
    assert '{"name":"main","readinessProbe":{"tcpSocket":{"port":3000}}}' in script_of(tmp_path, "workloads")


def test_without_nodepools_the_last_line_says_how_to_create_them(cluster, tmp_path, monkeypatch):
    def last_line():
        return "\n".join(cost(tmp_path, "--region", REGION).stdout.splitlines()[-2:])

    monkeypatch.chdir(tmp_path)
    (tmp_path / "joinery").mkdir()
    (tmp_path / "joinery" / "pools.yaml").touch()
    assert re.fullmatch(r"Next, .* AWS permissions:\n  kubectl .*apply -f joinery/pools.yaml", last_line())
    cluster.api.delete(CRD.path("nodepools.karpenter.sh"))
    assert re.fullmatch(r"Next:\n  joinery install .*USER@CONTROL-PLANE --cluster NAME", last_line())


def test_cost_looks_up_workers_unknown_to_the_daemon_and_reuses_the_other_prices(
    cluster: Cluster, tmp_path: Path
) -> None:
    priced = FixedInstance(cluster.instances["a"], "t3.large", ZONE_A, price_nano_usd=1)
    nodes = tuple(map(wire.node, list_raw_items(cluster.api, api_paths.nodes())))
    daemons = snapshot(nodes=nodes, fixed_instances={"a": priced})
    found = with_fixed_instances(daemons, str(tmp_path / "none"), str(tmp_path / "admin.conf"), REGION).fixed_instances
    assert (found["a"], found["b"].id) == (priced, cluster.instances["b"])


def test_with_a_manifest_directory_a_step_edits_the_pools_file_and_shows_trial_results(
    cluster: Cluster, tmp_path: Path
) -> None:
    run_pod(cluster, "web-1", "a")
    imported, file = import_node(tmp_path), tmp_path / "joinery/pools.yaml"
    file.parent.mkdir()
    file.write_text(imported.stdout)
    step = ("--region", REGION, "--folder", str(file.parent), "--step")

    assert f"|| kubectl apply -f {file}\n" in cost(tmp_path, *step, "first").stdout
    for kind, path in (("NodePool", api_paths.node_pools()), ("EC2NodeClass", api_paths.node_classes())):
        cluster.api.create(path, manifests(imported, kind)["workers"])
    script = cost(tmp_path, *step, "graviton").stdout
    assert f"\npools={file}\n" in script
    assert "\nkubectl patch nodepool workers " in script
    assert "kubectl apply" not in script
    where = ("--kubeconfig", str(tmp_path / "admin.conf"), "--settings", str(tmp_path / "none"))
    close = [sys.executable, "-m", "agent", "cost", *where, *step, "close"]
    in_utc = subprocess.run(close, env=os.environ | {"TZ": ":UTC"}, capture_output=True, text=True, check=False)
    assert (in_utc.returncode, in_utc.stdout) == (1, "")
    assert "set TZ to your time zone" in " ".join(in_utc.stderr.split())

    cluster.api.merge_patch(
        api_paths.status(api_paths.nodes("a")), {"status": {"nodeInfo": {"kernelVersion": "6.8.0"}}}
    )
    cluster.api.create(api_paths.namespaces(), {"metadata": {"name": names.NAMESPACE}})
    remember_trial(
        cluster.api,
        names.NAMESPACE,
        node_class(parse_node_class(manifests(imported, "EC2NodeClass")["workers"]), KubeletSettings()),
        NodeSoftware(kernel="7.0"),
    )
    assert "new nodes get kernel 7.0 instead of 6.8" in script_of(tmp_path, "first")
