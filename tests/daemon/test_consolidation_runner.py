"""The subprocess that searches for consolidations. The daemon keeps running whatever happens to it."""

import signal
import subprocess
import sys
import time
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

import msgspec
import pytest

from agent.core.consolidation.validation import extract_consolidation
from agent.core.decide import decide
from agent.daemon.consolidation_runner import (
    PAUSE_AFTER_FAILURE,
    PAUSE_FACTOR,
    REPEAT_UNCHANGED_AFTER,
    ConsolidationRunner,
    SearchFailed,
    SearchProcess,
    _describe_failure,
)
from agent.daemon.consolidation_subprocess_main import search
from agent.model.inputs.snapshot import Snapshot
from agent.model.plan import ConsolidationResult, Plan
from tests.build import NOW
from tests.core.consolidation.consolidation_helpers import scattered
from tests.core.disruption.rules_disruption_helpers import world

SOURCE = Path(__file__).parents[2]
FLEET = world(*scattered(1, ("t3.large", "t3.xlarge")))


def test_subprocess_finds_the_same_consolidation_as_an_in_process_decision() -> None:
    answer = msgspec.msgpack.decode(SearchProcess()(msgspec.msgpack.encode(FLEET)), type=ConsolidationResult)
    assert answer == extract_consolidation(FLEET, decide(FLEET))


def test_a_process_that_fails_says_why() -> None:
    with pytest.raises(SearchFailed, match="ValidationError"):
        SearchProcess()(b"no snapshot")


@pytest.mark.linux
def test_a_process_that_needs_too_much_memory_ends_and_says_so() -> None:
    code = "from agent.daemon import consolidation_subprocess_main as search; search.MEMORY_MIB = 1; search.main()"
    large = msgspec.msgpack.encode(FLEET) * 50
    done = subprocess.run([sys.executable, "-c", code], input=large, capture_output=True, cwd=SOURCE, check=False)
    assert (
        _describe_failure(done.returncode, done.stderr.decode())
        == "memory ran out in the process that looks for nodes to consolidate: either it reached its limit of 512 MiB, "
        "or the daemon's host or container is short of memory; check the free memory there"
    )


def test_stopping_daemon_terminates_the_subprocess_and_starts_no_other() -> None:
    process, large = SearchProcess(), msgspec.msgpack.encode(FLEET)
    with ThreadPoolExecutor(1) as pool:
        asked = pool.submit(process, large)
        while process._process is None:
            time.sleep(0.01)
        process.stop()
        error = asked.exception(timeout=30)
    assert error is None or "memory ran out" in str(error)
    assert process._process.returncode is not None
    with pytest.raises(SearchFailed, match="stopping"):
        process(large)


@pytest.mark.linux
def test_the_process_does_not_outlive_a_daemon_that_was_killed() -> None:
    """A process that would look for minutes, begun by one that is killed."""
    begun = (
        "import subprocess, sys, time\n"
        "code = 'from agent.daemon import consolidation_subprocess_main as search; search._limit_resources()'\n"
        "code += '; print(1, flush=True)\\nwhile True: pass'\n"
        "child = subprocess.Popen([sys.executable, '-c', code], stdout=subprocess.PIPE)\n"
        "child.stdout.readline(); print(child.pid, flush=True); time.sleep(600)\n"
    )
    with subprocess.Popen([sys.executable, "-c", begun], stdout=subprocess.PIPE, cwd=SOURCE) as daemon:
        assert daemon.stdout is not None
        child = int(daemon.stdout.readline())
        assert Path(f"/proc/{child}").exists()
        daemon.send_signal(signal.SIGKILL)
    while _runs(child):
        time.sleep(0.05)


def _runs(pid: int) -> bool:
    """Nobody may be there to reap it."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


class Now(Executor):
    """Does at once what it is given."""

    def submit(self, fn: Any, /, *args: Any, **kwargs: Any) -> Future[Any]:
        future = Future[Any]()
        try:
            future.set_result(fn(*args, **kwargs))
        except SearchFailed as error:
            future.set_exception(error)
        return future


class Daemon:
    """Cycles on a clock of its own."""

    def __init__(self, *answers: Exception | float) -> None:
        self.now, self.asked, self.answers = NOW, 0, list(answers)
        self.consolidating = ConsolidationRunner(self.search, Now(), lambda: self.now, lambda: None)

    def search(self, raw: bytes) -> bytes:
        self.asked += 1
        answer = self.answers.pop(0) if self.answers else 0.0
        if isinstance(answer, Exception):
            raise answer
        self.now += timedelta(seconds=answer)
        return search(raw)

    def cycle(self, there: Snapshot, after: timedelta | float = 0.0) -> Plan:
        self.now += after if isinstance(after, timedelta) else timedelta(seconds=after)
        found = self.consolidating.take_result()
        seen = msgspec.structs.replace(there, now=self.now, consolidate=False, search_result=found)
        plan = self.consolidating.annotate(decide(seen))
        self.consolidating.start_if_due(seen, plan)
        return plan


def test_next_cycle_uses_the_search_result() -> None:
    daemon = Daemon()
    first, second = daemon.cycle(FLEET), daemon.cycle(FLEET)
    assert first.price.after == first.price.before
    assert second.price.after == decide(FLEET).price.after < first.price.after


def test_unchanged_cluster_is_searched_rarely_and_a_changed_one_after_a_pause() -> None:
    daemon = Daemon(0.0, 3.0)
    for _ in range(4):  # the same nodes twice, which something else keeps
        daemon.cycle(FLEET)
    assert daemon.asked == 2
    changed = msgspec.structs.replace(FLEET, pods=FLEET.pods[1:])
    daemon.cycle(changed, 3.0 * PAUSE_FACTOR - 1)
    assert daemon.asked == 2
    daemon.cycle(changed, 2.0)
    assert daemon.asked == 3


def test_search_that_found_nodes_is_followed_by_another_immediately() -> None:
    daemon = Daemon(3.0)
    daemon.cycle(FLEET)
    daemon.cycle(FLEET)
    daemon.cycle(FLEET, 3.0)
    assert daemon.asked == 2, "they may have lost their places meanwhile"
    daemon.cycle(FLEET)
    daemon.cycle(FLEET, 60.0)
    assert daemon.asked == 2, "the same nodes are found again: something else keeps them"
    daemon.cycle(FLEET, REPEAT_UNCHANGED_AFTER)
    assert daemon.asked == 3


def test_failed_search_is_reported_and_retried_later() -> None:
    daemon = Daemon(SearchFailed("its process was killed"))
    daemon.cycle(FLEET)
    (notice,) = daemon.cycle(FLEET).notices
    assert "consolidation of nodes that run pods is paused" in notice.reason.message
    assert "its process was killed" in notice.reason.message
    daemon.cycle(FLEET, PAUSE_AFTER_FAILURE)
    assert daemon.asked == 2
    assert daemon.cycle(FLEET).notices == ()


def test_no_search_runs_if_no_node_can_be_consolidated() -> None:
    daemon = Daemon()
    daemon.cycle(world())
    assert daemon.asked == 0
