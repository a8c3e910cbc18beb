"""Loads the example manifests that ship with Joinery, for the sandbox, the demo and the tests."""

from importlib import resources
from pathlib import Path
from typing import Any

import yaml


def examples_directory() -> Path:
    """Return the directory of the examples. Raises ``FileNotFoundError`` if the installation has none."""
    in_installed_package = Path(str(resources.files("agent"))) / "examples"
    in_git_checkout = Path(__file__).resolve().parents[2] / "examples"
    for directory in (in_installed_package, in_git_checkout):
        if directory.is_dir():
            return directory
    raise FileNotFoundError("the package was installed without its examples; install it again")


def load_example(name: str) -> list[dict[str, Any]]:
    """Return the parsed YAML documents of an example file, such as ``general.yaml``. Empty ones are left out."""
    text = (examples_directory() / name).read_text("utf-8")
    return [document for document in yaml.safe_load_all(text) if document]
