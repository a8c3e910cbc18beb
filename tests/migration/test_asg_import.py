"""Importing Auto Scaling groups as NodePools: which settings are converted, and which are reported as lost."""

import json
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from agent.cli import root
from agent.migration import MissingDescription
from agent.migration.asg_reader import _describe_images
from tests.migration.groups import group, known, mixed, of, requirements, specs, tag, template

pytestmark = pytest.mark.slow

SPOT = {"OnDemandPercentageAboveBaseCapacity": 0}
POD = """
apiVersion: v1
kind: Pod
metadata: {name: web, namespace: default}
spec:
  containers: [{name: web, image: web, resources: {requests: {cpu: 500m, memory: 1Gi}}}]
  tolerations: [{operator: Exists}]
status: {conditions: [{type: PodScheduled, status: "False", reason: Unschedulable}]}
"""


def said(found, *words):
    return any(all(word in note for word in words) for note in found.notes)


def test_launch_template_version_that_the_group_uses_is_imported():
    versions = (
        template(InstanceType="m5.large"),
        template(InstanceType="m5.xlarge"),
        template(InstanceType="c5.large"),
    )
    for version, kind in (("$Default", "m5.large"), ("$Latest", "c5.large"), ("2", "m5.xlarge"), (None, "m5.large")):
        about = group(LaunchTemplate={"LaunchTemplateName": "lark", "Version": version})
        assert requirements(of(about, *versions))["instance-type In"] == [kind]
    with pytest.raises(
        MissingDescription, match=r"version 4 of launch template lark .* `aws ec2 describe-launch-template-versions"
    ):
        of(group(LaunchTemplate={"LaunchTemplateName": "lark", "Version": "4"}), *versions)


def test_on_demand_base_capacity_becomes_a_nodepool_with_higher_weight():
    types = ({"InstanceType": "m5.large"}, {"InstanceType": "m6i.large"})
    found = of(group(**mixed(*types, OnDemandBaseCapacity=3, **SPOT)))
    first, second = specs(found, "NodePool")
    assert (first["weight"], first["limits"], second["limits"]) == (10, {"nodes": 3}, {"nodes": 7})
    assert requirements(found)["capacity-type In"] == ["on-demand"]
    assert requirements(found, 1)["capacity-type In"] == ["spot"]
    whole = of(group(**mixed(*types)))
    assert requirements(whole)["capacity-type In"] == ["on-demand"]
    half = of(group(**mixed(*types, OnDemandPercentageAboveBaseCapacity=50)))
    assert requirements(half)["capacity-type In"] == ["on-demand", "spot"]
    assert said(half, "share", "50 %")


def test_nodepool_limit_uses_the_capacity_unit_of_the_group():
    heavy = [
        {"InstanceType": "m5.xlarge", "WeightedCapacity": "4"},
        {"InstanceType": "m6i.xlarge", "WeightedCapacity": "4"},
    ]
    assert specs(of(group(MaxSize=10, **mixed(*heavy, **SPOT))), "NodePool")[0]["limits"] == {"nodes": 2}
    assert specs(of(group(DesiredCapacityType="vcpu")), "NodePool")[0]["limits"] == {"cpu": 10}
    assert specs(of(group(DesiredCapacityType="memory-mib")), "NodePool")[0]["limits"] == {"memory": "10Mi"}


@pytest.mark.parametrize(("max_size", "nodes"), [(0, 0), (1, 1), (10, 2)])
def test_group_with_unequal_weights_allows_a_node_unless_its_maximum_size_is_zero(max_size, nodes):
    types = ({"InstanceType": "m5.large"}, {"InstanceType": "m5.2xlarge", "WeightedCapacity": "4"})
    assert specs(of(group(MaxSize=max_size, **mixed(*types))), "NodePool")[0]["limits"] == {"nodes": nodes}


def test_overrides_with_their_own_image_get_their_own_nodeclass():
    other = {"InstanceType": "m6g.large", "ImageId": "ami-0aaaaaaaaaaaaaaaa"}
    found = of(group(**mixed({"InstanceType": "m5.large"}, other, **SPOT)))
    assert [one["amiSelectorTerms"][0]["id"][-1] for one in specs(found, "EC2NodeClass")] == ["0", "a"]
    assert [requirements(found, n)["instance-type In"] for n in (0, 1)] == [["m5.large"], ["m6g.large"]]


def test_image_of_an_override_is_described_too():
    about = group(**mixed({"InstanceType": "m5.large"}, {"InstanceType": "m6g.large", "ImageId": "ami-0a"}))
    ec2 = Mock()
    ec2.describe_images = lambda **request: {"Images": [{"ImageId": image_id} for image_id in request["ImageIds"]]}
    images = _describe_images(ec2, known(groups=[about, group()]))
    assert {image["ImageId"] for image in images} == {template()["ImageId"], "ami-0a"}


