"""Reads user-supplied files with a size limit.

A mistyped path can name a disk image or a device such as /dev/zero, and reading that would use up all memory. These
functions raise ``OSError`` instead, so callers report it like any other unreadable file.
"""

import errno
import io
import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import IO, Final

MAX_FILE_BYTES: Final = 1 << 30
"""The default size limit: 1 GiB."""
_CHUNK_BYTES: Final = 1 << 20


def read_limited(path: Path) -> bytes:
    """Return a file's bytes. Raises ``OSError`` if it cannot be read, is a device, or is too large."""
    with path.open("rb") as file:
        return read_stream(file)


def read_stream(file: IO[bytes], max_bytes: int = MAX_FILE_BYTES) -> bytes:
    """Return the remaining bytes of an open file or pipe. Raises ``OSError`` as ``read_limited`` does."""
    check_size_limit(file, max_bytes)

    # The size of a pipe is not known in advance, so the limit is also checked while reading.
    content = io.BytesIO()
    while chunk := file.read(_CHUNK_BYTES):
        if content.tell() + len(chunk) > max_bytes:
            raise _too_large_error(max_bytes)
        content.write(chunk)
    return content.getvalue()


def check_size_limit(file: IO[bytes], max_bytes: int = MAX_FILE_BYTES) -> None:
    """Raise ``OSError`` if the open file is known to be too large, or is a device with content, such as /dev/zero."""
    with suppress(io.UnsupportedOperation):  # an in-memory stream has no file descriptor
        file_status = os.fstat(file.fileno())
        if file_status.st_size > max_bytes:
            raise _too_large_error(max_bytes)

        is_device = stat.S_ISCHR(file_status.st_mode) or stat.S_ISBLK(file_status.st_mode)
        # A terminal and /dev/null are devices too, but they are valid input.
        if is_device and not file.isatty() and file.read(1):
            raise OSError(errno.EINVAL, "it is a device, not a file")


def _too_large_error(max_bytes: int) -> OSError:
    max_mib = max_bytes >> 20
    return OSError(errno.EFBIG, f"it is too large: Joinery reads at most {max_mib:,} MiB of such a file")
