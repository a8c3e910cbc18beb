"""What a plan says that the NodeClaims cost before and after it."""

import msgspec

from agent.core.decide import decide
from agent.model.actions import DeleteClaim
from tests.build import snapshot
from tests.report.fleets import joined


def test_nodeclaim_that_the_plan_deletes_is_not_in_the_price_after() -> None:
    claim, node, machine = joined(1)
    stopped = msgspec.structs.replace(machine, state="stopped")
    plan = decide(snapshot(claims=(claim,), nodes=(node,), instances=(stopped,)))
    assert [a.reason.code for a in plan.actions if isinstance(a, DeleteClaim)] == ["InstanceGone"]
    assert (plan.price.before, plan.price.after) == (104_000_000, 0)
