"""Amounts are formatted for human readers."""

import pytest

from agent.model.reasons import format_duration


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0, "0s"),
        (7.9, "7s"),
        (60, "1m"),
        (312, "5m12s"),
        (3659, "1h"),
        (21_300, "5h55m"),
        (400_000, "4d15h"),
        (-1, "0s"),
    ],
)
def test_a_duration_has_its_two_largest_units(seconds: float, text: str) -> None:
    assert format_duration(seconds) == text
