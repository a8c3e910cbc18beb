"""`joinery check` reports what workers provide and new nodes lack, and each suggested fix clears the finding."""

import dataclasses
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from agent.aws.session import AwsSession
from agent.cli.preflight_output import show_findings
from agent.join.cluster_info import address_in_hosts_file
from agent.kube import api_paths
from agent.kube.state_configmap import BACKOFFS_KEY, update_state_configmap
from agent.model import names
from agent.preflight import Finding, run_checks
from agent.preflight.account.iam_simulation import check_node_roles, check_token_permissions
from agent.preflight.check_context import CheckContext
from agent.preflight.memory_limits import check_memory_limits
from agent.preflight.new_nodes.joining import _hosts_file_findings, check_endpoint
from agent.preflight.scheduling_pitfalls import check_daemonset_tolerations, check_requests
from agent.preflight.zone_labels import check_zone_labels
from tests.build import left_folder
from tests.preflight.node_prerequisites.making import CLASS, Cluster, Running, made
from tests.sim.aws.server import REGION, World
from tests.sim.conftest import server, session, world

pytestmark = pytest.mark.slow

__all__ = ["server", "session", "world"]


@pytest.fixture
def cluster(world: World, tmp_path: Path) -> Iterator[Cluster]:
    with made({}, world, tmp_path) as running:
        yield running


def found(cluster: Cluster, check: str) -> list[Finding]:
    return [one for one in cluster.findings("warn", "unknown") if one.check == check]


def test_what_the_workers_reserve_is_named_until_the_class_reserves_it(cluster: Cluster) -> None:
    status = {"capacity": {"cpu": "2", "memory": "7800Mi"}, "allocatable": {"cpu": "1700m", "memory": "6300Mi"}}
    for name in ("worker-1", "worker-2"):
        assert not found(cluster, "reserved"), "only what all of them keep"
        cluster.api.merge_patch(api_paths.status(api_paths.nodes(name)), {"status": status})
    [finding] = found(cluster, "reserved")
    assert finding.message.startswith("your workers reserve 300m of CPU and 1500Mi of memory")
    cluster.change_class({"kubelet": {"systemReserved": json.loads(finding.fix.partition(": ")[2])}})
    assert not found(cluster, "reserved")


def test_nodeclass_whose_script_configures_the_kubelet_is_advised_to_reserve_memory(cluster: Cluster) -> None:
    cluster.change_class({"kubelet": None})
    assert not found(cluster, "reserved")
    cluster.change_class({"amiFamily": "Custom", "amiSelectorTerms": [{"id": "ami-0000000000ubu2404"}]})
    [finding] = found(cluster, "reserved")
    assert finding.fix == 'set spec.kubelet.systemReserved: {"memory": "512Mi"}, which replaces its nodes'
    cluster.change_class({"kubelet": {"kubeReserved": {"memory": "memory_mib / 10"}}})
    assert not found(cluster, "reserved")


def test_container_whose_memory_limit_exceeds_its_node_is_reported(cluster: Cluster) -> None:
    cluster.api.merge_patch(api_paths.status(api_paths.nodes("worker-1")), {"status": {"capacity": {"memory": "2Gi"}}})
    for name, limit in {"small": "2Gi", "java": "4Gi"}.items():
        resources = {"requests": {"memory": "1Gi"}, "limits": {"memory": limit}}
        cluster.run(Running(pod=name, more={"containers": [{"name": "app", "image": "app", "resources": resources}]}))
    [finding] = check_memory_limits(cluster.site())
    assert (
        finding.message
        == "container app of pod kube-system/java has a memory limit of 4Gi, but its node's instance has only 2Gi"
    )


def test_private_registry_is_reported_until_the_script_configures_it(cluster: Cluster) -> None:
    for number, image in enumerate(("redis:7", "quay.io/a/b", "10.42.0.50:5000/api:7", "harbor.internal/web:7")):
        cluster.run(Running(pod=f"pod-{number}", image=image, secret="login" * (number == 2)))
    [finding] = found(cluster, "registry")
    assert finding.message.startswith("pods pull from 10.42.0.50:5000, harbor.internal, and")
    cluster.change_class({"userData": "#!/bin/sh\nmkdir certs.d/10.42.0.50:5000 certs.d/harbor.internal\n"})
    assert not found(cluster, "registry")


