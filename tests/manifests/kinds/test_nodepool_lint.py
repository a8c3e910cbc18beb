"""Mistakes that the API server would accept, or reject for the wrong reason, get their cause and a fix."""

import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from agent.cli import root
from agent.manifests import parse_node_class, parse_node_pool
from agent.model import names
from tests.manifests import cases
from tests.manifests.cases import CLASS, OVERLAY, changed

REQUIREMENT = "spec.template.spec.requirements.0"
ON_DEMAND = {"key": names.CAPACITY_TYPE, "operator": "In", "values": ["on-demand"]}
POOL = changed(
    cases.POOL,
    ("spec.template.spec.requirements", [*cases.POOL["spec"]["template"]["spec"]["requirements"], ON_DEMAND]),
)
LIMITED = changed(POOL, ("spec.limits", {"cpu": 8}))


def check(content: dict[str, Any] | str) -> Result:
    text = content if isinstance(content, str) else json.dumps(content)
    return CliRunner().invoke(root, ["check", "-f", "-"], input=text)


def requirement(label: str, operator: str, *values: str) -> dict[str, Any]:
    return {"key": f"karpenter.k8s.aws/instance-{label}", "operator": operator, "values": list(values)}


@pytest.mark.parametrize(
    ("limits", "cure"),
    [
        ({"CPU": 4}, "did you mean cpu?"),
        ({"vcpus": 4}, "did you mean cpu?"),
        ({"requests.memory": "4Gi"}, "did you mean memory?"),
        ({"memroy": "4Gi"}, "did you mean memory?"),
        ({"maxNodes": 4}, "did you mean nodes?"),
        ({"gpu": 4}, "did you mean nvidia.com/gpu?"),
        ({"nvidia.com/GPUs": 4}, "did you mean nvidia.com/gpu?"),
        ({"dollars": 4}, "one of cpu, memory, nodes"),
        ({"memory": 8}, "8 is 8 bytes (write 8Gi or 8Mi)"),
        ({"ephemeral-storage": "500m"}, "write 500Mi"),
        ({"cpu": "16Gi"}, "write a plain number, such as 16"),
    ],
)
def test_limit_with_an_unknown_resource_or_wrong_unit_is_an_error(limits: dict[str, Any], cure: str) -> None:
    done = check(changed(POOL, ("spec.limits", limits)))
    assert done.exit_code == 1
    assert cure in done.stderr


def test_limits_of_real_resources_pass() -> None:
    limits = {"cpu": "500m", "memory": 0, "nodes": 3, "pods": 99, "hugepages-2Mi": "1Gi", "nvidia.com/gpu.shared": 4}
    done = check(changed(POOL, ("spec.limits", limits | {"ephemeral-storage": 10**12})))
    assert (done.exit_code, done.stderr) == (0, "")


def test_stored_nodepool_with_an_unknown_limit_still_works_and_gets_a_warning() -> None:
    stored = changed(POOL, ("spec.limits", {"CPU": 4, "nodes": 2}), ("metadata.uid", "1234"))
    pool = parse_node_pool(stored)
    assert (pool.faults, pool.limits["nodes"]) == ((), 2)
    assert pool.notes == (
        "spec.limits.CPU: no node has this resource, so this limit has no effect (did you mean cpu?)",
    )
    done = check(stored)
    assert (done.exit_code, done.stderr) == (0, f"note: NodePool/pool in standard input: {pool.notes[0]}\n")


@pytest.mark.parametrize(
    ("wrong", "cure"),
    [
        (requirement("memory", "In", "2", "4"), "is in MiB: write 2048 for 2 GiB, 4096 for 4 GiB"),
        (requirement("memory", "Gt", "8"), "is in MiB: write 8192"),
        (requirement("gpu-memory", "Gte", "16"), "is in MiB: write 16384"),
        (requirement("network-bandwidth", "Gt", "10"), "is in Mbit/s: write 10000"),
    ],
)
def test_requirement_in_the_wrong_unit_is_an_error(wrong: dict[str, Any], cure: str) -> None:
    for obj in (changed(LIMITED, (REQUIREMENT, wrong)), changed(OVERLAY, ("spec.requirements.0", wrong))):
        done = check(obj)
        assert done.exit_code == 1
        assert cure in done.stderr


@pytest.mark.parametrize("right", [requirement("memory", "In", "512"), requirement("gpu-memory", "Gt", "0")])
def test_small_values_in_the_right_unit_pass(right: dict[str, Any]) -> None:
    assert check(changed(LIMITED, (REQUIREMENT, right))).exit_code == 0


def test_check_warns_of_a_pool_without_limits_or_architecture() -> None:
    done = check(changed(POOL, (REQUIREMENT, requirement("category", "In", "m"))))
    assert done.exit_code == 0
    assert "spec.limits: not set" in done.stderr
    assert "no architecture is set" in done.stderr
    assert check(changed(POOL, (REQUIREMENT, requirement("family", "In", "m7i")), ("spec.replicas", 2))).stderr == ""


