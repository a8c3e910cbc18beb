"""Opens files in another user's directory without following that user's symlinks.

Commands that run as root read the daemon's token and append to its history files, which are in directories that the
daemon's user owns. By replacing such a file with a symlink, that user could choose which file root reads or overwrites.

Usage: ``open(path, "rb", opener=symlink_safe_opener)``.
"""

import errno
import os
import stat
from pathlib import Path

_ROOT_UID = 0
_DEFAULT_MODE = 0o666
"""The mode of a new file before the umask is applied, as with the built-in ``open``."""


def is_owned_by_other_user(directory: Path) -> bool:
    """Return whether neither root nor the current user owns the directory. Raises ``OSError`` if it is missing."""
    return directory.stat().st_uid not in {_ROOT_UID, os.geteuid()}


def symlink_safe_opener(path: str | os.PathLike[str], flags: int) -> int:
    """Open a file and return its descriptor. Pass this function as the ``opener`` of ``open``.

    Raises ``OSError`` if the directory belongs to another user and the path is not a regular file. Only the file
    itself is checked: symlinks among its parent directories are followed.
    """
    directory = Path(path).parent
    is_untrusted = directory.exists() and is_owned_by_other_user(directory)
    if not is_untrusted:
        return os.open(path, flags, _DEFAULT_MODE)

    not_regular_error = OSError(errno.EINVAL, "it is a link or a pipe in another user's directory", os.fspath(path))
    try:
        # Without O_NONBLOCK, opening a pipe waits for its other end. The flag has no effect on a regular file.
        descriptor = os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK, _DEFAULT_MODE)
    except OSError as error:
        if error.errno == errno.ELOOP:  # how O_NOFOLLOW reports a symlink
            raise not_regular_error from error
        raise

    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise not_regular_error
    return descriptor
