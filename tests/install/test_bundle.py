"""The archive that installs Joinery on a control-plane node."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
PIP = """#!/bin/bash
[ "$1" != -c ] || exec "$REAL_PYTHON" "$@"
while [ "$#" -gt 0 ]; do case "$1" in
  wheel) made=joinery_agent-1.2.3-py3-none-any.whl ;;
  --python-version) made=own-$2.whl ;;
  -w | -d) mkdir -p "$2" && touch "$2/$made" ;;
esac; shift; done
"""
"""Builds and downloads nothing."""


def bundled(tmp_path: Path, *arguments: str) -> set[str]:
    """The files of the archive that a copy of the project makes."""
    (tmp_path / ".ci").mkdir(parents=True)
    for name in (".ci/bundle", ".ci/python", "install.sh", "requirements-runtime.lock", "LICENSE"):
        shutil.copy(ROOT / name, tmp_path / name)
    for name in ("docs", "systemd"):
        shutil.copytree(ROOT / name, tmp_path / name)
    (tmp_path / "python").write_text(PIP)
    (tmp_path / "python").chmod(0o755)
    environment = os.environ | {"PYTHON": str(tmp_path / "python"), "REAL_PYTHON": sys.executable}
    done = subprocess.run(
        ["bash", tmp_path / ".ci/bundle", *arguments], env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert "dist/joinery-1.2.3.tar.gz" in done.stdout
    (tmp_path / "unpacked").mkdir()
    subprocess.run(["tar", "-xzf", "../dist/joinery-1.2.3.tar.gz"], cwd=tmp_path / "unpacked", check=True)
    made = tmp_path / "unpacked/joinery-1.2.3"
    return {str(path.relative_to(made)) for path in made.rglob("*") if path.is_file()}


def test_the_archive_has_all_that_the_installer_wants(tmp_path: Path) -> None:
    found = bundled(tmp_path)
    assert {"install.sh", "requirements-runtime.lock", "joinery_agent-1.2.3-py3-none-any.whl"} <= found
    assert {"systemd/joinery.service", "docs/README.md"} <= found
    assert not any(name.startswith("wheels/") for name in found)


def test_an_offline_archive_has_the_packages_for_each_python(tmp_path: Path) -> None:
    found = bundled(tmp_path, "--offline")
    assert {name for name in found if name.startswith("wheels/")} == {f"wheels/own-3.{n}.whl" for n in range(11, 15)}
