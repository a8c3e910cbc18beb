"""Keeps the names of earlier releases working after a function or class has moved to another module."""

import pkgutil
from typing import Any


def keep_old_names(module: dict[str, Any], **homes: str) -> None:
    """Make the module with these globals look up each old name at its new home, given as ``package.module:name``."""

    def look_up(name: str) -> Any:  # noqa: ANN401 - whatever has moved
        if name not in homes:
            raise AttributeError(f"module {module['__name__']!r} has no attribute {name!r}")
        return pkgutil.resolve_name(homes[name])

    module["__getattr__"] = look_up
