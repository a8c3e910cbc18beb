"""The reported effect of a disruption on a pod matches what the daemon does."""

import pytest
from msgspec.structs import replace

from agent.core.disruption.effects_on_pods import PodOutcome
from agent.core.forecast.effects_on_workloads import assess_workloads
from agent.model import names
from tests.build import meta
from tests.core.disruption.rules_disruption_helpers import ANY, own, running, world


@pytest.mark.parametrize(
    ("of_node", "of_pool", "outcome"), [(3600, None, PodOutcome.RESTARTED), (None, 3600, PodOutcome.STAYS)]
)
def test_a_node_keeps_its_termination_grace_period_after_an_edit_of_its_pool(of_node, of_pool, outcome):
    about = meta("db", namespace="default", annotations={names.DO_NOT_DISRUPT: "true"})
    node = own(1, running("db", meta=about, owner_kind="StatefulSet"), termination_grace_seconds=of_node)
    [answer] = assess_workloads(world(node, pools=(replace(ANY, termination_grace_seconds=of_pool),)))
    assert answer.on_drift.outcome is outcome
