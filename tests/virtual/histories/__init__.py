"""Random histories: a cluster lives with a random part of all features, and every promise is judged meanwhile."""

from collections.abc import Callable

from tests.virtual.checks.invariants import Violation
from tests.virtual.histories import add_ons, faults, memory, pods, pools
from tests.virtual.histories.playing import Played, play
from tests.virtual.histories.shrinking import as_test, shrink
from tests.virtual.histories.steps import FEATURES, History, draw, step
from tests.virtual.models.daemon import Process

__all__ = [
    "FEATURES",
    "History",
    "Played",
    "add_ons",
    "draw",
    "faults",
    "memory",
    "play",
    "pods",
    "pools",
    "shrunk_test",
    "step",
]


def shrunk_test(history: History, violation: Violation, prepare: Callable[[Process], object] = lambda _: None) -> str:
    """Shrink a history that has this violation, and return it as a test."""

    def find(shorter: History) -> Violation | None:
        found = play(shorter, violation.invariant, prepare).violations
        return next((one for one in found if one.invariant == violation.invariant), None)

    return as_test(*shrink(history, violation, find))
