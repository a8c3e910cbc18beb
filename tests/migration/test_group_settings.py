"""Auto Scaling group settings other than userData are converted into manifests or named in a note."""

import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from agent.cli import root
from agent.migration import ImportedGroup, to_yaml
from tests.migration.groups import NAME, group, known, mixed, of, requirements, specs, tag, template

pytestmark = pytest.mark.slow

NODE_TEMPLATE = "k8s.io/cluster-autoscaler/node-template"


def said(found: ImportedGroup, *words: str) -> bool:
    return any(all(word in note for word in words) for note in found.notes)


def imported(folder: Path, about: dict[str, Any], data: dict[str, Any] | None = None, **answers: Any) -> Result:
    versions = known(data or template()).template_versions
    file = folder / "answers.json"
    file.write_text(json.dumps({"AutoScalingGroups": [about], "LaunchTemplateVersions": versions} | answers))
    return CliRunner().invoke(root, ["import", "asg", "-f", str(file)], catch_exceptions=False)


def faults(manifests: str) -> str:
    return CliRunner().invoke(root, ["check", "-f", "-"], input=manifests).stderr


def test_startup_taints_of_tags_and_user_data_do_not_become_permanent() -> None:
    tags = [
        tag(f"{NODE_TEMPLATE}/taint/node.cilium.io/agent-not-ready", "true:NoExecute"),
        tag(f"{NODE_TEMPLATE}/taint/startup-taint.cluster-autoscaler.kubernetes.io/driver", "NoSchedule"),
        tag(f"{NODE_TEMPLATE}/taint/status-taint.cluster-autoscaler.kubernetes.io/busy", ":NoSchedule"),
        tag(f"{NODE_TEMPLATE}/taint/team", "old:NoSchedule"),
    ]
    flag = "--register-with-taints=efs.csi.aws.com/agent-not-ready:NoExecute,team=web:NoSchedule"
    found = of(group(Tags=tags), template(f"#!/bin/sh\necho KUBELET_EXTRA_ARGS={flag} >/etc/default/kubelet\n"))
    spec = specs(found, "NodePool")[0]["template"]["spec"]
    assert spec["taints"] == [{"key": "team", "value": "web", "effect": "NoSchedule"}]
    assert [taint["key"] for taint in spec["startupTaints"]] == [
        "efs.csi.aws.com/agent-not-ready",
        "node.cilium.io/agent-not-ready",
        "startup-taint.cluster-autoscaler.kubernetes.io/driver",
    ]
    assert said(found, "status-taint.cluster-autoscaler.kubernetes.io/busy is not carried over")
    assert said(found, "taint team", "'old'")


def test_labels_not_allowed_on_a_nodepool_are_reported_and_the_rest_passes_check(tmp_path: Path) -> None:
    labels = {"owner": "Ann Lee", "karpenter.sh/nodepool": "a", "topology.ebs.csi.aws.com/zone": "x", "tier": "web"}
    done = imported(tmp_path, group(Tags=[tag(f"{NODE_TEMPLATE}/label/{k}", v) for k, v in labels.items()]))
    assert "labels: {tier: web}" in done.stdout
    assert "owner=Ann Lee" in done.stderr
    assert "karpenter.sh/nodepool=a" in done.stderr
    assert faults(done.stdout) == ""


@pytest.mark.parametrize(
    ("parameter", "needs_right"),
    [
        ("/aws/service/canonical/ubuntu/server/24.04/stable/current/amd64/hvm/ebs-gp3/ami-id:7", False),
        ("/golden/ubuntu:approved", True),
        ("arn:aws:ssm:eu-west-1:111122223333:parameter/golden/ubuntu", True),
        ("arn:aws:ssm:eu-west-1:111122223333:parameter/golden/ubuntu:7", True),
    ],
)
def test_an_image_parameter_keeps_its_arn_version_and_label(parameter: str, needs_right: bool) -> None:
    found = of(None, template(ImageId=f"resolve:ssm:{parameter}"))
    assert specs(found, "EC2NodeClass")[0]["amiSelectorTerms"] == [{"ssmParameter": parameter}]
    assert said(found, "ssm:GetParameter") == needs_right


def test_dedicated_instances_and_enclaves_are_carried_over() -> None:
    data = template(Placement={"Tenancy": "dedicated"}, EnclaveOptions={"Enabled": True})
    found = of(group(**mixed({"InstanceType": "m5.xlarge"}, OnDemandPercentageAboveBaseCapacity=0)), data)
    assert requirements(found)["instance-tenancy In"] == ["dedicated"]
    assert requirements(found)["capacity-type In"] == ["on-demand"]
    assert said(found, "only on demand")
    assert specs(found, "EC2NodeClass")[0]["enclaveOptions"] == {"enabled": True}
    assert CliRunner().invoke(root, ["check", "-f", "-"], input=to_yaml(NAME, found)).exit_code == 0


