"""`joinery try` as a process of its own, so that a test can do something while it runs."""

import re
import socket
import subprocess
from collections.abc import Mapping
from pathlib import Path

from agent.sim.daemon_process import JOINERY_COMMAND
from tests.real.cluster.processes import PATIENCE, wait_until

WHOLE = [
    "request",
    "boot",
    "packages",
    "join",
    "ready",
    "pod",
    "daemonsets",
    "service",
    "dns",
    "peer",
    "pull",
    "give back",
]


def free_address() -> str:
    """Return an address of loopback at which nobody listens."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return f"127.0.0.1:{probe.getsockname()[1]}"


class Trying:
    """One run, which writes its files to `folder`."""

    def __init__(
        self, folder: Path, environment: Mapping[str, str], *words: str, stdin: int = subprocess.DEVNULL
    ) -> None:
        self.folder = folder
        with (folder / "said").open("wb") as said:
            self.process = subprocess.Popen(
                [*JOINERY_COMMAND, "try", *words], cwd=folder, env=environment, stdin=stdin, stdout=said, stderr=said
            )

    @property
    def said(self) -> str:
        return (self.folder / "said").read_text()

    def rows(self, mark: str) -> list[str]:
        """Return the steps that are marked "ok" or "fail"."""
        return re.findall(rf"^{mark} +([a-z]+(?: back)?) +(?:-|\d+ s)  ", self.said, re.MULTILINE)

    def until(self, text: str) -> None:
        wait_until(text, lambda: text in self.said or self.process.poll() is not None)
        assert text in self.said, self.said

    def end(self, patience: float = 4 * PATIENCE) -> int:
        """Wait for the end, and return the exit code."""
        try:
            code = self.process.wait(patience)
        finally:
            self.process.kill()
        print(self.said)
        assert "Traceback" not in self.said
        return code

    def fails_at(self, step: str) -> str:
        """Assert that exactly this step has failed and the machine was given back. Returns what was said."""
        assert self.end() == 1
        assert self.rows("fail") == [step]
        assert self.rows("ok") == [*WHOLE[: WHOLE.index(step)], "give back"]
        [report] = self.folder.glob("joinery-try-*.json")
        assert f"attach {report}" in self.said
        return self.said
