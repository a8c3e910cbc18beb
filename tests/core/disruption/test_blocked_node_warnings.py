"""The warning about a blocked node that must be removed soon gives the deadline and the fix."""

from datetime import timedelta

from agent.core.decide import decide
from agent.model import names
from tests.build import NOW, meta
from tests.core.disruption.rules_disruption_helpers import going, own, small, world


def plan_with(annotations):
    debug = small("debug", owner_kind="", meta=meta("debug", namespace="default", annotations=annotations))
    maintenance = {names.MAINTENANCE: (NOW + timedelta(days=3)).isoformat()}
    return decide(world(own(1, debug, small("web"), annotations=maintenance)))


def test_maintenance_warning_has_date_and_command_that_unblocks_node():
    (warning,) = (notice.reason.message for notice in plan_with({}).notices if notice.warning)
    assert "before 2026-11-28 12:00 UTC, when EC2 may stop the instance with all its pods" in warning
    assert f"`kubectl annotate pod -n default debug {names.SAFE_TO_EVICT}=true --field-manager=joinery`" in warning
    assert going(plan_with({names.SAFE_TO_EVICT: "true"})) == {"workers-1": "Maintenance"}
