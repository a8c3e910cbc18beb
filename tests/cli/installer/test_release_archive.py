"""The wheel that a running Joinery builds from its own files."""

import io
import shutil
import subprocess
import sys
import tarfile
import tomllib
import zipfile
from importlib.metadata import PathDistribution

import pytest

from agent import __version__
from agent.cli.installer.release_archive import WHEEL_NAME, build_archive, build_wheel
from tests.docs.pages import ROOT

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())


@pytest.fixture(scope="module")
def wheel():
    return build_wheel()


def test_wheel_built_from_clone_runs_and_rebuilds_identically_once_installed(wheel, tmp_path):
    zipfile.ZipFile(io.BytesIO(wheel)).extractall(tmp_path)

    said = subprocess.check_output([sys.executable, "-m", "agent", "--version"], cwd=tmp_path, text=True)

    assert __version__ in said
    assert build_wheel(tmp_path / "agent") == wheel
    installed = PathDistribution(next(tmp_path.glob("*.dist-info")))
    assert {point.name: point.value for point in installed.entry_points} == PROJECT["project"]["scripts"]
    assert (installed.name, installed.version) == (PROJECT["project"]["name"], __version__)


def test_terraform_and_editor_leftovers_are_excluded_from_wheel(tmp_path):
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    for name in ("a.yaml", "terraform.tfstate.backup", "own.tfvars", ".terraform/provider", ".a.yaml.swp"):
        (tmp_path / "examples" / name).parent.mkdir(exist_ok=True)
        (tmp_path / "examples" / name).touch()

    sent = zipfile.ZipFile(io.BytesIO(build_wheel(tmp_path / "agent"))).namelist()

    assert [name for name in sent if name.startswith("agent/")] == ["agent/examples/a.yaml"]


def test_archive_contains_every_file_that_installer_needs(wheel):
    with tarfile.open(fileobj=io.BytesIO(build_archive(wheel, {"agent.yaml": b""}))) as tar:
        found = set(tar.getnames())

    assert found >= {WHEEL_NAME, "install.sh", "requirements-runtime.lock", "systemd/joinery.service", "docs/README.md"}
    assert "agent.yaml" in found
