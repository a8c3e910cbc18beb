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
  --platform) made=own-$2.whl ;;
  --target) mkdir -p "$2/bin" && cp "${0%/*}/uv" "$2/bin" ;;
  -w | -d) mkdir -p "$2" && touch "$2/$made" ;;
esac; shift; done
"""
"""Builds and downloads nothing."""
UV = '#!/bin/bash\nmkdir -p "$UV_PYTHON_CACHE_DIR" && touch "$UV_PYTHON_CACHE_DIR/${@: -1}"\n'
LOCKS = {"requirements-runtime.lock", "requirements-uv.lock"}


def bundled(tmp_path: Path, *arguments: str) -> set[str]:
    """The files of the archive that a copy of the project makes."""
    (tmp_path / ".ci").mkdir(parents=True)
    for name in (".ci/bundle", ".ci/python", ".python-version", "install.sh", *LOCKS, "LICENSE"):
        shutil.copy(ROOT / name, tmp_path / name)
    for name in ("docs", "systemd"):
        shutil.copytree(ROOT / name, tmp_path / name)
    for name, text in (("python", PIP), ("uv", UV)):
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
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


def test_archive_contains_everything_that_the_installer_needs(tmp_path: Path) -> None:
    found = bundled(tmp_path)
    assert {"install.sh", *LOCKS, "joinery_agent-1.2.3-py3-none-any.whl"} <= found
    assert {"systemd/joinery.service", "docs/README.md"} <= found
    assert not any(name.startswith("offline/") for name in found)


def test_an_offline_archive_has_uv_python_and_the_packages_for_each_architecture(tmp_path: Path) -> None:
    found = bundled(tmp_path, "--offline", "x86_64", "aarch64")
    assert {name for name in found if name.startswith("offline/")} == {
        f"offline/{one}/{name}"
        for one in ("x86_64", "aarch64")
        for name in ("bin/uv", f"python/cpython-3.14-linux-{one}-gnu", f"wheels/own-manylinux2014_{one}.whl")
    }
