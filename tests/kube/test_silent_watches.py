"""Silent watches: a kind without changes causes no relist, and a watch that misses changes is detected."""

import pytest

from agent.kube import api_paths
from agent.kube.clock import Clock
from agent.kube.watch_cache import WatchCache, WatchedResource, WatchTimeouts
from agent.kube.watch_silence import FULL_COMPARISON_AFTER_SECONDS
from agent.kube.watcher import PAGE_SIZE, SAMPLE_SIZE
from agent.thread_progress import ThreadProgress
from tests.kube.apiserver import status
from tests.kube.observed import NODES, lists, names

LAST = f"n{SAMPLE_SIZE + 9}"


class Watching:
    """A cache of more nodes than a sample has. A watch ends when the test lets its time pass."""

    def __init__(self, api, server, eventually):
        self.now, self._server, self._eventually = 0.0, server, eventually
        for number in range(SAMPLE_SIZE + 10):
            server.put(api_paths.nodes(f"n{number:02}"), {})
        self.progress = ThreadProgress(lambda: self.now)
        pace = WatchTimeouts(watch_seconds=(70, 70), clock=Clock(lambda: self.now))
        self.cache = WatchCache(api, (NODES,), wake=tuple, timeouts=pace, progress=self.progress)
        self.cache.start()
        self._await_watch(1)

    def end_watch(self, seconds=70):
        count = self._server.count("GET", "/nodes", watch="true")
        self.now += seconds
        self._server.cut_watches()
        self._await_watch(count + 1)

    def _await_watch(self, count):
        self._eventually(lambda: self._server.count("GET", "/nodes", watch="true") == count)
        self._eventually(lambda: self.cache._watchers["nodes"]._silence.needs_comparison)  # it is open


@pytest.fixture
def it(api, server, eventually):
    made = Watching(api, server, eventually)
    yield made
    made.cache.stop()


def test_a_quiet_kind_stays_fresh_without_a_list(it, server):
    for _ in range(10):
        server.put(api_paths.pods("shop", "web"), {})
        it.end_watch()
        assert it.cache.stale(1) == ()
    assert (lists(server), it.cache.degraded_watches(120)) == (1, {})


def test_watch_that_delivers_events_is_not_checked_against_a_sample(it, server, eventually):
    server.put(api_paths.nodes("new"), {})
    eventually(lambda: "new" in names(it.cache))
    it.end_watch()
    assert it.cache.stale(1) == ()
    assert server.count("GET", "/nodes", limit=str(SAMPLE_SIZE)) == 0


@pytest.mark.parametrize(
    "change",
    [
        lambda server: server.put(api_paths.nodes("new"), {}),
        lambda server: server.remove(api_paths.nodes(LAST)),
        lambda server: server.put(api_paths.nodes("n00"), {"spec": {"unschedulable": True}}),
    ],
    ids=["created", "deleted", "edited"],
)
def test_a_watch_that_misses_a_change_is_not_fresh_and_is_followed_by_a_list(it, server, eventually, change):
    before, server.silent = it.cache.items("nodes"), True
    change(server)
    it.end_watch()
    assert it.cache.stale(60) == ("nodes",)
    it.end_watch(10)
    assert it.cache.items("nodes") != before
    assert (lists(server), list(it.cache.degraded_watches(120))) == (2, ["nodes"])

    server.silent = False
    server.put(api_paths.nodes("later"), {})
    eventually(lambda: not it.cache.degraded_watches(120))


def test_an_edit_beyond_the_sample_is_found_after_a_long_silence(it, server):
    server.silent = True
    server.put(api_paths.nodes(LAST), {"spec": {"unschedulable": True}})
    it.end_watch(FULL_COMPARISON_AFTER_SECONDS + 1)
    it.end_watch(10)
    assert it.cache.get("nodes", LAST).unschedulable


def test_long_silence_of_an_unchanged_kind_causes_one_full_comparison(it, server):
    it.end_watch(FULL_COMPARISON_AFTER_SECONDS + 1)
    it.end_watch()
    assert server.count("GET", "/nodes", limit=str(PAGE_SIZE)) == 2
    assert it.cache.degraded_watches(120) == {}


def test_change_between_two_watches_does_not_count_as_missed(it, server, eventually):
    with server.changed:
        server.cut_watches()
        server.put(api_paths.nodes("new"), {})
        it.now += 70
    eventually(lambda: "new" in names(it.cache))
    it.end_watch(10)
    assert (lists(server), it.cache.degraded_watches(120)) == (1, {})


def test_watch_counts_as_hanging_only_after_its_timeout(it, eventually):
    it.now += 80
    eventually(lambda: not it.progress.overdue(0))
    it.now += 100
    assert [work.name for work in it.progress.overdue(90)] == ["the watch of nodes"]


@pytest.mark.parametrize(("code", "failing"), [(500, ["jobs"]), (403, []), (404, [])])
def test_optional_kind_that_keeps_failing_is_reported_unless_forbidden_or_not_found(
    api, server, eventually, code, failing
):
    for _ in range(20):
        server.fail("GET", "/jobs", code, status(code, "", "no"))
    cache = WatchCache(api, (WatchedResource("jobs", "/apis/batch/v1/jobs", bytes, is_optional=True),), wake=tuple)
    cache.start()
    try:
        eventually(lambda: cache.error_of("jobs"))
        assert (cache.degraded_watches(120), list(cache.degraded_watches(0))) == ({}, failing)
    finally:
        cache.stop()
