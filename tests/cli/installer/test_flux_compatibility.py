"""Flux applies the directory for Git with every manifest in it, and its other Kustomizations keep working.

``flux_build`` follows two rules of Flux's source:

* One pattern in any .sourceignore replaces the default exclusions. See `SourceIgnoreFilter`:
  https://github.com/fluxcd/source-controller/blob/1d3236420d48e100b9e8a032a8c9a6a26015afcc/internal/controller/storage.go
* Without a kustomization.yaml, every YAML file below the path must be a manifest. See `generateKustomization`:
  https://github.com/fluxcd/pkg/blob/0180cac2f8505fea33c335801efe459aeee44841/kustomize/kustomize_generator.go
  A List stands for its items. See `inlineAnyEmbeddedLists`:
  https://github.com/kubernetes-sigs/kustomize/blob/01639bc019787e4018f79999a3012d161b08cfdd/api/resource/factory.go
"""

import codecs
import shutil
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner

from agent.cli import root
from agent.cli.file_arguments import expand_directories
from agent.cli.installer.flux_compatibility import prepare_for_flux, with_empty_list
from agent.cli.installer.git_directory_writer import GitDirectory
from agent.manifests import load_documents
from agent.manifests.yaml_documents import EMPTY_LIST
from agent.settings import load, read_document

FOLDER_OF_0_13_0 = Path(__file__).parents[2] / "released/9a71c851/git-folder"
DEFAULT_EXCLUSIONS = {".sops.yaml", ".gitlab-ci.yml"}
OVERLAY = "apiVersion: karpenter.sh/v1alpha1\nkind: NodeOverlay\nmetadata: {name: prices}\n"


class BuildFailedError(Exception):
    pass


def files_excluded_by_flux(repository: Path) -> set[Path]:
    excluded = set()
    for ignore_file in repository.rglob(".sourceignore"):
        for line in ignore_file.read_text().splitlines():
            if line and not line.startswith("#"):
                excluded.add(ignore_file.parent / line.removeprefix("/"))
    return excluded or {path for path in repository.rglob("*") if path.name in DEFAULT_EXCLUSIONS}


def flux_build(repository: Path, directory: str) -> set[str]:
    """Return the kinds that Flux applies from a directory of the repository."""
    assert not list(repository.rglob("kustomization.y*ml")), "Flux would prune the manifests that it does not list"
    kinds = set()
    for path in set((repository / directory).rglob("*.y*ml")) - files_excluded_by_flux(repository):
        for document in filter(None, yaml.safe_load_all(path.read_bytes())):
            is_list = document.get("kind") == "List" and "items" in document
            for manifest in document["items"] if is_list else [document]:
                if not (manifest.get("kind") and manifest.get("metadata", {}).get("name")):
                    raise BuildFailedError(path.name)
                kinds.add(manifest["kind"])
    return kinds


@pytest.fixture
def repository(tmp_path):
    """A repository with the directory that 0.13.0 wrote, and with an application that uses SOPS."""
    shutil.copytree(FOLDER_OF_0_13_0, tmp_path / "joinery")
    (tmp_path / "apps").mkdir()
    (tmp_path / "apps/.sops.yaml").write_text("creation_rules: []\n")
    (tmp_path / "apps/shop.yaml").write_text("apiVersion: v1\nkind: Namespace\nmetadata: {name: shop}\n")
    return tmp_path


def upgrade(repository: Path) -> list[str]:
    notes = []
    prepare_for_flux(GitDirectory(repository / "joinery"), notes)
    return notes


def test_an_upgrade_repairs_the_kustomization_that_our_sourceignore_broke(repository):
    with pytest.raises(BuildFailedError, match=r"\.sops\.yaml"):
        flux_build(repository, "apps")
    [note] = upgrade(repository)
    assert ".sourceignore was deleted" in note
    assert flux_build(repository, "apps") == {"Namespace"}
    assert upgrade(repository) == []


def test_flux_applies_the_pools_and_a_manifest_that_a_user_adds_later(repository):
    (repository / "joinery/.sourceignore").unlink()
    with pytest.raises(BuildFailedError, match=r"agent\.yaml"):
        flux_build(repository, "joinery")
    upgrade(repository)
    (repository / "joinery/overlay.yaml").write_text(OVERLAY)
    assert flux_build(repository, "joinery") == {"NodePool", "EC2NodeClass", "NodeOverlay"}


