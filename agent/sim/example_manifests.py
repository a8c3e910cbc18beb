"""Finds the example manifests: inside the installed package, or beside it in a checkout."""

from importlib import resources
from pathlib import Path
from typing import Any

import yaml


def folder() -> Path:
    """Return the folder of the examples. Raises ``FileNotFoundError`` if the installation has none."""
    inside = Path(str(resources.files("agent"))) / "examples"
    beside = Path(__file__).resolve().parents[2] / "examples"
    found = next((place for place in (inside, beside) if place.is_dir()), None)
    if found is None:
        raise FileNotFoundError("the package was installed without its examples; install it again")
    return found


def example(name: str) -> list[dict[str, Any]]:
    """Return the parsed YAML documents of the named example file."""
    return [document for document in yaml.safe_load_all((folder() / name).read_text("utf-8")) if document]
