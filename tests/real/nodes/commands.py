"""Runs commands, and work in the background."""

import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.real.cluster.processes import ClusterError

PATIENCE = 1200
"""Seconds after which a command or a wait has failed, also on a busy machine."""


def say(text: str) -> None:
    print(time.strftime("%T"), text, flush=True)


def run(*command: str | Path, stdin: str = "", cwd: Path | None = None) -> str:
    """Return a command's output. If it fails, the error has all that it has printed."""
    done = subprocess.run(command, input=stdin, cwd=cwd, capture_output=True, text=True, timeout=PATIENCE, check=False)
    if done.returncode:
        raise ClusterError(f"{' '.join(map(str, command))}: exit code {done.returncode}\n{done.stdout}{done.stderr}")
    return done.stdout


@contextmanager
def running(*command: str | Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a server until the block ends."""
    with subprocess.Popen(command) as server:
        try:
            yield server
        finally:
            server.kill()


@contextmanager
def every_second(step: Callable[[], None]) -> Iterator[threading.Thread]:
    """Call a function in a thread until the block ends. If it raises an error, the thread ends."""
    stopped = threading.Event()

    def repeat() -> None:
        while not stopped.wait(1):
            step()

    thread = threading.Thread(target=repeat, name=step.__qualname__)
    thread.start()
    try:
        yield thread
    finally:
        stopped.set()
        thread.join()
