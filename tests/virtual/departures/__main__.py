"""`python -m tests.virtual.departures`: play cases in which any two values meet, and print those that fail."""

import argparse
import gc
import sys
import traceback
from collections import Counter

from tests.virtual.departures.cases import VALUES, Case, covering, each_alone
from tests.virtual.departures.playing import Played, play
from tests.virtual.pinned import pinned_pool


def _play(case: Case) -> Played:
    """Play a case. A crash fails this case alone."""
    try:
        return play(case)
    except Exception as error:  # noqa: BLE001
        return Played(case, [("crash", repr(error))], traceback.format_exc().splitlines())


def main() -> int:
    values = "; ".join(" ".join(filter(None, some)) for some in VALUES.values())
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"A case is a list of values, with commas: {values}")
    parser.add_argument("cases", nargs="*", type=Case.named, help="play just these, and print their stories")
    parser.add_argument("--meet", type=int, default=2, help="how many values meet: 2 for all pairs, 3 for all triples")
    parser.add_argument("--alone", action="store_true", help="give each meeting a case without further values")
    parser.add_argument("--only", default="", help="play only the cases that have all these values, with commas")
    asked = parser.parse_args()
    wanted = set(filter(None, asked.only.split(",")))
    table = each_alone if asked.alone else covering
    cases = asked.cases or [case for case in table(asked.meet) if wanted <= set(case)]
    failed = 0
    outcomes = Counter[str]()
    gc.freeze()
    with pinned_pool() as pool:
        for played in pool.map(_play, cases):
            failed += bool(played.faults)
            outcomes.update({outcome for outcome, _ in played.faults})
            if played.faults or asked.cases:
                print(played, end="\n\n", flush=True)
    print(
        f"{failed} of {len(cases)} cases fail", *(f"{outcome} {count}" for outcome, count in outcomes.items()), sep="; "
    )
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
