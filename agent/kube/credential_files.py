"""Reads and writes files that only their owner may read, or its group too. Writes are atomic."""

import errno
import os
import secrets
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from agent.model.reasons import system_reason

_REASONS: Final = {
    errno.ENOSPC: "no space is left on the file system",
    errno.EDQUOT: "the disk quota is used up",
    errno.EROFS: "the file system is read-only",
    errno.EACCES: "permission denied; run this as root",
    errno.EPERM: "operation not permitted; run this as root",
    errno.ENOENT: "the folder does not exist",
}


class FileError(Exception):
    """A file could not be read or written. The message names the file and the reason; the old content is kept."""


class Owner(msgspec.Struct, frozen=True):
    """A numeric user ID and group ID."""

    uid: int
    gid: int


def read_private(path: Path) -> str | None:
    """Return the file's content, or None if it does not exist. Raises ``FileError`` if it cannot be opened.

    A symbolic link is refused, because root reads these files in the folder of a less trusted user. A pipe
    reads as empty.
    """
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise FileError(f"{path} cannot be read: {_reason(error)}") from error
    with os.fdopen(descriptor, encoding="utf-8", errors="replace") as file:
        return file.read()


def write_private(path: Path, text: str, owner: Owner, mode: int = 0o600) -> None:
    """Replace the file atomically with one of this mode. On failure, raises ``FileError`` and keeps the old file."""
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(8)}")
    try:
        _create_file(temporary, text, owner, mode)
        temporary.replace(path)
        _sync_folder(path.parent)
    except OSError as error:
        with suppress(OSError):
            temporary.unlink()
        raise FileError(f"{path} could not be written: {_reason(error)}. Its previous content was kept") from error


def _create_file(temporary: Path, text: str, owner: Owner, mode: int) -> None:
    """Create a new file with this owner and mode, and flush the text to disk."""
    # O_EXCL refuses a link that somebody put there first (open(2)).
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    with os.fdopen(descriptor, "w", encoding="utf-8") as file:
        # Changing the owner is a privilege that the daemon, which owns its files already, does not have.
        status = os.fstat(file.fileno())
        if (status.st_uid, status.st_gid) != (owner.uid, owner.gid):
            os.fchown(file.fileno(), owner.uid, owner.gid)
        os.fchmod(file.fileno(), mode)
        file.write(text)
        file.flush()
        os.fsync(file.fileno())


def _sync_folder(folder: Path) -> None:
    """Flush the folder's entries to disk, so that a rename survives a crash."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _reason(error: OSError) -> str:
    return _REASONS.get(error.errno or 0, system_reason(error))
