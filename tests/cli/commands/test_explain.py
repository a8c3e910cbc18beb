"""`joinery explain` describes the state of a pod, node or NodePool and the reasons for it."""

import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from agent.cli import root
from agent.model import names
from tests.report.example_plans import claim, condition, examples, mistaken, node, planned, pod, pool, running, world

WORKERS = examples("worker-scalable.yaml", "five-scan-workers.yaml")
BUSINESS = mistaken("business-hours-budgets.yaml")


def run(*arguments: str) -> Result:
    done = CliRunner().invoke(root, ["explain", *arguments])
    assert done.exception is None or isinstance(done.exception, SystemExit), done.exception
    return done


def explained(target: str, *arguments: str) -> dict[str, Any]:
    done = run(target, *arguments, "-o", "json")
    assert done.exit_code == 0, done.stderr
    body: dict[str, Any] = json.loads(done.stdout)
    assert (body["apiVersion"], body["kind"]) == ("joinery.sh/v1alpha1", "Explanation")
    return body


def test_pending_pod_shows_its_new_node_and_result_of_each_pool(tmp_path: Path) -> None:
    heavy = pool("gpu", weight=5)
    heavy["spec"]["template"]["spec"]["taints"] = [{"key": "gpu", "effect": "NoSchedule"}]
    done = run("pod/p", *world(tmp_path, pool(), heavy, pod("p"), pod("q")))
    assert done.stdout.splitlines() == [
        "pod default/p: gets a new node: spot m5.large eu-west-1b of NodePool default ($0.041/h)",
        "",
        "If only this pod needed a new node, each NodePool would do this:",
        "  x gpu (weight 5): has the taint gpu:NoSchedule, which the pod does not tolerate",
        "  + default: spot m5.large eu-west-1b of NodePool default ($0.041/h)",
    ]


def test_unschedulable_pod_shows_plan_reasons_with_the_unmet_constraint(tmp_path: Path) -> None:
    arguments = world(tmp_path, pool(), pod("p", nodeSelector={"kubernetes.io/arch": "arm64"}))
    body = explained("pod/default/p", *arguments)
    assert (body["state"], body["message"]) == ("Refused", "Joinery is not launching a node for it")
    assert body["reasons"] == planned(arguments)["unschedulable"][0]["reasons"]
    assert (
        "the pod requires the node label kubernetes.io/arch=arm64, which the NodePool does not provide"
        in body["reasons"][0]["message"]
    )
    assert body["nodePools"] == [
        {
            "nodePool": "default",
            "weight": 0,
            "serves": False,
            "message": body["reasons"][0]["message"],
            "code": "FailedScheduling",
        }
    ]
    assert run("pod/p", *arguments).stdout.splitlines() == [
        "pod default/p: Joinery is not launching a node for it",
        "  x default: the pod requires the node label kubernetes.io/arch=arm64, which the NodePool does not provide",
        (
            "    Remove this requirement from the pod, "
            f"or let the NodePool launch nodes with {names.ARCH}=arm64 (its types have amd64)."
        ),
    ]


def test_pools_with_same_reason_are_grouped_and_tainted_pools_are_only_listed(tmp_path: Path) -> None:
    others = [pool(name) for name in ("auth", "batch", "chat")]
    for one in others:
        one["spec"]["template"]["spec"]["taints"] = [{"key": one["metadata"]["name"], "effect": "NoSchedule"}]
    arm = pod("p", nodeSelector={"kubernetes.io/arch": "arm64"})

    lines = run("pod/p", *world(tmp_path, *others, pool("web"), pool("workers"), arm)).stdout.splitlines()

    assert (
        lines[1] == "  x web, workers: the pod requires the node label kubernetes.io/arch=arm64, "
        "which the NodePool does not provide"
    )
    assert lines[3:] == ["  x 3 other NodePools have taints that the pod does not tolerate", "    auth, batch, chat"]