def test_attributes_become_requirements():
    wanted = {
        "VCpuCount": {"Min": 2, "Max": 4},
        "MemoryMiB": {"Min": 8192},
        "MemoryGiBPerVCpu": {"Min": 8, "Max": 8},
        "AllowedInstanceTypes": ["r6i.*", "r7i.large"],
        "AcceleratorCount": {"Max": 0},
        "BurstablePerformance": "included",
        "NetworkInterfaceCount": {"Min": 2},
    }
    found = of(group(**mixed({"InstanceRequirements": wanted}, **SPOT)))
    got = requirements(found)
    assert (got["instance-cpu Gte"], got["instance-cpu Lte"], got["instance-memory Gte"]) == (["2"], ["4"], ["8192"])
    assert {"instance-gpu-count DoesNotExist", "instance-hypervisor Exists"} <= got.keys()
    assert "r7i.large" in got["instance-type In"]
    assert "r7i.xlarge" not in got["instance-type In"]
    assert not any(key.startswith("instance-category") for key in got)
    assert said(found, "NetworkInterfaceCount")


def test_accelerator_memory_is_that_of_all_gpus_together():
    def allowed(**bounds):
        wanted = {"AcceleratorTotalMemoryMiB": bounds, "AllowedInstanceTypes": ["g5.*", "g6f.*", "m5.large"]}
        got = requirements(of(group(**mixed({"InstanceRequirements": wanted}))))
        assert not any("gpu-memory" in key for key in got)
        return got["instance-type In"]

    assert allowed(Min=80_000, Max=100_000) == ["g5.12xlarge", "g5.24xlarge"]  # 4 GPUs of 22,888 MiB
    assert allowed(Min=1, Max=3_000) == ["g6f.large", "g6f.xlarge"]  # a fraction of a GPU


@pytest.mark.parametrize("generations", [["previous"], ["current"], ["current", "previous"]])
def test_restriction_to_previous_generations_is_reported_as_lost(generations):
    found = of(group(**mixed({"InstanceRequirements": {"InstanceGenerations": generations}})))
    assert said(found, "InstanceGenerations") is (generations == ["previous"])


@pytest.mark.parametrize(("unneeded_time", "expected"), [("0s", "0s"), ("0m0s", "0m"), ("1h0m0s", "1h"), ("", "10m")])
def test_unneeded_time_may_be_zero(unneeded_time, expected):
    key = "k8s.io/cluster-autoscaler/node-template/autoscaling-options/scaledownunneededtime"
    found = of(group(Tags=[tag(key, unneeded_time)]))
    assert specs(found, "NodePool")[0]["disruption"]["consolidateAfter"] == expected
    assert said(found, "not a valid duration") is (not unneeded_time)


def test_cluster_autoscaler_tags_become_labels_taints_resources_and_consolidate_after():
    about = "k8s.io/cluster-autoscaler/node-template"
    tags = [
        tag(f"{about}/label/tier", "web", propagate=False),
        tag(f"{about}/label/kubernetes.io/arch", "amd64"),
        tag(f"{about}/taint/dedicated", "web:NoSchedule"),
        tag(f"{about}/taint/odd", "web"),
        tag(f"{about}/resources/example.com/fuse", "5"),
        tag(f"{about}/resources/ephemeral-storage", "50Gi"),
        tag(f"{about}/autoscaling-options/scaledownunneededtime", "1h30m0s"),
        tag("team", "search"),
        tag("budget", "search", propagate=False),
        tag("aws:cloudformation:stack-name", "lark"),
    ]
    found = of(group(Tags=tags))
    (pool,), (made,), (overlay,) = (specs(found, kind) for kind in ("NodePool", "EC2NodeClass", "NodeOverlay"))
    assert pool["template"]["metadata"]["labels"] == {"tier": "web"}
    assert pool["template"]["spec"]["taints"] == [{"key": "dedicated", "value": "web", "effect": "NoSchedule"}]
    assert pool["disruption"]["consolidateAfter"] == "1h30m"
    assert overlay["capacity"] == {"example.com/fuse": "5"}
    assert made["tags"] == {"team": "search"}
    assert said(found, "taint odd")


