"""`joinery plan` reserves memory for a node's system and warns if an EC2NodeClass or memory limit defeats that."""

from pathlib import Path
from typing import Any

import pytest
import yaml
from click.testing import CliRunner, Result

from agent.cli import root
from agent.model import names
from tests.cli.commands.plan_files_helpers import deployment

GENERAL = Path(__file__).parents[3] / "examples/general.yaml"


def plan(folder: Path, resources: dict[str, object], *, types: str = "", **spec: object) -> Result:
    """Plan one pod on t3, or on the named type. The class has no reserve, unless ``spec`` gives it one."""
    pool, node_class = yaml.safe_load_all(GENERAL.read_text())
    pool["spec"]["template"]["spec"]["requirements"] = [
        {
            "key": names.INSTANCE_TYPE if types else "karpenter.k8s.aws/instance-family",
            "operator": "In",
            "values": [types or "t3"],
        }
    ]
    node_class["spec"].pop("kubelet", None)
    node_class["spec"] |= spec
    web = deployment(resources)
    web["spec"]["replicas"] = 1
    (folder / "all.yaml").write_text(yaml.safe_dump_all([pool, node_class, web]))
    return CliRunner().invoke(root, ["plan", "-f", str(folder / "all.yaml")], catch_exceptions=False)


@pytest.mark.parametrize(
    ("spec", "bought", "is_noted"),
    [
        ({}, "t3.medium", False),
        ({"kubelet": {"systemReserved": {"cpu": "100m"}}}, "t3.medium", False),
        ({"kubelet": {"systemReserved": {"memory": "0"}}}, "t3.small", False),
        ({"kubelet": {"kubeReserved": {"memory": "1Mi"}}}, "t3.small", False),
        (
            {"amiFamily": "Custom", "amiSelectorTerms": [{"id": "ami-0123456789abcdef0"}], "userData": "#!/bin/sh"},
            "t3.small",
            True,
        ),
    ],
)
def test_system_memory_is_reserved_unless_nodeclass_sets_the_amount(
    tmp_path: Path, spec: dict[str, Any], bought: str, *, is_noted: bool
) -> None:
    done = plan(tmp_path, {"requests": {"cpu": "500m", "memory": "1790Mi"}}, **spec)
    assert (bought in done.stdout, "reserves no memory" in done.stderr) == (True, is_noted)


@pytest.mark.parametrize(
    ("kind", "memory", "is_told"),
    [("t3.small", "1700Mi", True), ("t3.nano", "100Mi", True), ("t3.small", "3Gi", False)],
)
def test_reason_names_system_reserve_if_only_that_makes_pod_unschedulable(
    tmp_path: Path, kind: str, memory: str, *, is_told: bool
) -> None:
    said = " ".join(plan(tmp_path, {"requests": {"memory": memory}}, types=kind).stdout.split())
    assert "allow larger types" in said or "relax the NodePool" in said
    assert ("a node reserves 612Mi for system processes (see kubelet.systemReserved" in said) == is_told


def test_container_whose_memory_limit_exceeds_its_new_instance_is_noted(tmp_path: Path) -> None:
    def notes(limit: str) -> str:
        return " ".join(plan(tmp_path, {"requests": {"memory": "1Gi"}, "limits": {"memory": limit}}).stderr.split())

    assert "has a memory limit of 4Gi, but its node's instance has only " in notes("4Gi")
    assert "memory limit" not in notes("1500Mi")
