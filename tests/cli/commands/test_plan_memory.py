"""`joinery plan` leaves a node's system its memory, and says where a class or a limit does not."""

from pathlib import Path

import yaml
from click.testing import CliRunner, Result

from agent.cli import root
from tests.cli.commands.plan_files_helpers import deployment

GENERAL = Path(__file__).parents[3] / "examples/general.yaml"


def plan(folder: Path, resources: dict[str, object], *, reserves: bool = True) -> Result:
    pool, node_class = yaml.safe_load_all(GENERAL.read_text())
    pool["spec"]["template"]["spec"]["requirements"] = [
        {"key": "karpenter.k8s.aws/instance-family", "operator": "In", "values": ["t3"]}
    ]
    if not reserves:
        del node_class["spec"]["kubelet"]
    web = deployment(resources)
    web["spec"]["replicas"] = 1
    (folder / "all.yaml").write_text(yaml.safe_dump_all([pool, node_class, web]))
    return CliRunner().invoke(root, ["plan", "-f", str(folder / "all.yaml")], catch_exceptions=False)


def test_a_pod_that_would_leave_the_system_nothing_gets_a_larger_machine_or_a_note(tmp_path: Path) -> None:
    resources = {"requests": {"cpu": "500m", "memory": "1792Mi"}}
    careful, bare = plan(tmp_path, resources), plan(tmp_path, resources, reserves=False)
    assert ("t3.medium" in careful.stdout, "reserves no memory" in careful.stderr) == (True, False)
    assert "t3.small" in bare.stdout
    assert "spec.kubelet.systemReserved: {memory: 512Mi}" in " ".join(bare.stderr.split())


def test_a_container_is_named_whose_limit_exceeds_its_new_machine(tmp_path: Path) -> None:
    def notes(limit: str) -> str:
        return " ".join(plan(tmp_path, {"requests": {"memory": "1Gi"}, "limits": {"memory": limit}}).stderr.split())

    assert "has a memory limit of 4Gi, and its machine has " in notes("4Gi")
    assert "memory limit" not in notes("1500Mi")
