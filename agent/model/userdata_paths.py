"""Tells whether a class's userData names a path, without keeping the userData.

Snapshots are saved and attached to bug reports, and userData may contain secrets. So the model has only digests.
"""

import hashlib
import re
from typing import Final

_ABSOLUTE_PATH: Final = re.compile(r"(?<![\w./~-])(?:/[\w.@+-]+)+")
"""Matches an absolute path, but not the end of a relative path or of a URL."""


def digests_of_paths_in(user_data: str) -> tuple[str, ...]:
    """Return the digests of the absolute paths in the text, and of the directories that contain them."""
    digests: set[str] = set()
    for match in _ABSOLUTE_PATH.findall(user_data):
        # In a comment, a period may end the sentence.
        path = match.rstrip(".")
        while path:
            digests.add(digest_of_path(path))
            path = path.rpartition("/")[0]
    return tuple(sorted(digests))


def digest_of_path(path: str) -> str:
    """Return a short digest of the path. A trailing slash makes no difference."""
    return hashlib.sha256(path.rstrip("/").encode()).hexdigest()[:12]
