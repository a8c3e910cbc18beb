"""Lets a decision check whether an EC2NodeClass's userData mentions a path, without having the userData.

Snapshots of the cluster are saved and attached to bug reports, and userData may contain secrets. So a snapshot has only
the digests of the paths, in ``NodeClass.user_data_paths``. To check a path, look for its ``digest_of_path`` there.
"""

import hashlib
import re
from typing import Final

_ABSOLUTE_PATH: Final = re.compile(r"(?<![\w./~-])(?:/[\w.@+-]+)+")
"""Matches an absolute path, but not the end of a relative path or of a URL."""


def digests_of_paths_in(user_data: str) -> tuple[str, ...]:
    """Return the sorted digests of the absolute paths in the text, and of all their parent directories."""
    digests: set[str] = set()
    for match in _ABSOLUTE_PATH.findall(user_data):
        # If the path is in a comment, a trailing period ends the sentence and is not part of it.
        path = match.rstrip(".")
        while path:
            digests.add(digest_of_path(path))
            path = path.rpartition("/")[0]
    return tuple(sorted(digests))


def digest_of_path(path: str) -> str:
    """Return a short digest of the path. A trailing slash makes no difference.

    Saved snapshots contain these digests, so with another algorithm their paths would no longer be found.
    """
    return hashlib.sha256(path.rstrip("/").encode()).hexdigest()[:12]
