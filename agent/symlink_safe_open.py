"""Opens files in a folder of another user, such as the daemon's, without following that user's links.

Root's commands read the daemon's token and append to its records. A link in their place would let the daemon's user
choose which of root's files is read or overwritten.
"""

import errno
import os
import stat
from pathlib import Path


def is_foreign(folder: Path) -> bool:
    """Return whether the folder belongs to neither root nor the current user. Raises ``OSError`` if it is missing."""
    return folder.stat().st_uid not in {0, os.geteuid()}


def open_no_foreign_link(path: str | os.PathLike[str], flags: int) -> int:
    """Open a file and return its descriptor, as the ``opener`` of ``open``.

    Raises ``OSError`` if the folder is another user's, and the path is no regular file.
    """
    folder = Path(path).parent
    if not (folder.exists() and is_foreign(folder)):
        return os.open(path, flags, 0o666)
    refusal = OSError(errno.EINVAL, "it is a link or a pipe in the folder of another user", os.fspath(path))
    try:
        # Without O_NONBLOCK, opening a pipe waits for its other end. The flag means nothing to a regular file.
        descriptor = os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o666)
    except OSError as error:
        if error.errno == errno.ELOOP:
            raise refusal from error
        raise
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise refusal
    return descriptor
