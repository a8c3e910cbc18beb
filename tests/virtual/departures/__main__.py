"""`python -m tests.virtual.departures`: play the known misses, and cases in which any two values meet."""

import argparse
import gc
import sys
import traceback

from tests.virtual.departures.cases import VALUES, Case, covering, each_alone
from tests.virtual.departures.playing import Played, play
from tests.virtual.known_misses import KNOWN_CASES, Results
from tests.virtual.process_pool import pinned_pool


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
    every = asked.cases or [*map(Case.named, KNOWN_CASES), *table(asked.meet)]
    cases = [case for case in dict.fromkeys(every) if wanted <= set(case)]
    if not cases:
        parser.error(f"no case has the values {asked.only}")
    results = Results(len(cases))
    gc.freeze()
    with pinned_pool() as pool:
        for played in pool.map(_play, cases):
            if results.add(played.case.name, played.faults):
                print(*(f"    {line}" for line in played.story), sep="\n", flush=True)
            elif asked.cases:
                print(played, flush=True)
    return results.finish()


if __name__ == "__main__":
    sys.exit(main())