def test_of_several_security_groups_exactly_one_has_the_clusters_tag(cluster: Cluster) -> None:
    ec2: Any = cluster.world.session.client("ec2")
    second = ec2.create_security_group(GroupName="ssh", Description="ssh", VpcId=cluster.world.seed["vpc"])["GroupId"]
    cluster.change_class({"securityGroupSelectorTerms": [{"id": cluster.world.group}, {"id": second}]})
    assert not found(cluster, "security-groups")
    cluster.run(Running(pod="controller", image="public.ecr.aws/eks/aws-load-balancer-controller:v2"))
    counts = [len(found(cluster, "security-groups"))]
    for group in (cluster.world.group, second):
        ec2.create_tags(Resources=[group], Tags=[{"Key": "kubernetes.io/cluster/team", "Value": "owned"}])
        counts.append(len(found(cluster, "security-groups")))
    assert counts == [1, 0, 1]


def test_storage_daemonset_that_would_block_removal_of_every_node_is_reported_with_a_fix(cluster: Cluster) -> None:
    cluster.run(Running(daemonset="io-engine", selects={"openebs.io/engine": "mayastor"}))
    assert not found(cluster, "node-data"), "no pool has its label"
    cluster.run(Running(daemonset="satellite", labels={"app.kubernetes.io/component": "linstor-satellite"}))
    [finding] = found(cluster, "node-data")
    assert "LinstorSatelliteConfiguration" in finding.fix
    template = {"metadata": {"annotations": {names.DISPOSABLE: "true"}}}
    cluster.api.merge_patch(api_paths.node_pools("general"), {"spec": {"template": template}})
    assert not found(cluster, "node-data")


def test_host_path_pod_is_reported_with_a_node_selector_until_it_has_one(cluster: Cluster) -> None:
    main = {"name": "app", "image": "app", "volumeMounts": [{"name": "files", "mountPath": "/data"}]}
    writes = {"containers": [main], "volumes": [{"name": "files", "hostPath": {"path": "/srv/files"}}]}
    cluster.run(Running(pod="tied", more=writes, selects={names.HOSTNAME: "worker-1"}))
    assert not found(cluster, "node-data")
    cluster.run(Running(pod="wiki", more=writes, at="worker-2"))
    [finding] = found(cluster, "node-data")
    assert finding.fix.endswith("the nodeSelector for kube-system/wiki is kubernetes.io/hostname=worker-2")
    cluster.api.create("/api/v1/namespaces", {"metadata": {"name": names.NAMESPACE}})
    update_state_configmap(cluster.api, {BACKOFFS_KEY: json.dumps(left_folder("worker-1", "kube-system/wiki"))})
    [finding] = found(cluster, "node-data")
    assert finding.fix.endswith("kubernetes.io/hostname=worker-1"), "there are its files"


def test_hop_limit_advice_names_the_pods_that_may_use_the_node_role(cluster: Cluster) -> None:
    cluster.change_class({"metadataOptions": {"httpPutResponseHopLimit": 2}})
    cluster.run(Running(pod="shop"))
    [finding] = found(cluster, "hop-limit")
    assert finding.fix.startswith("if no pod that can run there needs the node's IAM role (check kube-system/shop")


def test_pods_without_requests_are_named(cluster: Cluster) -> None:
    cluster.run(Running(pod="argocd"))
    [finding] = check_requests(cluster.site())
    assert "kube-system/argocd" in finding.message


def test_warning_is_one_line_with_its_consequence_and_only_verbose_shows_the_fix(cluster: Cluster, capsys) -> None:
    cluster.run(Running(pod="argocd"))
    findings = list(check_requests(cluster.site()))

    show_findings(findings, verbose=False)
    line, *_, last = capsys.readouterr().out.splitlines()
    assert line.startswith("warn: requests: without memory requests, ")
    assert line.endswith("kube-system/argocd may get nodes that are far too small")
    assert "-v shows" in last

    show_findings(findings, verbose=True)
    assert "resources.requests.memory" in capsys.readouterr().out


