"""A directory's files without Kubernetes objects are skipped with a note, but invalid manifests are errors."""

import json

import pytest
from click.testing import CliRunner

from agent.cli import root
from agent.sim.example_manifests import load_example

UNRELATED = {
    "kustomization.yaml": "resources:\n- pool.json\npatches:\n- target: {kind: NodePool}\n",
    "kustomization.yml": "kind: Kustomization\nresources: [pool.json]\n",
    "cloudformation.yaml": "Resources:\n  Role:\n    Type: AWS::IAM::Role\n    Properties: {RoleName: !Sub '${A}'}\n",
    "Chart.yaml": "apiVersion: v2\nname: shop\nversion: 1.0.0\n",
    "policy.json": '{"Version": "2012-10-17", "Statement": []}',
    "playbook.yml": "- hosts: all\n",
    "empty.yaml": "# nothing yet\n",
}


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "pool.json").write_text(json.dumps({"kind": "List", "items": list(load_example("general.yaml"))}))
    return tmp_path


@pytest.mark.parametrize("command", ["plan", "check"])
def test_unrelated_files_do_not_stop_a_command(folder, command):
    for name, text in UNRELATED.items():
        (folder / name).write_text(text)

    result = CliRunner().invoke(root, [command, "-f", str(folder)])

    assert result.exit_code == 0, result.output
    assert f"files without Kubernetes objects are not read ({', '.join(sorted(UNRELATED))})" in result.stderr


@pytest.mark.parametrize(
    "text",
    [
        "kind: Deployment\nmetadata: {name: web}\n",
        "apiVersion: apps/v1\nkind: Deployment\nspec: [\n",
        '{"apiVersion": "apps/v1", "kind": "Deployment"',
        "  apiVersion: apps/v1\n  knid: Deployment\n  metadata: {name: web}\n",
    ],
)
def test_invalid_manifest_in_directory_still_fails_command(folder, text):
    (folder / "web.yaml").write_text(text)

    result = CliRunner().invoke(root, ["plan", "-f", str(folder)])

    assert (result.exit_code, f"{folder}/web.yaml" in result.stderr) == (1, True)


def test_explicitly_named_file_is_read_and_check_reads_settings_in_directory(folder):
    (folder / "values.yaml").write_text("replicas: 2\n")
    (folder / "team.yaml").write_text("clusterName: team\nregion: eu-west-1\nmaxNodes: many\n")

    assert CliRunner().invoke(root, ["plan", "-f", str(folder / "values.yaml")]).exit_code == 1
    assert "team.yaml: maxNodes" in CliRunner().invoke(root, ["check", "-f", str(folder)]).stderr
