"""What the same pods would cost if they were repacked onto newly launched nodes."""

from msgspec.structs import replace

from agent.core.decide import decide
from agent.report.costs import cost_text
from agent.report.costs.optimal_fleet_price import PackingComparison, fresh_packing, without_launched_nodes
from agent.report.status_document import PoolCost
from tests.build import pod, snapshot
from tests.report.fleets import drawn, joined


def wasteful():
    """Two large nodes, each with one small pod; both pods fit on one medium node."""
    found = [joined(n) for n in (1, 2)]
    return snapshot(
        claims=tuple(c for c, _, _ in found),
        nodes=tuple(n for _, n, _ in found),
        instances=tuple(m for _, _, m in found),
        # Kubernetes leaves the nomination on a pod that runs.
        pods=tuple(
            pod(f"p{n}", cpu="500m", memory="1Gi", node=node.name, nominated_node=node.name)
            for n, (_, node, _) in enumerate(found)
        ),
    )


def test_fresh_packing_reports_possible_savings_and_the_lower_bound() -> None:
    seen = wasteful()
    packing = fresh_packing(seen, decide(seen))
    assert (packing.nodes, packing.now, packing.fresh) == (1, 208_000_000, 52_000_000)
    assert 0 < packing.lower_bound <= packing.fresh
    text = cost_text.format_current_cost(drawn(seen)[2], packing)
    assert "The proven minimum for their pods is $0.052/h." in text
    assert "On 1 new node, the same pods would cost $0.052/h, which is $0.156/h or $113.88/month less (75%)." in text


def test_fixed_nodes_and_their_pods_are_not_repacked() -> None:
    seen = drawn()[0]
    left = without_launched_nodes(seen)
    assert [n.name for n in left.nodes] == ["database"]
    assert all(p.node_name is None for p in left.pods)


def test_pause_does_not_limit_the_hypothetical_repacking() -> None:
    seen = wasteful()
    paused = drawn(seen)[0]
    assert fresh_packing(paused, decide(paused)).unschedulable_count == 0


def test_a_brief_report_adds_up_the_cheaper_pools_and_leaves_out_the_namespaces() -> None:
    fleet = drawn(snapshot())[2]
    shares = tuple(
        PoolCost(node_pool=f"p{n}", capacity_type="spot", nodes=2, price_per_hour=1, idle_per_hour=0) for n in range(6)
    )
    fleet = replace(fleet, money=replace(fleet.money, shares=shares))
    brief, whole = (
        cost_text.format_current_cost(fleet, PackingComparison(0, 0, 0, 0, 0), is_brief=is_brief)
        for is_brief in (True, False)
    )
    assert ["3", "others", "6", "$3.00/h", "$2,190/month"] in [line.split() for line in brief.splitlines()]
    assert [word in brief for word in ("p3", "NAMESPACE")] == [False, False]
    assert [word in whole for word in ("p3", "NAMESPACE")] == [True, True]
