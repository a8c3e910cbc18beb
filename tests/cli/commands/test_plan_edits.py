"""`joinery plan --with` and `--without` forecast what edited or deleted objects would change."""

import json
from pathlib import Path
from typing import Any

import pytest

from agent.manifests import parse_node_class, parse_node_pool
from tests.report.example_plans import catalogue, claim, condition, node, pod, pool, run, running, world, written

NODES = ("one", "two")


def node_class(**spec: Any) -> dict[str, Any]:
    images = [{"id": "ami-0aaaaaaaaaaaaaaaa", "requirements": []}]
    return {
        "apiVersion": "karpenter.k8s.aws/v1",
        "kind": "EC2NodeClass",
        "metadata": {"name": "default"},
        "spec": {
            "amiSelectorTerms": [{"id": "ami-0aaaaaaaaaaaaaaaa"}],
            "subnetSelectorTerms": [{"tags": {"team": "a"}}],
            "securityGroupSelectorTerms": [{"tags": {"team": "a"}}],
            "role": "workers",
            "amiFamily": "Ubuntu",
            **spec,
        },
        "status": {"amis": images, "conditions": [condition("Ready")]},
    }


def hashes(a_pool: dict[str, Any], a_class: dict[str, Any]) -> dict[str, str]:
    one, other = parse_node_pool(a_pool), parse_node_class(a_class)
    return {
        "karpenter.sh/nodepool-hash": one.hash,
        "karpenter.sh/nodepool-hash-version": one.hash_version,
        "karpenter.k8s.aws/ec2nodeclass-hash": other.hash,
        "karpenter.k8s.aws/ec2nodeclass-hash-version": other.hash_version,
    }


@pytest.fixture
def cluster(tmp_path: Path) -> list[str]:
    """Two nodes of one pool, with a replicated pod each, as a running cluster prints them."""
    objects: list[dict[str, Any]] = [pool(), node_class()]
    for name in NODES:
        bought = claim(name, f"aws:///eu-west-1a/i-{name}", annotations=hashes(pool(), node_class()))
        bought["status"]["imageID"] = "ami-0aaaaaaaaaaaaaaaa"
        there = running(f"web-{name}", f"i-{name}")
        there["metadata"]["ownerReferences"] = [
            {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "u", "controller": True}
        ]
        described = bought["metadata"]["labels"] | {"kubernetes.io/arch": "amd64"}
        objects += [bought, node(f"i-{name}", f"aws:///eu-west-1a/i-{name}", **described), there]
    return world(tmp_path, *objects)


def changed(cluster: list[str], folder: Path, *edits: dict[str, Any], options: tuple[str, ...] = ()) -> dict[str, Any]:
    files = [part for n, edit in enumerate(edits) for part in ("--with", written(folder, f"edit-{n}.json", edit))]
    done = run(*cluster, *files, *options, "-o", "json")
    assert done.exit_code == 0, done.stderr
    found: dict[str, Any] = json.loads(done.stdout)["edits"]
    return found


def gone(found: dict[str, Any]) -> set[tuple[str, str]]:
    return {(event["nodeClaim"], event["reason"]) for event in found["added"] if event["action"] == "disrupt"}


def test_an_edit_that_changes_nothing_says_so(cluster: list[str], tmp_path: Path) -> None:
    found = changed(cluster, tmp_path, pool(), node_class())
    assert (found["added"], found["dropped"], found["blocked"]) == ([], [], [])
    same = run(*cluster, "--with", written(tmp_path, "same.json", pool()), "--detailed-exitcode")
    assert (same.exit_code, same.stdout.split(" within")[0]) == (0, "The edits change nothing")


def test_nodes_that_pool_no_longer_allows_are_replaced_and_new_price_is_shown(
    cluster: list[str], tmp_path: Path
) -> None:
    edit = pool()
    edit["spec"]["template"]["spec"]["requirements"] = [
        {"key": "karpenter.sh/capacity-type", "operator": "In", "values": ["spot"]}
    ]
    found = changed(cluster, tmp_path, edit)
    assert gone(found) == {(name, "Drifted") for name in NODES}
    assert {event["capacityType"] for event in found["added"] if event["action"] == "launch"} == {"spot"}
    assert found["pricePerHour"]["without"] == pytest.approx(0.214)
    assert found["pricePerHour"]["with"] < 0.1
    assert found["podsMoved"] == {"without": 0, "with": 2}


def test_image_change_replaces_nodes_one_at_a_time_under_budget_of_one(cluster: list[str], tmp_path: Path) -> None:
    slowly = pool(
        disruption={"consolidationPolicy": "WhenEmpty", "consolidateAfter": "0s", "budgets": [{"nodes": "1"}]}
    )
    found = changed(cluster, tmp_path, node_class(amiSelectorTerms=[{"id": "ami-0bbbbbbbbbbbbbbbb"}]), slowly)
    assert gone(found) == {(name, "Drifted") for name in NODES}
    assert len({event["at"] for event in found["added"] if event["action"] == "disrupt"}) == 2


def test_zero_budget_reports_drifted_nodes_as_blocked(cluster: list[str], tmp_path: Path) -> None:
    edit = pool(disruption={"consolidationPolicy": "WhenEmpty", "consolidateAfter": "0s", "budgets": [{"nodes": "0"}]})
    edit["spec"]["template"]["metadata"] = {"labels": {"team": "b"}}
    found = changed(cluster, tmp_path, edit)
    assert found["added"] == []
    assert {(b["node"], b["reason"]) for b in found["blocked"]} == {(f"i-{name}", "Drifted") for name in NODES}


