"""A pool's nightly closed window passes without a stuck drain and without a warning."""

import pytest

from tests.virtual.nights import CLOSES, App, Night, draw, play

ONE_AT_A_TIME = {"maxUnavailable": 1}
GUARDED, PLAIN = App(2, "800m", ONE_AT_A_TIME), App(2, "800m")
CLIENT = App(1, "800m", ONE_AT_A_TIME, needs_database=True, has_node_port=True)
REGULAR = (10, 12, 13)
NIGHTS = {
    "a period that ends after the opening": (Night((GUARDED,), grace="48h"), 1),
    "a period that ends at night": (Night((GUARDED,), grace="35m"), 0),
    "a kept node drifts": (Night((App(2, "1500m", ONE_AT_A_TIME),), drifts_at=CLOSES + 15), 1),
    "guarded pods get the room": (Night((PLAIN, GUARDED), fixed_workers=1, at_once="2"), 0),
    "a new pod takes the room": (Night((App(3, "600m", ONE_AT_A_TIME),), fixed_workers=1, newcomer="1200m"), 1),
    "the only EBS controller": (Night(databases=3, controllers=1, grace="15m"), 1),
    "the EBS controller has room": (Night(databases=2, controllers=1, fixed_workers=1), 0),
    "a percentage that spares one pod": (Night((App(2, "800m", {"minAvailable": "50%"}),)), 1),
    "a percentage that is rounded up to all pods": (Night((App(2, "800m", {"maxUnavailable": "60%"}),)), 0),
    "no turns": (Night((GUARDED,), hand_over_seconds=0), 1),
    "a guarded client closes before its database": (Night((CLIENT,), databases=1), 0),
    "also if all nodes may go at once": (Night((CLIENT,), databases=1, at_once="100%"), 0),
    "clients move, and their database waits": (
        Night((App(2, "500m", needs_database=True),), databases=1, fixed_workers=1),
        0,
    ),
}
"""Each with the number of nodes that have to stay."""


@pytest.mark.parametrize("name", NIGHTS)
def test_closed_window_retains_only_nodes_whose_drain_could_not_complete(name):
    night, staying = NIGHTS[name]
    assert play(night) == ([], staying)


@pytest.mark.sample(16)  # REGULAR is the sample
@pytest.mark.parametrize(
    "seed", [seed if seed in REGULAR else pytest.param(seed, marks=pytest.mark.release) for seed in range(1, 17)]
)
def test_random_closed_window_needs_no_user_action(seed):
    assert play(draw(seed), seed).faults == []


def test_regular_seeds_include_cases_with_and_without_probes_that_need_a_database():
    assert {any(app.needs_database for app in draw(seed).apps) for seed in REGULAR} == {True, False}
