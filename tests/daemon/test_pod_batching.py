"""The batch window: a burst of pods is one decision, and a steady trickle of pods cannot delay it forever."""

from datetime import UTC, datetime, timedelta

from agent.daemon.pod_batching import BatchWindow

START = datetime(2026, 11, 25, 12, 0, tzinfo=UTC)


def window() -> BatchWindow:
    return BatchWindow(idle=timedelta(seconds=1), longest=timedelta(seconds=10))


def at(seconds: float) -> datetime:
    return START + timedelta(seconds=seconds)


def test_window_closes_after_the_idle_time_without_a_new_pod() -> None:
    batch = window()
    assert not batch.offer(["a"], at(0))
    assert not batch.offer(["a", "b"], at(0.9))
    assert not batch.offer(["a", "b"], at(1.8))
    assert batch.offer(["a", "b"], at(1.9))


def test_window_closes_after_the_maximum_time_although_pods_still_arrive() -> None:
    batch = window()
    closed = [batch.offer([str(n) for n in range(i + 1)], at(i * 0.5)) for i in range(21)]
    assert closed == [False] * 20 + [True]


def test_already_decided_pods_do_not_reopen_the_window() -> None:
    batch = window()
    batch.offer(["a"], at(0))
    assert batch.offer(["a"], at(1))
    batch.decided()
    assert batch.offer(["a"], at(1.1))
    assert not batch.offer(["a", "b"], at(1.2))


def test_no_window_opens_without_pods() -> None:
    batch = window()
    assert batch.offer([], at(0))
    assert batch.closes_at() is None
