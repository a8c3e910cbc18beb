"""A long test run fails if and only if it finds a violation that is not listed as known."""

import pytest

from tests.virtual.departures.cases import Case
from tests.virtual.known_misses import KNOWN_CASES, Miss, Results

LATE = ("cost", "the node goes at 43:10")


@pytest.mark.parametrize(
    ("key", "faults", "code", "printed"),
    [
        ("other", [], 0, "passed: 1"),
        ("listed", [LATE], 0, "[1/9] known miss: listed\n  It waits for a Job."),
        ("other", [LATE], 1, "[1/9] FAILED: other\n  cost: the node goes"),
        ("listed", [], 1, "passes now"),
        ("listed", [("cost", "the node goes at 90:00")], 1, "90:00"),
        ("listed", [LATE, ("loss", "work is evicted")], 1, "work is evicted"),
    ],
)
def test_violation_is_tolerated_only_if_it_is_listed_for_its_case(capsys, key, faults, code, printed):
    results = Results(9, {"listed": Miss("cost", "the node goes at 43:", "It waits for a Job.")})

    results.add(key, faults)

    assert results.finish() == code
    assert printed in capsys.readouterr().out


@pytest.mark.parametrize("check", ["loss", "data-stays", "work-finishes", "crash"])
def test_data_loss_lost_work_or_crash_cannot_be_listed_as_known(check):
    with pytest.raises(ValueError, match="must be fixed"):
        Miss(check, "", "It is rare.")


def test_each_listed_disruption_case_uses_its_canonical_name():
    assert [Case.named(name).name for name in KNOWN_CASES] == KNOWN_CASES
