"""Limits the size of the files that people name, so that a wrong name cannot fill the memory."""

import errno
import io
import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import IO, Final

LARGEST_BYTES: Final = 1 << 30
_CHUNK_BYTES: Final = 1 << 20


def read_limited(path: Path) -> bytes:
    """Return a file's bytes. Raises ``OSError`` if it cannot be read, is a device, or is too large."""
    with path.open("rb") as file:
        return read_stream(file)


def read_stream(file: IO[bytes], most_bytes: int = LARGEST_BYTES) -> bytes:
    """Return the rest of an open file or pipe. Raises ``OSError`` as ``read_limited`` does."""
    refuse_too_large(file, most_bytes)
    read = io.BytesIO()
    while chunk := file.read(_CHUNK_BYTES):
        if read.tell() + len(chunk) > most_bytes:
            raise _too_large(most_bytes)
        read.write(chunk)
    return read.getvalue()


def refuse_too_large(file: IO[bytes], most_bytes: int = LARGEST_BYTES) -> None:
    """Raise ``OSError`` if the open file is known to be too large, or is a device with content, such as /dev/zero."""
    with suppress(io.UnsupportedOperation):  # it is in memory
        about = os.fstat(file.fileno())
        if about.st_size > most_bytes:
            raise _too_large(most_bytes)
        if (stat.S_ISCHR(about.st_mode) or stat.S_ISBLK(about.st_mode)) and not file.isatty() and file.read(1):
            raise OSError(errno.EINVAL, "it is a device, not a file")


def _too_large(most_bytes: int) -> OSError:
    return OSError(errno.EFBIG, f"it is larger than the limit of {most_bytes >> 20:,} MiB")