def test_capacity_reservations_follow_the_launch_template():
    target = {"CapacityReservationTarget": {"CapacityReservationId": "cr-0123456789abcdef0"}}
    found = of(None, template(CapacityReservationSpecification=target))
    assert specs(found, "EC2NodeClass")[0]["capacityReservationSelectorTerms"] == [{"id": "cr-0123456789abcdef0"}]
    assert requirements(found)["capacity-type In"] == ["reserved", "on-demand"]
    only = {"CapacityReservationPreference": "capacity-reservations-only"}
    assert requirements(of(group(CapacityReservationSpecification=only)))["capacity-type In"] == ["reserved"]
    block = {"MarketType": "capacity-block"}
    found = of(None, template(CapacityReservationSpecification=target, InstanceMarketOptions=block))
    assert requirements(found)["capacity-type In"] == ["reserved"]


def test_the_placement_group_is_that_of_the_template_or_of_the_group():
    found = of(None, template(Placement={"GroupId": "pg-1"}))
    assert specs(found, "EC2NodeClass")[0]["placementGroupSelector"] == {"id": "pg-1"}
    found = of(group(PlacementGroup="near"))
    assert specs(found, "EC2NodeClass")[0]["placementGroupSelector"] == {"name": "near"}


def test_interfaces_for_efa_are_carried_over():
    efa = [{"DeviceIndex": int(card > 0), "NetworkCardIndex": card, "InterfaceType": "efa"} for card in (0, 1)]
    found = of(None, template(NetworkInterfaces=efa))
    listed = [tuple(one.values()) for one in specs(found, "EC2NodeClass")[0]["networkInterfaces"]]
    assert listed == [(0, 0, "interface"), (0, 1, "efa-only"), (1, 1, "efa-only")]


def test_settings_without_an_equivalent_field_are_reported():
    lost = template(
        KeyName="ops",
        Placement={"HostId": "h-near", "Tenancy": "host"},
        HibernationOptions={"Configured": True},
        IamInstanceProfile=None,
        BlockDeviceMappings=[{"DeviceName": "/dev/xvda", "Ebs": {"Encrypted": True}}],
        EbsOptimized=True,
    )
    found = of(
        group(MinSize=2, TargetGroupARNs=["arn:web"], HealthCheckType="ELB", WarmPoolConfiguration={"MinSize": 1}), lost
    )
    for words in (
        ("h-near",),
        ("Dedicated Hosts",),
        ("HibernationOptions",),
        ("<instance-profile>",),
        ("size of disk /dev/xvda",),
        ("at least 2",),
        ("load balancer", "arn:web"),
        ("health check ELB",),
        ("warm pool",),
    ):
        assert said(found, *words), words
    assert not said(found, "EbsOptimized")
    assert specs(found, "EC2NodeClass")[0]["keyName"] == "ops"


def test_ami_family_is_detected_from_the_described_image():
    image = {"ImageId": "ami-0123456789abcdef0", "Name": "Rocky-9-EC2-Base-9.6", "Architecture": "arm64"}
    found = of(None, template("#!/bin/bash\napt-get update\n"), images=[image])
    assert specs(found, "EC2NodeClass")[0]["amiFamily"] == "RHEL"
    assert not said(found, "guess")
    assert said(found, "AMI seems to be arm64")


def test_imported_manifests_pass_check_and_launch_the_same_instances_as_the_group(tmp_path):
    files = {"groups": {"AutoScalingGroups": [group(), group(AutoScalingGroupName="Owl_2")]}}
    files["templates"] = {
        "LaunchTemplateVersions": known(template("#!/bin/bash\nmount -a\nkubeadm join x\n")).template_versions
    }
    for name, content in files.items():
        (tmp_path / f"{name}.json").write_text(json.dumps(content))
    run, made = CliRunner().invoke, tmp_path / "made"
    made.mkdir()
    done = run(root, ["import", "asg", "-f", str(tmp_path)])
    assert done.exit_code == 0, done.output
    (made / "out.yaml").write_text(done.stdout)
    checked = run(root, ["check", "-f", str(made)])
    assert checked.stdout == "4 objects, no errors\n"
    (made / "pod.yaml").write_text(POD)
    plan = run(root, ["plan", "-f", str(made)])
    assert "+ launch  on-demand m5.large eu-west-1a" in plan.stdout
    one = run(root, ["import", "asg", "Owl_2", "-f", str(tmp_path)])
    assert "name: owl-2\n" in one.stdout
    assert "lark" not in one.stdout.replace("instanceProfile: lark", "")


def test_unsuitable_input_files_are_rejected_with_a_message(tmp_path):
    run = CliRunner().invoke
    for text, words in (
        ("{}", "save the whole response"),
        ("[", "line 2"),
        ('{"AutoScalingGroups": []}', "no Auto Scaling group owl"),
    ):
        (tmp_path / "x.json").write_text(text)
        done = run(root, ["import", "asg", "owl", "-f", str(tmp_path / "x.json")])
        assert done.exit_code == 1
        assert words in done.stderr
        assert "Traceback" not in done.stderr