def test_check_warns_that_a_nodepool_without_a_capacity_type_launches_spot() -> None:
    done = check(changed(LIMITED, ("spec.template.spec.requirements", [requirement("family", "In", "m7i")])))
    assert done.exit_code == 0
    assert "no capacity type is set, so Joinery launches spot instances" in " ".join(done.stderr.split())


@pytest.mark.parametrize(
    ("kubelet", "said"),
    [
        ({"systemReserved": {"memory": "512m"}}, "systemReserved.memory: 512m is 512 thousandths of a byte"),
        ({"kubeReserved": {"memory": 512}}, "kubeReserved.memory: needs a unit"),
        ({"kubeReserved": {"cpu": "100Mi"}}, "kubeReserved.cpu: 100Mi has a unit for bytes"),
        ({"evictionHard": {"memory.available": "100m"}}, "evictionHard[memory.available]: 100m is 100 thousandths"),
        ({"systemReserved": "512m"}, "spec.kubelet.systemReserved: must be"),
    ],
)
def test_reserve_in_the_wrong_unit_is_an_error(kubelet: dict[str, Any], said: str) -> None:
    done = check(changed(CLASS, ("spec.kubelet", kubelet)))
    assert done.exit_code == 1
    assert said in done.stderr


def test_reserves_in_the_right_unit_pass_and_a_stored_class_stays_usable_with_a_wrong_one() -> None:
    right = {"kubeReserved": {"cpu": "80m", "memory": "vcpus * 100", "pid": 1000, "ephemeral-storage": "0"}}
    right["evictionHard"] = {"memory.available": "5%", "nodefs.inodesFree": "1000"}
    assert check(changed(CLASS, ("spec.kubelet", right))).exit_code == 0
    parsed = parse_node_class(changed(CLASS, ("spec.kubelet", {"systemReserved": {"memory": "512m"}})))
    assert not parsed.faults
    assert "write 512Mi" in parsed.notes[-1]


@pytest.mark.parametrize("spelt", ["1.10", "010", "yes", "0x1F", "1_000"])
def test_a_value_that_needs_quotes_is_quoted_as_written(spelt: str) -> None:
    labels = {"version": "VALUE", "other": 1.1}
    text = json.dumps(changed(LIMITED, ("spec.template.metadata.labels", labels))).replace('"VALUE"', spelt)
    faults = check(text).stderr
    assert f'labels.version: must be a string (write "{spelt}")' in faults
    assert 'labels.other: must be a string (write "1.1")' in faults


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("My pools\napiVersion: v1\nkind: Pod\n", "line 1 is not YAML, but looks like a title"),
        ("# saved\n$ kubectl get nodepool -o yaml\n\napiVersion: v1\n", "line 2 is not YAML"),
        ("apiVersion: v1\nkind: Pod\n---\nThe class\n=========\napiVersion: v1\n", "line 4 is not YAML"),
        ("My pools\n---\n", "if this text is a title, put # before it"),
        ("apiVersion: v1\nkind: a: b\n", "line 2, column 8"),
        ("apiversion: karpenter.sh/v1\nkind: NodePool\n", "apiversion: unknown field (did you mean apiVersion?)"),
        ("apiVersion: karpenter.sh/v1\nKind: NodePool\n", "Kind: unknown field (did you mean kind?)"),
    ],
)
def test_malformed_start_of_a_document_is_reported_with_its_cause(text: str, cause: str) -> None:
    done = check(text)
    assert done.exit_code == 1
    assert cause in done.stderr


@pytest.mark.parametrize(
    ("kind", "spec", "fault"),
    [
        ("apps/v1, kind: Deployment", '{replicas: "3"}', "spec.replicas: must be an integer (write 3, without quotes)"),
        ("batch/v1, kind: Job", '{suspend: "true"}', "spec.suspend: must be true or false"),
        ("apps/v1, kind: StatefulSet", "{replicas: -1}", "spec.replicas: must be between 0 and 100000"),
        ("v1, kind: Pod", "{nodeSelector: {v: 1.10}, containers: [{name: a}]}", 'must be a string (write "1.10")'),
    ],
)
def test_plan_with_reports_the_same_errors_as_plan_f(tmp_path: Path, kind: str, spec: str, fault: str) -> None:
    (base := tmp_path / "base.json").write_text(json.dumps(POOL) + json.dumps(CLASS))
    (edit := tmp_path / "edit.yaml").write_text(f"{{apiVersion: {kind}, metadata: {{name: x}}, spec: {spec}}}")
    for option in ("-f", "--with"):
        done = CliRunner().invoke(root, ["plan", "-f", str(base), option, str(edit)])
        assert done.exit_code == 1
        assert fault in done.stderr