def test_cni_pods_need_no_requests(cluster: Cluster) -> None:
    before = list(check_requests(cluster.site()))
    for name in ("calico-kube-controllers-5d6c-x7k2p", "cilium-operator-7f9b-q4w8n"):
        cluster.run(Running(pod=name))
    assert list(check_requests(cluster.site())) == before


def test_permissions_that_cannot_be_simulated_are_reported_in_one_line(cluster: Cluster, capsys) -> None:
    denial = "User: arn:aws:sts::123456789012:assumed-role/control/i-1 is not authorized to perform: "
    action = "SimulatePrincipalPolicy"
    cluster.world.server.fault(action, code="AccessDenied", message=f"{denial}iam:{action}", status=403, times=-1)
    findings = [*check_node_roles(cluster.site()), *check_token_permissions(cluster.site())]

    show_findings(findings, verbose=False)
    said = capsys.readouterr().out
    assert said.startswith("unknown: node-role, token-rights: not fully checked without a test launch\n")
    assert said.count("unknown") == 1

    show_findings(findings, verbose=True)
    assert capsys.readouterr().out.count("unknown: ") == 2


def test_with_other_credentials_check_evaluates_the_daemons_permissions_or_says_unknown(cluster: Cluster) -> None:
    iam = cluster.world.session.client("iam")
    little = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "ec2:Describe*", "Resource": "*"}]}
    iam.put_role_policy(RoleName="control", PolicyName="own", PolicyDocument=json.dumps(little))
    site = CheckContext(cluster.settings, cluster.api, "", cluster.world.session, cluster.site().clock)
    wanted = {"daemon-rights", "token-rights", "launch", "prices"}

    findings = [one for one in run_checks(site) if one.check in wanted]

    assert {(one.check, one.level) for one in findings} == {
        *(("daemon-rights", "unknown"), ("daemon-rights", "fail"), ("token-rights", "fail")),
        *(("launch", "unknown"), ("prices", "unknown")),
    }
    denial = "role/control) is not allowed to call pricing:GetProducts, which the daemon needs"
    assert any(one.message.endswith(denial) for one in findings)


def test_permissions_of_other_credentials_neither_pass_nor_fail_for_the_daemon(cluster: Cluster) -> None:
    cluster.change_class({"sourceDestCheck": False})
    group = f"arn:aws:elasticloadbalancing:{REGION}:123456789012:targetgroup/web/0123456789abcdef"
    cluster.api.merge_patch(api_paths.node_classes(CLASS), {"metadata": {"annotations": {names.TARGET_GROUPS: group}}})
    for action in ("GetQueueUrl", "DescribeInstanceStatus", "DescribeTargetGroups", "DescribeSnapshots"):
        cluster.world.server.fault(action, code="AccessDenied", status=403, times=-1)
    settings = cluster.settings.model_copy(update={"interruption_queue": "notices", "bake_images": True})
    site = CheckContext(settings, cluster.api, "", cluster.world.session, cluster.site().clock)
    wanted = {"source-check", "interruptions", "target-groups", "baking"}

    levels = {(one.check, one.level) for one in run_checks(site) if one.check in wanted}

    assert levels == {(check, "unknown") for check in wanted}


def test_simulated_denial_by_a_service_control_policy_is_reported_as_unknown(cluster: Cluster) -> None:
    elsewhere = {"StringNotEquals": {"aws:RequestedRegion": REGION}}
    statements = [{"Effect": "Allow", "Action": "*"}, {"Effect": "Deny", "Action": "*", "Condition": elsewhere}]
    assert [one.level for one in check_node_roles(cluster.site())] == ["ok"]
    cluster.world.server.ask("/_account", {"service_control_policies": [{"Statement": statements}]})
    assert [one.level for one in check_node_roles(cluster.site())] == ["unknown"]


@pytest.mark.parametrize(
    ("text", "address", "is_warned"),
    [
        ("127.0.1.1 K8scp\n10.0.0.10 cp k8scp # by hand\n", "10.0.0.10", False),
        ("127.0.1.1 k8scp\n", "127.0.1.1", True),
        ("# 10.0.0.10 k8scp\n\n10.0.0.11 k8scp.old\n", "", False),
    ],
)
def test_endpoint_in_the_hosts_file_is_passed_to_new_nodes_or_reported(
    cluster: Cluster, tmp_path: Path, *, text: str, address: str, is_warned: bool
) -> None:
    (tmp_path / "hosts").write_text(text)
    assert address_in_hosts_file("k8scp", tmp_path / "hosts") == address
    site = cluster.site()
    vars(site).update(facts=replace(site.facts, endpoint="k8scp:6443", endpoint_address=address))
    assert bool(address and list(_hosts_file_findings(site))) == is_warned


