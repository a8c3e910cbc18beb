"""Helpers that test_underutilized_nodes.py shares with other tests."""

import random

from agent.model.kubernetes import Pod
from tests.core.disruption.rules_disruption_helpers import Own, own, running


def scattered(seed: int, kinds: tuple[str, ...]) -> list[Own]:
    """Thirty nodes, each with a few small pods."""
    chance = random.Random(seed)

    def pods(number: int) -> list[Pod]:
        return [running(f"p{number}-{n}", cpu="150m", memory="300Mi") for n in range(chance.randint(1, 6))]

    return [own(n, *pods(n), kind=chance.choice(kinds)) for n in range(1, 31)]