def test_switch_to_underutilized_policy_disrupts_for_no_other_reason(cluster: list[str], tmp_path: Path) -> None:
    edit = pool(disruption={"consolidationPolicy": "WhenEmptyOrUnderutilized", "consolidateAfter": "0s"})
    small = catalogue()
    small["instanceTypes"][0]["capacity"]["cpu"] = "4"
    found = changed(cluster, tmp_path, edit)
    assert {event["reason"] for event in found["added"]} <= {"Underutilized"}


def test_pods_that_limits_leave_without_a_node_are_named(cluster: list[str], tmp_path: Path) -> None:
    more = written(tmp_path, "more.json", pod("new"))
    found = changed([*cluster, "-f", more], tmp_path, pool(limits={"cpu": "4"}))
    assert found["unschedulable"] == ["default/new"]
    assert [event["action"] for event in found["dropped"]] == ["launch"]


def test_nodes_of_deleted_pool_are_not_removed_if_pods_fit_nowhere_else(cluster: list[str], tmp_path: Path) -> None:
    found = changed(cluster, tmp_path, options=("--without", "nodepool/default"))
    assert gone(found) == set()
    assert [kept["message"] for kept in found["blocked"]] == [
        f"pod default/web-{n} has no other node to run on" for n in NODES
    ]
    assert found["unschedulable"] == [], "they go on running"


def test_node_with_data_in_deleted_pool_is_not_removed_and_still_costs_money(
    cluster: list[str], tmp_path: Path
) -> None:
    database = running("db", "i-one")
    database["metadata"]["ownerReferences"][0]["kind"] = "StatefulSet"
    database["spec"]["volumes"] = [{"name": "rows", "hostPath": {"path": "/srv/rows"}}]
    database["spec"]["containers"][0]["volumeMounts"] = [{"name": "rows", "mountPath": "/rows"}]
    arguments = [*cluster, "-f", written(tmp_path, "db.json", database)]
    found = changed(arguments, tmp_path, options=("--without", "nodepool/default"))
    assert gone(found) == set()
    assert {(kept["node"], kept["reason"]) for kept in found["blocked"]} == {(f"i-{n}", "PoolDeleted") for n in NODES}
    assert found["unschedulable"] == []
    assert found["pricePerHour"]["with"] > 0
    text = run(*arguments, "--without", "nodepool/default").stdout
    assert "Nodes whose removal is blocked: 2." in text
    assert "Unschedulable pods" not in text


def test_without_option_fails_for_unknown_object(cluster: list[str]) -> None:
    done = run(*cluster, "--without", "nodepool/defualt")
    assert done.exit_code != 0
    assert "nodepool/defualt: there is no such object" in done.stderr


def test_launching_instance_of_type_missing_from_catalog_does_not_break_forecast(tmp_path: Path) -> None:
    coming = claim("coming", "aws:///eu-west-1a/i-coming")
    coming["metadata"]["labels"]["node.kubernetes.io/instance-type"] = "gone.large"
    coming["status"] |= {"allocatable": {"cpu": "2", "memory": "8Gi", "pods": "110"}}
    coming["status"]["conditions"] = [c for c in coming["status"]["conditions"] if c["type"] == "Launched"]
    arguments = world(tmp_path, pool(), coming, pod("new"))
    assert json.loads(run(*arguments, "-o", "json").stdout)["placements"] == {"default/new": {"nodeClaim": "coming"}}
    assert changed(arguments, tmp_path, pool())["added"] == []


def test_the_pods_of_a_deleted_node_get_a_new_one(cluster: list[str], tmp_path: Path) -> None:
    found = changed(cluster, tmp_path, options=("--without", "node/i-one"))
    assert [(event["action"], event["pods"]) for event in found["added"]] == [("launch", ["default/web-one"])]
    assert found["podsMoved"] == {"without": 0, "with": 1}


def test_removing_fixed_node_reports_rescheduled_pods_and_lost_bare_pod(tmp_path: Path) -> None:
    fixed = [node(name, None) | {"metadata": {"name": name}} for name in ("old", "other")]
    agent = running("agent", "old")
    agent["metadata"]["ownerReferences"][0]["kind"] = "DaemonSet"
    arguments = world(tmp_path, pool(), *fixed, running("web", "old"), agent, pod("bare", nodeName="old"))
    done = run(*arguments, "--without", "node/old", "--detailed-exitcode")
    assert done.exit_code == 2
    assert "The edits launch 0 nodes and disrupt 0. Evicted pods: 1 with the edits, 0 without." in done.stdout
    assert "Pod/bare: is lost" in done.stderr
    assert "joinery replace --dry-run old" in done.stderr


def test_subnet_selector_edit_is_reported_as_impossible_to_forecast(cluster: list[str], tmp_path: Path) -> None:
    edit = written(tmp_path, "edit.json", node_class(subnetSelectorTerms=[{"id": "subnet-1"}]))
    done = run(*cluster, "--with", edit, "--detailed-exitcode")
    assert done.exit_code == 2
    assert done.stdout.startswith(
        "Cannot tell what the edits change: the subnets that the edited manifests select were not looked up in EC2."
    )