def test_loopback_api_endpoint_fails_the_check_unless_ec2_is_on_loopback_too(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = cluster.site()
    assert [finding.level for finding in check_endpoint(site)] == ["ok"]
    monkeypatch.setenv("AWS_ENDPOINT_URL", "https://ec2.invalid")  # the check only reads this address
    [finding] = check_endpoint(dataclasses.replace(site, session=AwsSession(REGION)))
    assert (finding.level, "which is a loopback address" in finding.message) == ("fail", True)


def test_backup_job_with_a_host_path_is_reported_unless_pinned_to_a_node(cluster: Cluster) -> None:
    owner = {"apiVersion": "batch/v1", "kind": "Job", "name": "backup", "uid": "backup", "controller": True}
    volumes = {"volumes": [{"name": "dumps", "hostPath": {"path": "/mnt/backups"}}]}
    for name, selects in {"tied-1": {names.HOSTNAME: "worker-1"}, "free-1": {}}.items():
        assert not found(cluster, "node-data")
        spec = Running(selects=selects, more=volumes).spec()
        cluster.api.create(
            api_paths.pods("default"), {"metadata": {"name": name, "ownerReferences": [owner]}, "spec": spec}
        )
        cluster.api.merge_patch(api_paths.status(api_paths.pods("default", name)), {"status": {"phase": "Succeeded"}})
    [finding] = found(cluster, "node-data")
    assert finding.message.startswith("pods of default/free store data in a hostPath")


def test_fixed_nodes_without_a_zone_are_named_once_a_pod_spreads_by_zone(cluster: Cluster) -> None:
    cluster.api.merge_patch(api_paths.nodes("worker-1"), {"metadata": {"labels": {names.ZONE: None}}})
    assert not list(check_zone_labels(cluster.site()))
    rule = {"topologyKey": names.ZONE, "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {}}
    spec = {"containers": [{"name": "web", "image": "web"}], "topologySpreadConstraints": [rule]}
    cluster.api.create(api_paths.pods("default"), {"metadata": {"name": "web"}, "spec": spec})

    [finding] = check_zone_labels(cluster.site())

    assert "worker-1" in finding.message
    for command in finding.fix.removeprefix("run: ").strip("`").split(" && "):
        *nodes, zone, region, _field_manager = command.removeprefix("kubectl label node ").split()
        labels = dict(label.split("=") for label in (zone, region))
        assert labels[names.ZONE][:-1] == labels[names.REGION] == REGION
        for node in nodes:
            cluster.api.merge_patch(api_paths.nodes(node), {"metadata": {"labels": labels}})
    assert [one.level for one in check_zone_labels(cluster.site())] == ["ok"]


def test_daemonsets_are_named_that_lack_the_toleration_for_the_nodes_of_jobs(cluster: Cluster) -> None:
    for name, tolerations in {"logs": [], "metrics": [{"key": names.FINISHING_TAINT, "operator": "Exists"}]}.items():
        owner = {"apiVersion": "apps/v1", "kind": "DaemonSet", "name": name, "uid": name, "controller": True}
        spec = {"nodeName": "worker-1", "tolerations": tolerations, "containers": [{"name": name, "image": name}]}
        metadata = {"name": f"{name}-x7k2p", "ownerReferences": [owner]}
        cluster.api.create(api_paths.pods("default"), {"metadata": metadata, "spec": spec})
    assert not list(check_daemonset_tolerations(cluster.site()))
    taint = {"key": names.FINISHING_TAINT, "value": "Jobs", "effect": "NoSchedule"}
    cluster.api.merge_patch(api_paths.nodes("worker-1"), {"spec": {"taints": [taint]}})
    [finding] = check_daemonset_tolerations(cluster.site())
    assert "DaemonSet default/logs" in finding.message
    assert "metrics" not in finding.message
