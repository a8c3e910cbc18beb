"""`make bench` fails only on results that do not depend on the machine's speed."""

import pytest

from benchmarks.report import CORE_SHARE, Row


@pytest.mark.parametrize("unit", ["s", "ms", CORE_SHARE])
def test_a_slow_time_is_only_printed(unit):
    row = Row("cold sync", (6, 6, 6), unit, 5)
    assert (row.fails, row.cells()[-1]) == (False, "slower")


@pytest.mark.parametrize("unit", ["times", "MiB", "$", "%", "in all"])
def test_ratio_memory_cost_or_outage_above_its_bound_fails(unit):
    assert Row("result", (4, 6, 6), unit, 5).fails
    assert not Row("result", (5,), unit, 5).fails
