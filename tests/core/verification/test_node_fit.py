"""The check of existing nodes: which of them may get pods."""

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.model import names
from tests.build import NOW, pod
from tests.core.disruption.rules_disruption_helpers import own, world


@pytest.mark.parametrize("new_name", ["adopted", "workers-2"], ids=["sorted first", "sorted last"])
def test_node_returning_to_its_nodepool_gets_pods_while_it_has_both_nodeclaims(new_name):
    there = own(1)
    old = replace(
        there.claim, meta=replace(there.claim.meta, deleted_at=NOW, annotations={names.UNDO_DELETION: "true"})
    )
    new = replace(there.claim.meta, name=new_name, uid="new", annotations={names.ADOPTED_INSTANCE: there.machine.id})
    claims = sorted((old, replace(there.claim, meta=new)), key=lambda claim: claim.name)
    plan = decide(world(there, claims=tuple(claims), pods=(pod("web"),)))
    assert plan.internal_errors == ()
    assert [placement.node for placement in plan.placements] == [there.node.name]
