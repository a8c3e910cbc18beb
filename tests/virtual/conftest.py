"""What all tests in virtual time share."""

import os
from collections.abc import Iterator

import pytest


@pytest.fixture(autouse=hasattr(os, "sched_setaffinity"))
def one_processor(worker_id: str) -> Iterator[None]:
    """Keep each of pytest's workers on a processor of its own. Fibers take turns faster if they share one."""
    processors = sorted(os.sched_getaffinity(0))
    if worker_id != "master":
        number = int(worker_id.removeprefix("gw"))
        os.sched_setaffinity(0, {processors[number % len(processors)]})
    yield
    os.sched_setaffinity(0, processors)
