"""`python -m tests.virtual [long|gangs|requests] SEED…`: live random histories, and tell what did not hold."""

import sys
from collections.abc import Callable

from tests.virtual import chaos, gangs, requests


def live_long(seed: int) -> chaos.Lived:
    """Live most of a day. Every fourth seed has gangs instead of Jobs and CI runners."""
    return chaos.live_long(seed) if seed % 4 else gangs.live_long(seed)


def main(arguments: list[str]) -> int:
    """1 when an invariant was violated."""
    bad = 0
    kinds: dict[str, Callable[[int], chaos.Lived]] = {"long": live_long, "gangs": gangs.live, "requests": requests.live}
    lives = kinds.get(arguments[0], chaos.live) if arguments else chaos.live
    arguments = [text for text in arguments if text not in kinds]
    for text in arguments:
        first, _, last = text.partition("-")
        for seed in range(int(first), int(last or first) + 1):
            lived = lives(seed)
            if len(arguments) == 1 and not last:
                print("\n".join(lived.told))
            for violation in lived.violations:
                print(f"seed {seed}: {violation}")
            print(f"seed {seed}: {lived.hours:.2f} h, digest {lived.digest:08x}, {len(lived.violations)} violations")
            bad |= bool(lived.violations)
    return bad


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