def test_a_group_that_keeps_unhealthy_instances_gets_a_budget_against_repairs(tmp_path: Path) -> None:
    about = group(SuspendedProcesses=[{"ProcessName": "ReplaceUnhealthy"}], HealthCheckType="EC2,EBS")
    assert {"nodes": "0", "reasons": ["Unhealthy"]} in specs(of(about), "NodePool")[0]["disruption"]["budgets"]
    done = imported(tmp_path, about)
    assert "health check" not in done.stderr
    assert faults(done.stdout) == ""


def test_lifecycle_hooks_schedules_and_policies_are_listed_or_reported_as_unknown(tmp_path: Path) -> None:
    assert "describe-lifecycle-hooks" in imported(tmp_path, group()).stderr
    ending = {"AutoScalingGroupName": NAME, "LifecycleTransition": "autoscaling:EC2_INSTANCE_TERMINATING"}
    notes = imported(
        tmp_path,
        group(),
        LifecycleHooks=[
            ending | {"LifecycleHookName": "drain"},
            ending | {"LifecycleHookName": "foreign", "AutoScalingGroupName": "owl"},
        ],
        ScheduledUpdateGroupActions=[{"AutoScalingGroupName": NAME, "ScheduledActionName": "night"}],
        ScalingPolicies=[],
    ).stderr
    assert "hook drain does not run for new nodes, which are not in the Auto Scaling group. Joinery drains" in notes
    assert "scheduled action night" in notes
    assert "foreign" not in notes
    assert "is not known" not in notes


def test_devices_are_on_the_nodes_of_both_pools_of_a_group() -> None:
    shares = mixed({"InstanceType": "m5.large"}, OnDemandBaseCapacity=1, OnDemandPercentageAboveBaseCapacity=0)
    found = of(group(Tags=[tag(f"{NODE_TEMPLATE}/resources/example.com/fuse", "5")], **shares))
    assert specs(found, "NodeOverlay")[0]["requirements"][0]["values"] == ["lark-on-demand", "lark"]


@pytest.mark.parametrize(
    ("about", "data", "sentence"),
    [
        (group(AutoScalingGroupName=None), None, "AutoScalingGroups[0] has no AutoScalingGroupName"),
        (group(MaxSize="ten"), None, "AutoScalingGroups[0].MaxSize must be an integer"),
        (group(Tags={"team": "web"}), None, "AutoScalingGroups[0].Tags must be a list"),
        (group(LaunchTemplate=None), None, "names neither a launch template nor a launch configuration"),
        (group(), template(Placement="near"), "LaunchTemplateData.Placement must be a mapping"),
    ],
)
def test_malformed_aws_responses_are_rejected_with_the_location_of_the_error(
    tmp_path: Path, about: dict[str, Any], data: dict[str, Any] | None, sentence: str
) -> None:
    done = imported(tmp_path, about, data)
    assert done.exit_code == 1
    assert sentence in done.stderr


def test_preferences_and_hardware_without_a_field_are_named() -> None:
    attributes = [{"InstanceRequirements": {"VCpuCount": {"Min": n}, "MemoryMiB": {"Min": 1}}} for n in (2, 8)]
    interfaces = [{"DeviceIndex": 0, "Groups": ["sg-1"]}, {"DeviceIndex": 1, "Groups": ["sg-2"]}]
    data = template(CpuOptions={"AmdSevSnp": "enabled"}, NetworkInterfaces=interfaces)
    found = of(group(**mixed(*attributes, OnDemandAllocationStrategy="prioritized")), data)
    for words in (
        "several sets of instance type attributes",
        "in the order listed",
        "SEV-SNP",
        "additional network interfaces",
    ):
        assert said(found, words)
    assert "instance-memory Gte" not in requirements(found)


def test_groups_with_the_same_truncated_name_do_not_overwrite_each_other() -> None:
    long = "production-cluster-general-purpose-workers-eu-west-1"
    groups = [group(AutoScalingGroupName=name) for name in (f"{long}a", f"{long}b", "web_a", "web-a")]
    names = [of(about, groups=groups).manifests[0]["metadata"]["name"] for about in groups]
    assert len(set(names)) == len(groups)
    assert names[-1] == "web-a"
