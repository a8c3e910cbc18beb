"""A step's shell script patches the cluster and edits the pools file in the Git directory."""

import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from agent.cli.installer.git_directory_files import find_pools_file
from agent.cli.pools_file import plan_file_edits, read_pools_file
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.report.costs import step_script
from agent.report.costs.pool_changes import pool_changes
from tests.kube.install_server import InstallServer
from tests.report.costs.pools_file_helpers import CLASS, pools_yaml, step_that_changes_pools

STEPS = {name: step_that_changes_pools(name) for name in ("spot", "close", "declare")}
TEXT = pools_yaml(STEPS["spot"][0])
STAND_INS = 'kubectl() { echo "kubectl $*"; }\njoinery() { echo "joinery $*"; }\n'
PATHS = {"NodePool": api_paths.node_pools, "EC2NodeClass": api_paths.node_classes}
SHELLS = [shell for shell in ("sh", "bash", "zsh") if shutil.which(shell)]
EDIT_TO_COPY = "- key: karpenter.sh/capacity-type\n  operator: In\n  values:\n  - on-demand\n  - spot\n"


def with_spot(text):
    return text.replace('"on-demand"', '"on-demand", "spot"')


@pytest.fixture
def path(tmp_path):
    (tmp_path / "our $folder").mkdir()
    return tmp_path / "our $folder/pools.yaml"


@pytest.fixture
def script_for(tmp_path, path):
    """Return a function that saves the file, and returns a step's script."""
    server = InstallServer()

    def script(content, step_name="spot", in_cluster=TEXT):
        for manifest in yaml.safe_load_all(in_cluster + "\n"):
            server.store(PATHS[manifest["kind"]](manifest["metadata"]["name"]), manifest)
        path.write_bytes(content)
        report, step = STEPS[step_name]
        with KubeApi.from_kubeconfig(str(server.kubeconfig(tmp_path / "admin.conf"))) as api:
            file = plan_file_edits(path, pool_changes(report, step), api)
        return "\n".join(step_script.script(report, step, file))

    yield script
    server.close()


def run(script, shell="sh", env=None):
    """Run the script, which must succeed, and return its output."""
    program = shutil.which(shell)
    return subprocess.run(
        [program], input=STAND_INS + script, env=env, capture_output=True, text=True, check=True
    ).stdout


@pytest.mark.parametrize("shell", SHELLS)
@pytest.mark.parametrize(("encoding", "newline"), [("utf-8", "\n"), ("utf-8-sig", "\r\n")])
def test_a_step_patches_the_cluster_edits_one_value_and_can_be_run_again(script_for, path, shell, encoding, newline):
    script = script_for(TEXT.replace("\n", newline).encode(encoding))
    path.chmod(0o600)

    for _ in range(2):
        output = run(script, shell)
        assert output.startswith("kubectl patch nodepool workers --type json ")
        assert "Copy this edit" not in output
        assert path.read_bytes() == with_spot(TEXT).replace("\n", newline).encode(encoding)
    assert "kubectl apply" not in script
    assert (list(path.parent.iterdir()), path.stat().st_mode & 0o777) == ([path], 0o600)


@pytest.mark.parametrize("shell", SHELLS)
def test_new_lines_follow_a_last_line_without_a_newline_and_get_the_files_line_ending(script_for, path, shell):
    run(script_for(TEXT.replace("\n", "\r\n").encode(), "declare"), shell)

    text = path.read_bytes().decode()
    assert text.startswith(TEXT.replace("\n", "\r\n") + "\r\n    kubelet:\r\n")
    assert text.count("\n") == text.count("\r\n")


@pytest.mark.parametrize("step_name", STEPS)
@pytest.mark.parametrize(
    "text",
    [
        pytest.param(TEXT, id="no final newline"),
        pytest.param(yaml.safe_dump_all(yaml.safe_load_all(TEXT), default_flow_style=True, width=999), id="one line"),
    ],
)
def test_nothing_of_the_file_is_copied_into_the_script(script_for, step_name, text):
    script = script_for(f"# Ours\n{text}".encode(), step_name)

    assert "edit_pools" in script
    assert not [word for word in ("hunter2", "echo done", "Jürgen", "ubuntu") if word in script]


def test_the_file_is_edited_with_only_shasum_as_on_macos(script_for, path, tmp_path):
    programs = tmp_path / "bin"
    programs.mkdir()
    for name in ("shasum", "cat", "cp", "grep", "head", "mv", "rm", "tail"):
        (programs / name).symlink_to(shutil.which(name))

    run(script_for(TEXT.encode()), env={"PATH": str(programs)})

    assert path.read_text() == with_spot(TEXT)