def test_pod_in_cluster_without_pools_shows_that_no_nodepool_exists(tmp_path: Path) -> None:
    lines = run("pod/p", *world(tmp_path, pod("p"))).stdout.splitlines()
    assert lines == [
        "pod default/p: Joinery is not launching a node for it",
        "  x there is no NodePool",
        "    Create one that defines which nodes to launch.",
    ]


def test_pod_that_fits_existing_node_or_nodeclaim_shows_which(tmp_path: Path) -> None:
    there = [claim("a", "aws:///eu-west-1a/i-1"), node("i-1", "aws:///eu-west-1a/i-1")]
    ahead = claim("b", None, annotations={"joinery.sh/pods": '["default/q"]'})
    ahead["spec"]["resources"]["requests"] = {"cpu": "1", "memory": "1Gi", "pods": "2"}
    small = pod("s", containers=[{"name": "c", "resources": {"requests": {"cpu": "100m"}}}])
    arguments = world(tmp_path, pool(), *there, ahead, pod("q"), small, running("r", "i-1"))
    assert explained("pod/q", *arguments)["message"] == "fits on NodeClaim b"
    assert explained("pod/s", *arguments)["message"] == "fits on node i-1"
    assert run("pod/r", *arguments).stdout.startswith("pod default/r: is on node i-1\n")


def test_budget_windows_are_shown_in_pool_time_zone_with_warning_if_they_overlap() -> None:
    done = run("nodepool/business-hours", *BUSINESS, "--now", "2026-11-25T12:00:00Z")
    assert done.exit_code == 0
    assert "Disruption budgets (times in UTC):" in done.stdout
    assert "     Wed 2026-11-25 09:00 to Thu 2026-11-26 01:00" in done.stdout
    warning = (
        "the schedule starts again before the 8h have passed: its 9 windows merge into one, from Wed 09:00 to Thu 01:00"
    )
    assert f"     warning: {warning}" in done.stdout


def test_a_pool_in_another_time_zone_shows_its_own_time(tmp_path: Path) -> None:
    budgets = [{"nodes": "0", "schedule": "0 9 * * *", "duration": "8h"}]
    korean = pool(disruption={"consolidationPolicy": "WhenEmpty", "consolidateAfter": "0s", "budgets": budgets})
    korean["metadata"]["annotations"] = {"joinery.sh/time-zone": "Asia/Seoul"}
    arguments = [*world(tmp_path, korean), "--now", "2026-11-25T12:00:00Z"]
    lines = run("nodepool/default", *arguments).stdout.splitlines()
    assert "Disruption budgets (times in Asia/Seoul):" in lines
    assert "  0: nodes: 0, 0 9 * * * for 8h: inactive now" in lines
    assert "     Thu 2026-11-26 09:00 to Thu 2026-11-26 17:00" in lines
    body = explained("nodepool/default", *arguments)
    assert body["budgets"][0]["windows"][0] == {"start": "2026-11-26T00:00:00Z", "end": "2026-11-26T08:00:00Z"}
    assert body["allowedDisruptions"][0]["count"] is None


def test_pool_shows_limits_instance_type_to_launch_and_disruption_blockers(tmp_path: Path) -> None:
    limited = pool(limits={"cpu": "4"}, disruption={"consolidationPolicy": "WhenEmpty", "consolidateAfter": "Never"})
    owned = claim("a", "aws:///eu-west-1a/i-1")
    owned["status"] |= {"capacity": {"cpu": "2"}, "allocatable": {"cpu": "1900m"}}
    arguments = world(tmp_path, limited, owned, node("i-1", "aws:///eu-west-1a/i-1"))
    lines = run("nodepool/default", *arguments).stdout.splitlines()
    assert lines[0] == "nodepool default: 1 node"
    assert "  cpu: 2 of 4 used" in lines
    assert "  ! i-1: Empty, but NodePool default has consolidateAfter: Never" in lines
    body = explained("nodepool/default", *arguments)
    assert (body["nodes"], body["limits"]) == (1, [{"resource": "cpu", "used": "2", "limit": "4"}])
    assert body["buys"]["instanceType"] == "m5.large"


