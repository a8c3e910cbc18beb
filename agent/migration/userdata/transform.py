"""Defines what is done to the pieces of a userData, apart from the formats that contain them.

cloud-init and Ignition store scripts, files and settings in different ways, but these need the same changes. So
``cloud_init_parts`` and ``ignition_config`` only find the pieces, and pass each to a ``Transform``. ``conversion``
makes two passes: the first collects the scripts and files, and the second replaces them.
"""

from collections.abc import Callable
from typing import Any, Final

import msgspec

from agent.manifests.userdata_checks.shell_scripts import REMOVED_SECRET
from agent.migration.userdata.scripts_and_files import UserDataSource

PUBLIC_BINARY_SUFFIXES: Final = (".gpg", ".crt", ".cer")
"""The binary files that are not secret: the keys of package repositories, and certificates."""


class Transform(msgspec.Struct):
    """What one pass does to the pieces of userData, in any format.

    Both passes must call ``rewrite_source`` with equal sources, whatever the other fields are. The second pass looks
    them up, and raises ``KeyError`` for a source that the first has not seen.
    """

    rewrite_source: Callable[[UserDataSource], str]
    """Returns the new text of a script or file."""
    rewrite_settings: Callable[[dict[str, Any]], dict[str, Any]]
    """Returns a new mapping for the structured settings: everything that is neither a script nor a file."""
    runcmd_as_script: bool = False
    """Whether a cloud-config's ``runcmd`` becomes a script of its own. Only a script gets Joinery's token."""
    notes: list[str] = []
    """Collects the notes of this pass."""

    def rewrite_file(self, path: str, text: str | None) -> str | None:
        """Return a file's new text, or None if the file is binary and may stay. ``text`` is None for a binary file."""
        if text is not None:
            return self.rewrite_source(UserDataSource(path, text, origin=path))
        if path.endswith(PUBLIC_BINARY_SUFFIXES):
            return None
        return REMOVED_SECRET  # a binary file cannot be searched, and may be a key store or a keytab


def mapping_in(section: object, key: str) -> dict[str, Any]:
    """Return the mapping ``section[key]`` itself, not a copy, or an empty one if there is no such mapping."""
    table = section.get(key) if isinstance(section, dict) else None
    return table if isinstance(table, dict) else {}