@pytest.mark.parametrize(
    "text",
    [
        pytest.param(TEXT.replace("hunter2", "${PASSWORD}"), id="a variable in userData"),
        pytest.param(TEXT.replace("- t3  #", "- ${FAMILY}  #"), id="a variable in another requirement"),
        pytest.param(TEXT.replace("- {key: kubernetes.io/arch", "# {"), id="an overlay adds a requirement"),
        pytest.param(TEXT.replace("ubuntu@24.04", "ubuntu@22.04"), id="an edit that is not applied"),
    ],
)
def test_other_differences_between_file_and_cluster_are_preserved(script_for, path, text):
    run(script_for(text.encode()))

    assert path.read_text() == with_spot(text)


@pytest.mark.parametrize("shell", SHELLS)
@pytest.mark.parametrize("later_text", [TEXT.replace("Jürgen", "Jürgan"), f"# New\n{TEXT}", None])
def test_file_changed_or_deleted_since_is_not_edited_and_the_edit_is_printed(script_for, path, shell, later_text):
    script = script_for(TEXT.encode())
    path.unlink()
    if later_text is not None:
        path.write_text(later_text)

    output = run(script, shell)

    assert [file.read_text() for file in path.parent.iterdir()] == ([later_text] if later_text else [])
    assert output.startswith("kubectl patch nodepool workers ")
    assert f"{path} was not edited" in output
    assert EDIT_TO_COPY in output
    assert output.endswith("joinery replace a\n")


def test_symlink_is_kept_and_its_target_is_edited(script_for, path, tmp_path):
    path.symlink_to(tmp_path / "target.yaml")

    run(script_for(TEXT.encode()))

    assert (path.is_symlink(), path.read_text()) == (True, with_spot(TEXT))


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (TEXT.replace('"on-demand"', '"${CAPACITY_TYPE}"').encode(), "their values differ from the cluster's"),
        (CLASS.encode(), "the file lacks the fields to change"),
        (TEXT.encode("utf-16"), "it is not UTF-8"),
        (TEXT.replace("    name: workers", "\tname: workers").encode(), "it is not a valid manifest file"),
        (TEXT.replace('["on-demand"]}', '&types ["on-demand"]}\n            other: *types').encode(), "anchors"),
    ],
)
def test_if_the_file_cannot_be_edited_the_cluster_is_patched_and_the_edit_is_printed(script_for, path, content, cause):
    script = script_for(content)

    output = run(script)

    assert cause in " ".join(script.replace("#", "").split())
    assert path.read_bytes() == content
    assert output.startswith("kubectl patch nodepool workers ")
    assert EDIT_TO_COPY in output


def test_a_field_that_an_overlay_sets_is_not_written_into_the_file(script_for, path):
    with_overlay = TEXT.replace(
        "    instanceProfile", "    kubelet: {systemReserved: {memory: 1Mi}}\n    instanceProfile"
    )

    output = run(script_for(TEXT.encode(), "declare", in_cluster=with_overlay))

    assert path.read_text() == TEXT
    assert "# In EC2NodeClass default, set:" in output


def test_without_git_directory_cluster_is_patched_and_the_edit_is_printed():
    output = run("\n".join(step_script.script(*STEPS["spot"])))

    assert output.startswith("kubectl patch nodepool workers ")
    assert EDIT_TO_COPY in output


def test_patches_survive_flux_but_closing_hours_that_are_in_git_can_be_reverted_there(script_for):
    def has_own_field_manager(script):
        return run(script).splitlines()[0].endswith(" --field-manager=joinery")

    assert has_own_field_manager(script_for(TEXT.encode(), "spot"))
    assert has_own_field_manager(script_for(TEXT.encode(), "declare"))
    assert has_own_field_manager(script_for(CLASS.encode(), "close"))
    assert not has_own_field_manager(script_for(TEXT.encode(), "close"))


def test_git_directory_of_another_cluster_is_not_edited(path):
    path.write_text(TEXT)
    path.with_name("agent.yaml").write_text("# cluster-uid: staging\n")

    assert (find_pools_file(path.parent, "staging"), find_pools_file(path.parent, "production")) == (path, None)


def test_a_file_that_0_12_0_wrote_is_read():
    assert read_pools_file(Path(__file__).parents[1] / "released/b58ee012/git-folder/pools.yaml")