def test_disrupted_node_is_shown_with_its_reason(tmp_path: Path) -> None:
    arguments = world(tmp_path, pool(), claim("a", "aws:///eu-west-1a/i-1"), node("i-1", "aws:///eu-west-1a/i-1"))
    assert "  - i-1: Empty, node i-1 is empty" in run("nodepool/default", *arguments).stdout.splitlines()
    for target in ("node/i-1", "NODE/a", "nodeclaim/a"):
        assert run(target, *arguments).stdout.startswith("node i-1 is being disrupted: node i-1 is empty\n")
    assert explained("node/i-1", *arguments)["state"] == "Goes"


def test_pool_with_unready_nodeclass_shows_why_it_launches_nothing(tmp_path: Path) -> None:
    status = {"conditions": [condition("Ready", "False") | {"message": "no subnet matches"}]}
    broken = {
        "apiVersion": "karpenter.k8s.aws/v1",
        "kind": "EC2NodeClass",
        "metadata": {"name": "default"},
        "spec": {
            "amiFamily": "Ubuntu",
            "role": "node",
            "amiSelectorTerms": [{"alias": "ubuntu@latest"}],
            "subnetSelectorTerms": [{"tags": {"a": "b"}}],
            "securityGroupSelectorTerms": [{"tags": {"a": "b"}}],
        },
        "status": status,
    }
    said = run("nodepool/default", *world(tmp_path, pool(), broken))
    assert "no subnet matches" in said.stdout, said.stderr


@pytest.mark.parametrize(
    ("target", "line"),
    [
        ("pod/scan-worker-9", "Error: there is no pod default/scan-worker-9 (did you mean default/scan-worker-"),
        ("pod/other/nothing", "Error: there is no pod other/nothing\n"),
        ("node/nobody", "Error: there is no node nobody\n"),
        ("nodepool/worker-scalabel", "Error: there is no NodePool worker-scalabel (did you mean worker-scalable?)"),
    ],
)
def test_unknown_object_exits_1_with_suggestion(target: str, line: str) -> None:
    done = run(target, *WORKERS)
    assert (done.exit_code, done.stdout) == (1, "")
    assert line in done.stderr


@pytest.mark.parametrize("target", ["pod", "pod/", "pod/a/b/c", "node/a/b", "nodepool/a/b", "/pod", "service/a"])
def test_malformed_target_is_usage_error(target: str) -> None:
    done = run(target, *WORKERS)
    assert (done.exit_code, done.stdout) == (2, "")
    assert f'"{target}" is not pod/NAME, pod/NAMESPACE/NAME, deployment/NAME, ' in done.stderr


@pytest.mark.parametrize("words", ["node a", "no a", "a", "pod p", "pod default/p", "nodepool default"])
def test_a_kind_and_a_name_may_be_two_words_and_a_node_needs_no_kind(tmp_path: Path, words: str) -> None:
    files = world(tmp_path, pool(), pod("p"), FIXED)
    done = run(*words.split(), *files)
    assert (done.exit_code, done.stdout) == (
        0,
        run("node/a" if words == "a" else words.replace(" ", "/"), *files).stdout,
    )


def test_a_bare_name_that_is_no_node_says_how_to_name_other_kinds() -> None:
    done = run("scan-worker-0", *WORKERS)
    assert done.exit_code == 1
    assert "there is no node scan-worker-0 (did you mean pod/default/scan-worker-0?)" in done.stderr
    assert "there is no node scan-worker; for another kind, write pod/NAME" in run("scan-worker", *WORKERS).stderr


OWNED = {"ownerReferences": [{"kind": "ReplicaSet", "name": "p", "uid": "1", "controller": True}]}
FIXED = {
    "apiVersion": "v1",
    "kind": "Node",
    "metadata": {"name": "a", "labels": {"disk": "ssd"}},
    "status": {"allocatable": {"cpu": "4", "memory": "8Gi", "pods": "9"}, "conditions": [condition("Ready")]},
}


