"""Nodes launched for a peak are removed afterwards, even if deploys have put single replicas on them."""

import pytest

from tests.virtual.histories.promises import removed_by_plan
from tests.virtual.ordinary.weeks import DAY, daily_bills, weeks

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("story", "hand_over", "most_dollars"), [("shop", True, 14.5), ("ci", False, 10)])
@pytest.mark.release
def test_daily_cost_does_not_creep_up_after_peaks(story, hand_over, most_dollars):
    """A day on fixed machines costs the shop $18.43, and CI $27.65."""
    with weeks(story, days=2, hand_over=hand_over) as cluster:
        cluster.run(2 * DAY - cluster.now)
        assert max(daily_bills(cluster)) <= most_dollars
        assert not cluster.outages(0)
        assert not cluster.failures()
        snapshot, _ = cluster.world.processes[-1].cycle_logger.last()
        assert removed_by_plan(snapshot) == []
