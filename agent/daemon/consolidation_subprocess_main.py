"""The subprocess that searches for nodes to consolidate.

The search can take much time and memory, so ``consolidation_runner`` starts it as
`python -m agent.daemon.consolidation_subprocess_main`, with limited resources. The process reads a snapshot (the full
input of a decision) from stdin, and writes the result to stdout. It exits by itself if the daemon dies.
"""

import os
import resource
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from agent.core.consolidation.validation import extract_consolidation
from agent.core.decide import decide
from agent.model.inputs.snapshot import Snapshot

MEMORY_MIB: Final = 512
"""The memory limit of this process. 1,000 nodes with 30,000 pods take 110 MiB."""
_PARENT_CHECK_SECONDS: Final = 1.0
"""How often to check that the daemon is still running."""


def search(encoded_snapshot: bytes) -> bytes:
    """Run a full decision on a snapshot, and return only the consolidation in its plan.

    Input and result are MessagePack. Raises ``MemoryError`` if a part of the decision ran out of memory.
    """
    snapshot = msgspec.msgpack.decode(encoded_snapshot, type=Snapshot)
    # The daemon's own snapshots have the search turned off, and may carry an earlier search's result.
    snapshot = msgspec.structs.replace(snapshot, consolidate=True, search_result=None)
    plan = decide(snapshot, tolerant=True)
    # A tolerant decision records every exception as a bug, but reaching the memory limit is not one.
    if any(bug.error == MemoryError.__name__ for bug in plan.internal_errors):
        raise MemoryError
    return msgspec.msgpack.encode(extract_consolidation(snapshot, plan))


def main() -> None:
    """Limit this process's resources, then search the snapshot on stdin and write the result to stdout."""
    _limit_resources()
    try:
        result = search(sys.stdin.buffer.read())
    except MemoryError:
        # A traceback would need memory. ``consolidation_runner`` looks for this word.
        os.write(sys.stderr.fileno(), b"MemoryError\n")
        os._exit(1)
    sys.stdout.buffer.write(result)


def _limit_resources() -> None:
    """Limit this process's memory and lower its priority, so that it cannot starve the daemon.

    A limit that cannot be set is skipped. Also starts a thread that exits this process when the daemon dies.
    """
    threading.Thread(target=_exit_with_parent, args=(os.getppid(),), daemon=True).start()
    with suppress(OSError, ValueError):
        limit_bytes = MEMORY_MIB << 20
        resource.setrlimit(resource.RLIMIT_DATA, (limit_bytes, limit_bytes))
    with suppress(OSError):
        # If the host runs out of memory, Linux kills this process before any other.
        Path("/proc/self/oom_score_adj").write_text("1000")
    with suppress(OSError):
        os.nice(10)


def _exit_with_parent(daemon_pid: int) -> None:
    """Wait until the daemon has died, which gives this process a new parent. Then exit."""
    while os.getppid() == daemon_pid:
        time.sleep(_PARENT_CHECK_SECONDS)
    os._exit(1)


if __name__ == "__main__":
    main()
