"""Reads and writes credential files, such as the daemon's token, safely.

Root uses these files in a directory that belongs to the daemon's less trusted user, so symbolic links are not
followed. A write goes to a temporary file that is then renamed, so a reader never sees half a credential.
"""

import errno
import os
import secrets
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from agent.model.reasons import describe_os_error

_MESSAGE_BY_ERRNO: Final = {
    errno.ENOSPC: "no space is left on the file system",
    errno.EDQUOT: "the disk quota is used up",
    errno.EROFS: "the file system is read-only",
    errno.EACCES: "permission denied; run this as root",
    errno.EPERM: "operation not permitted; run this as root",
    errno.ENOENT: "the directory does not exist",
}


class FileError(Exception):
    """A file could not be read or written. The message names the file and the reason; the old content is kept."""


class FileOwner(msgspec.Struct, frozen=True):
    """A numeric user ID and group ID."""

    uid: int
    gid: int


def read_private(path: Path) -> str | None:
    """Return the file's content, or None if it does not exist. Raises ``FileError`` if it cannot be opened."""
    try:
        # The directory's owner may have replaced the file. O_NOFOLLOW rejects a symbolic link, and with O_NONBLOCK a
        # named pipe reads as empty instead of blocking.
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise FileError(f"{path} cannot be read: {_describe_error(error)}") from error
    with os.fdopen(descriptor, encoding="utf-8", errors="replace") as file:
        return file.read()


def write_private(path: Path, text: str, owner: FileOwner, mode: int = 0o600) -> None:
    """Replace the file atomically with one of this mode. On failure, raises ``FileError`` and keeps the old file."""
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(8)}")
    try:
        _create_file(temporary, text, owner, mode)
        temporary.replace(path)
        _sync_directory(path.parent)
    except OSError as error:
        with suppress(OSError):
            temporary.unlink()
        kept = ". Its previous content was kept" if os.path.lexists(path) else ""
        raise FileError(f"{path} could not be written: {_describe_error(error)}{kept}") from error


def _create_file(temporary: Path, text: str, owner: FileOwner, mode: int) -> None:
    """Create a new file with this owner and mode, and flush the text to disk."""
    # O_EXCL fails if somebody has already put a link at this path (see open(2)).
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    with os.fdopen(descriptor, "w", encoding="utf-8") as file:
        # Call fchown only if necessary. The daemon lacks that privilege, but already owns its files.
        status = os.fstat(file.fileno())
        if (status.st_uid, status.st_gid) != (owner.uid, owner.gid):
            os.fchown(file.fileno(), owner.uid, owner.gid)
        os.fchmod(file.fileno(), mode)
        file.write(text)
        file.flush()
        os.fsync(file.fileno())


def _sync_directory(directory: Path) -> None:
    """Flush the directory's entries to disk, so that a rename survives a crash."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _describe_error(error: OSError) -> str:
    return _MESSAGE_BY_ERRNO.get(error.errno or 0, describe_os_error(error))