@pytest.mark.parametrize(
    ("about", "spec", "said"),
    [
        ({}, {}, "You cannot safely remove it now either: pod default/p has no controller"),
        (
            OWNED,
            {"nodeSelector": {"disk": "ssd"}},
            "You cannot safely remove it now either: pod default/p would be unschedulable",
        ),
        (OWNED, {}, "To see whether you can safely remove this node to save money: `joinery cost -v`"),
    ],
)
def test_fixed_node_shows_what_blocks_its_removal(
    tmp_path: Path, about: dict[str, Any], spec: dict[str, Any], said: str
) -> None:
    there = pod("p", nodeName="a", **spec) | {"status": {"phase": "Running"}}
    there["metadata"] |= about
    assert said in explained("a", *world(tmp_path, pool(), FIXED, there))["message"]


def test_cpu_requests_do_not_block_t2_worker_removal_because_only_cost_measures_usage(tmp_path: Path) -> None:
    labels = {names.INSTANCE_TYPE: "t2.xlarge"}
    workers = [FIXED | {"metadata": {"name": name, "labels": labels}} for name in "ab"]
    there = pod("p", nodeName="a") | {"status": {"phase": "Running"}}
    there["metadata"] |= OWNED
    there["spec"]["containers"][0]["resources"] = {"requests": {"cpu": "2", "memory": "1Gi"}}
    assert explained("a", *world(tmp_path, pool(), *workers, there))["message"].endswith("`joinery cost -v`")


def test_namespace_can_be_given_in_target_or_option(tmp_path: Path) -> None:
    there = pod("p")
    there["metadata"]["namespace"] = "shop"
    arguments = world(tmp_path, pool(), there)
    for target in (
        ["pod/shop/p"],
        ["pod/p", "-n", "shop"],
        ["Pod/p", "--namespace", "shop"],
        ["po/shop/p", "-n", "shop"],
    ):
        assert run(*target, *arguments).stdout.startswith("pod shop/p: gets a new node")
    both = run("pod/shop/p", "-n", "web", *arguments)
    assert (both.exit_code, both.stdout) == (2, "")
    assert "shop/p specifies the namespace shop, but --namespace is web" in both.stderr


@pytest.mark.parametrize("target", ["nodepool/default", "NodePool/default", "nodepools.karpenter.sh/default"])
def test_kind_is_accepted_in_kubectl_spellings(tmp_path: Path, target: str) -> None:
    assert run(target, *world(tmp_path, pool())).stdout.startswith("nodepool default: 0 nodes\n")


def test_pods_of_the_name_in_other_namespaces_are_suggested(tmp_path: Path) -> None:
    pods = [pod("p") for _ in range(7)]
    for number, made in enumerate(pods):
        made["metadata"]["namespace"] = f"n{number}"
    assert "there is no pod default/p (did you mean n0/p?)" in run("pod/p", *world(tmp_path, pods[0])).stderr
    several = run("pod/p", *world(tmp_path, *pods))
    assert "there is no pod default/p (did you mean one of n0/p, n1/p, n2/p, n3/p, n4/p and 2 more?)" in several.stderr


def test_schedules_work_in_year_1_and_time_at_end_of_year_9999_is_rejected(tmp_path: Path) -> None:
    scheduled = pool(disruption={"budgets": [{"nodes": "0", "schedule": "0 9 * * mon-fri", "duration": "8h"}]})
    arguments = world(tmp_path, scheduled)
    first = run("nodepool/default", *arguments, "--now", "0001-01-01T00:00:00Z")
    assert "0: nodes: 0, 0 9 * * mon-fri for 8h: inactive now" in first.stdout
    last = run("nodepool/default", *arguments, "--now", "9999-12-31T23:59:59Z")
    assert (last.exit_code, last.stdout) == (2, "")
    assert '"9999-12-31T23:59:59Z" is not a time such as 2026-11-20T12:00:00Z' in last.stderr


def test_deployment_name_given_as_pod_name_suggests_its_pods(tmp_path: Path) -> None:
    said = run("pod/web", *world(tmp_path, pod("web-7f8e-a"), pod("web-7f8e-b"), pod("webhook"))).stderr
    assert "there is no pod default/web (did you mean one of default/web-7f8e-a, default/web-7f8e-b?)" in said
