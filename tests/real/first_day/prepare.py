"""Fetches and builds what these tests need beside real nodes. The tests themselves have no network."""

import subprocess
import sys
from functools import cache
from pathlib import Path

from agent import __version__
from tests.real.machine import image
from tests.real.nodes import flannel, images
from tests.real.nodes.commands import run

WHEEL = images.ROOT / f"dist/joinery_agent-{__version__}-py3-none-any.whl"
UBUNTU = "ubuntu-24.04"
_LOCK = images.ROOT / "requirements-runtime.lock"


@cache
def terraform_tools() -> Path:
    """Return the folder with Terraform (`bin`) and its providers (`plugins`)."""
    return Path(subprocess.check_output([images.ROOT / "tests/real/terraform/fetch.sh"], text=True).strip())


@images.cached(_LOCK.read_text())
def ubuntu_wheels(folder: Path) -> None:
    """Download what install.sh takes from a package index, for the Python of Ubuntu 24.04."""
    target = ("--python-version=3.12", "--platform=manylinux_2_28_x86_64", "--platform=manylinux2014_x86_64")
    pip = (images.python_packages() / "venv/bin/python", "-m", "pip")
    run(*pip, "download", "--no-deps", "--only-binary=:all:", *target, "--require-hashes", "-r", _LOCK, "-d", folder)


if __name__ == "__main__":
    terraform_tools()
    images.apt_repository(images.KUBERNETES)
    if sys.argv[1:] == ["--machine"]:
        ubuntu_wheels()
        flannel.flannel_images()
        image.ensure(UBUNTU, with_ecr=False)
