"""EC2's rebalance recommendations survive a restart of the daemon."""

from datetime import timedelta

import msgspec

from agent.core.decide import decide
from agent.core.disruption.rebalance_recommendations import REBALANCE
from agent.core.state_in_configmap import plan_state_write
from agent.kube.state_configmap import AT_RISK_KEY, decode_state_configmap
from agent.model.ec2 import CapacityError
from agent.model.inputs.in_process_state import InProcessState
from agent.model.inputs.snapshot import Snapshot
from tests.build import NOW, ZONE_A, pod, snapshot

RISK = CapacityError("on-demand", NOW + timedelta(hours=1), "t3.medium", ZONE_A, code=REBALANCE)
SHORT = msgspec.structs.replace(RISK, until=NOW + timedelta(minutes=3), code="InsufficientInstanceCapacity")


def bought(there: Snapshot) -> tuple[str, str]:
    (launch,) = decide(there).launches
    return launch.instance_type, launch.zone


def test_at_risk_offerings_are_still_avoided_after_restart() -> None:
    there = snapshot(pods=(pod("web"),))
    usual = bought(there)
    plan = decide(msgspec.structs.replace(there, in_process_state=InProcessState(capacity_errors=(RISK, SHORT))))
    (action,) = plan_state_write(plan)
    stored = decode_state_configmap(msgspec.json.encode({"data": {AT_RISK_KEY: action.at_risk}}))
    assert stored.stored.at_risk == (RISK,)
    again = msgspec.structs.replace(there, configmap=stored)
    assert usual == ("t3.medium", ZONE_A) != bought(again)
    # It is written once, and forgotten in time.
    assert plan_state_write(decide(again)) == ()
    later = decide(msgspec.structs.replace(again, now=RISK.until))
    assert (plan_state_write(later), later.stored.at_risk) == ((), ())


def test_unreadable_stored_state_excludes_no_offerings() -> None:
    assert decode_state_configmap(b'{"data": {"atRisk": "[1]", "backoffs": "?"}}').stored.at_risk == ()
