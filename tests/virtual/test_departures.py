"""For every disruption reason and workload, users see no more impact than README.md allows."""

import pytest

from agent.core.state.disruption_policies import POLICIES_BY_REASON
from tests.virtual.departures import reasons
from tests.virtual.departures.cases import covering
from tests.virtual.departures.playing import play
from tests.virtual.known_misses import Results


@pytest.mark.sample(30)
@pytest.mark.parametrize("case", list(covering()), ids=lambda case: case.name)
def test_disruption_has_no_impact_beyond_what_is_allowed_or_listed_as_known(case):
    played, results = play(case), Results(1)
    results.add(case.name, played.faults)
    assert not results.failed, str(played)


def test_each_disruption_reason_has_a_test_case():
    assert {code for row in reasons.REASONS.values() for code in row.codes} | reasons.WITHOUT_PODS == set(
        POLICIES_BY_REASON
    )
