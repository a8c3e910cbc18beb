"""Fetches and builds what these tests need beside real nodes. The tests themselves have no network."""

import subprocess
import sys
from functools import cache
from pathlib import Path

from agent import __version__
from tests.real.machine import image
from tests.real.nodes import images

WHEEL = images.ROOT / f"dist/joinery_agent-{__version__}-py3-none-any.whl"
UBUNTU = "ubuntu-24.04"


@cache
def terraform_tools() -> Path:
    """Return the folder with Terraform (`bin`) and its providers (`plugins`)."""
    return Path(subprocess.check_output([images.ROOT / "tests/real/terraform/fetch.sh"], text=True).strip())


if __name__ == "__main__":
    terraform_tools()
    images.apt_repository(images.KUBERNETES)
    if sys.argv[1:] == ["--machine"]:
        image.ensure(UBUNTU, with_ecr=False)
