"""What all tests in virtual time share."""

import math
import os
from collections import defaultdict
from collections.abc import Iterator

import pytest

SAMPLE = 3
"""How many cases of a test CI plays, unless its mark `sample` has another number. All would not fit into an hour."""


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Give the mark `release` to the cases of each test, except for an evenly spread sample."""
    cases_of = defaultdict(list)
    for item in items:
        if item.nodeid.startswith("tests/virtual/"):
            cases_of[item.nodeid.partition("[")[0]].append(item)
    for cases in cases_of.values():
        mark = cases[0].get_closest_marker("sample")
        stride = math.ceil(len(cases) / (mark.args[0] if mark else SAMPLE))
        for number, case in enumerate(cases):
            if number % stride:
                case.add_marker(pytest.mark.release)


@pytest.fixture(autouse=hasattr(os, "sched_setaffinity"))
def one_processor(worker_id: str) -> Iterator[None]:
    """Keep each of pytest's workers on a processor of its own. Fibers take turns faster if they share one."""
    processors = sorted(os.sched_getaffinity(0))
    if worker_id != "master":
        number = int(worker_id.removeprefix("gw"))
        os.sched_setaffinity(0, {processors[number % len(processors)]})
    yield
    os.sched_setaffinity(0, processors)
