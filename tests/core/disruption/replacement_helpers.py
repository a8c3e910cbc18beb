"""Helpers that test_replacement.py shares with other tests."""

from tests.build import NOW, conditions
from tests.core.disruption.rules_disruption_helpers import Own, own

STARTING = {"conditions": conditions("Launched", "Registered", at=NOW)}


def coming(number: int = 2) -> Own:
    return own(number, kind="t3.medium", **STARTING)
