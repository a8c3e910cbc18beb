"""Keeps the import paths of earlier releases working, for other people's programs. Joinery itself uses none of them.

``moved_modules`` has the table. The other modules hold what earlier releases had and today's code has no use for.
"""

import importlib
import importlib.util
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType

from agent.old_names.moved_modules import NEW_PATHS

_OLD_PATHS = {new: old for old, new in NEW_PATHS.items()}


def new_path(name: str) -> str | None:
    """Return today's path of a module that has moved, or None for any other module."""
    top, _, path = name.partition(".")
    if top != "agent":
        return None
    # If `package` has moved too, `from package import module` asks for the old module in the new package.
    package, _, module = path.rpartition(".")
    new = NEW_PATHS.get(path) or NEW_PATHS.get(f"{_OLD_PATHS.get(package)}.{module}")
    return None if new in {None, path} else f"agent.{new}"


class MovedModules:
    """The finder and loader that answers an old path with the module object of today's path.

    It must come before Python's own finders, which would load a module of a renamed package a second time.
    """

    def find_spec(self, name: str, _path: Sequence[str] | None, _target: ModuleType | None = None) -> ModuleSpec | None:
        """Return the spec of an old path, or None for any other."""
        new = new_path(name)
        real = importlib.util.find_spec(new) if new else None
        if real is None:
            return None
        spec = ModuleSpec(name, self, origin=real.origin, loader_state=real)  # type: ignore[arg-type]  # importlib.abc is slow to import
        spec.submodule_search_locations = real.submodule_search_locations
        return spec

    def create_module(self, _spec: ModuleSpec) -> None:
        """Let Python create the placeholder that ``exec_module`` replaces."""

    def exec_module(self, module: ModuleType) -> None:
        """Put today's module in the place of the placeholder."""
        assert module.__spec__ is not None
        sys.modules[module.__name__] = importlib.import_module(module.__spec__.loader_state.name)

    def get_code(self, name: str) -> CodeType:
        """Return the code of today's module, so that ``python -m`` takes an old path too."""
        spec = self.find_spec(name, None)
        assert spec is not None
        code: CodeType = spec.loader_state.loader.get_code(spec.loader_state.name)
        return code