def test_rollback_steps_restore_the_directory_that_0_13_0_reads(repository):
    """The changelog says to delete three lines. The earlier installer then writes its .sourceignore again."""
    upgrade(repository)
    settings_file = repository / "joinery/agent.yaml"
    lines = settings_file.read_text().splitlines(keepends=True)
    settings_file.write_text("".join(line for line in lines if not line.startswith(("apiVersion", "kind", "items"))))

    released = (FOLDER_OF_0_13_0 / "agent.yaml").read_text()
    assert settings_file.read_text().startswith(released)
    assert yaml.safe_load(settings_file.read_text()) == yaml.safe_load(released)
    for name in ("pools.yaml", "hosts"):
        assert (repository / "joinery" / name).read_bytes() == (FOLDER_OF_0_13_0 / name).read_bytes()


def test_an_edited_sourceignore_is_kept(repository):
    ignore_file = repository / "joinery/.sourceignore"
    edited = ignore_file.read_text() + "/draft.yaml\n"
    ignore_file.write_text(edited)
    [note] = upgrade(repository)
    assert "was edited, so Joinery did not delete it" in note
    assert ignore_file.read_text() == edited


def test_a_checkout_with_windows_line_ends_and_utf_16_upgrades(repository):
    settings_file = repository / "joinery/agent.yaml"
    ignore_file = repository / "joinery/.sourceignore"
    before = load(str(settings_file))
    settings_file.write_bytes(codecs.BOM_UTF16_LE + settings_file.read_text().replace("\n", "\r\n").encode("utf-16-le"))
    ignore_file.write_bytes(ignore_file.read_bytes().replace(b"\n", b"\r\n"))
    upgrade(repository)
    assert load(str(settings_file)) == before
    assert not ignore_file.exists()


def test_symlinked_settings_file_remains_a_symlink_after_upgrade(repository):
    link = repository / "joinery/agent.yaml"
    link.symlink_to(link.rename(repository / "shared.yaml"))
    upgrade(repository)
    assert link.is_symlink()
    assert flux_build(repository, "joinery") == {"NodePool", "EC2NodeClass"}


@pytest.mark.parametrize(
    "text",
    [
        "# ours\nclusterName: team  # für uns\nmaxNodes: 3\n# maxNodes: 9\n",
        "clusterName: team\r\nmaxNodes: 3\r\n",
        "clusterName: team\nmaxNodes: 3",
        "---\n  clusterName: team\n  maxNodes: 3\n...\n",
        "clusterName: team\ntoken:\n  ttlSeconds: 3600\n",
        "clusterName: team\n---\n",
        '# ours\n{"clusterName": "team", "maxNodes": 3}\n',
        '{"clusterName": "team", "maxNodes": 3}',
    ],
)
def test_any_style_of_yaml_keeps_its_settings_and_its_characters(text, tmp_path):
    settings = next(yaml.safe_load_all(text))
    new_text = with_empty_list(text)
    assert next(yaml.safe_load_all(new_text)) == settings | EMPTY_LIST
    remaining_characters = iter(new_text)
    assert all(character in remaining_characters for character in text)
    assert with_empty_list(new_text) == new_text
    (tmp_path / "agent.yaml").write_text(new_text)
    assert read_document(str(tmp_path / "agent.yaml")) == settings


def test_sourceignore_is_kept_if_adding_list_fields_would_change_a_setting(repository):
    (repository / "joinery/agent.yaml").write_text("clusterName: |\n  team")
    [note] = upgrade(repository)
    assert "add these fields" in note
    assert flux_build(repository, "joinery") == {"NodePool", "EC2NodeClass"}


@pytest.mark.parametrize("text", ["", "# only a comment\n", "---\n", "- a list\n"])
def test_settings_file_without_a_mapping_is_kept_and_gets_a_note(text, tmp_path):
    settings_path = tmp_path / "joinery/agent.yaml"
    settings_path.parent.mkdir()
    settings_path.write_text(text)
    [note] = upgrade(tmp_path)
    assert "add these fields" in note
    assert settings_path.read_text() == text


def test_commands_that_read_directory_still_recognize_settings_file(repository):
    upgrade(repository)
    folder = repository / "joinery"
    assert expand_directories([str(folder)]) == (str(folder / "pools.yaml"),)
    assert CliRunner().invoke(root, ["check", "-f", str(folder)]).exit_code == 0
    with (folder / "agent.yaml").open("a") as settings_file:
        settings_file.write("maxNode: 3\n")
    result = CliRunner().invoke(root, ["check", "-f", str(folder)])
    assert (result.exit_code, "maxNodes" in result.output) == (1, True)


def test_an_empty_list_from_kubectl_is_still_a_list():
    loaded = load_documents("apiVersion: v1\nitems: []\nkind: List\nmetadata: {resourceVersion: ''}\n", "pods.yaml")
    assert (loaded.has_list, loaded.documents) == (True, ())
