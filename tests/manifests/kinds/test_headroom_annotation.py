"""Parsing of the headroom annotation, which reserves free capacity before pods need it."""

import pytest

from agent.manifests.kinds.headroom_annotation import parse_headroom
from agent.model.kubernetes import Headroom
from agent.model.quantity import parse_resources

AT = "metadata.annotations[joinery.sh/headroom]"


def test_entries_are_read_with_their_window() -> None:
    rooms, wrong = parse_headroom("- {replicas: 2, requests: {cpu: 500m}, schedule: '@daily', duration: 10h}")
    assert wrong == ()
    assert rooms == (Headroom(2, parse_resources({"cpu": "500m", "pods": "1"}), "@daily", 36000),)
    assert parse_headroom("") == ((), ())


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("[", f"{AT}: "),
        ("3", f"{AT}: "),
        ("- {replicas: 2}", f"{AT}[0].requests: is required"),
        ("- {replicas: 2, requests: {cpu: 5x}}", f'{AT}[0].requests.cpu: "5x" is not a quantity'),
        ("- {replicas: 2, requests: {}, schedule: '@daily'}", f"{AT}[0]: schedule and duration must be set together"),
        ("- {replicas: 5000, requests: {}}", f"{AT}[0].replicas: "),
    ],
)
def test_invalid_entry_is_reported_with_its_path_and_no_headroom_is_reserved(text: str, told: str) -> None:
    rooms, wrong = parse_headroom(text)
    assert rooms == ()
    assert [line.startswith(told) and line.endswith("; no headroom is reserved") for line in wrong] == [True], wrong
