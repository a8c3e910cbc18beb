"""A node launched for a pod still suits it if other pods are bound to existing nodes before the node is ready."""

from typing import Any

import msgspec

from agent.core.state.state_nodes import StateNode
from agent.model import names
from agent.model.ec2 import Offering
from agent.model.kubernetes import NodeClaim, Pod, Taint, Toleration
from agent.model.names import ClassName
from agent.model.scheduling_constraints import Requirement
from tests.build import ZONE_A, ZONE_C, meta, pool
from tests.core.scheduling.neighbours import (
    TYPES,
    ZONE_B,
    app,
    domains,
    fixed,
    planned,
    question,
    refused,
    running,
    selects,
    spread,
    term,
    types,
)

HOST = names.HOSTNAME


def coming(name: str, zone: str, pod: Pod) -> StateNode:
    """A claim in a zone that was bought for a pod, and holds little more."""
    labels = {names.NODEPOOL: "workers", names.ZONE: zone}
    claim = NodeClaim(
        meta(name, labels=labels, annotations={names.LAUNCHED_FOR_PODS: msgspec.json.encode((pod.key,)).decode()}),
        ClassName("default"),
        requirements=(Requirement(names.INSTANCE_TYPE, "In", ("t3.medium",)),),
        requests=TYPES[0].allocatable,
    )
    return StateNode(None, claim)


def test_first_pod_with_self_affinity_waits_for_matching_pods_that_fit_on_existing_nodes() -> None:
    """kube-scheduler binds at once who has room on a node; whom they attract may go nowhere else then."""
    (first,) = app(1, "web", cpu="1800m", affinity=(term(),))
    plain = app(1, "plain", cpu="1500m", labels={"app": "web"})
    room = fixed("room", ZONE_C, cpu=1600)
    plan = planned(first, *plain, nodes=(room,))
    assert {p.pod: p.node for p in plan.placements} == {plain[0].key: "room"}
    assert not plan.launches
    bound = (msgspec.structs.replace(plain[0], node_name="room"),)
    assert domains(question(first), planned(first, nodes=(room,), bound=bound)) == {ZONE_C: 1}


def test_launch_for_a_spread_pod_accounts_for_counted_pods_that_are_bound_earlier() -> None:
    """Two that have room on a node are bound before the new node comes, and a third in their zone is one too many."""
    (even,) = app(1, "even", cpu="1500m", labels={"app": "web"}, spread=(spread(max_skew=2),))
    plain = app(2, "plain", cpu="300m", labels={"app": "web"})
    for zone in (ZONE_A, ZONE_B, ZONE_C):
        pairs = (fixed("room", zone, cpu=900),)
        plan = planned(even, *plain, nodes=pairs)
        assert {p.node for p in plan.placements if p.pod != even.key} == {"room"}
        assert domains(question(even, *plain, nodes=pairs), plan)[zone] == len(plain)


def test_no_launch_for_host_affinity_if_a_matching_pod_is_bound_elsewhere_first() -> None:
    (first,) = app(1, "web", cpu="1800m", affinity=(term(HOST),))
    plain = app(1, "plain", cpu="1500m", labels={"app": "web"})
    plan = planned(first, *plain, nodes=(fixed("room", ZONE_A, cpu=1600),))
    assert refused(plan) == ["web-0"]
    assert not plan.launches


def test_zone_considered_for_other_pods_does_not_become_a_domain_of_a_spread() -> None:
    """Two that must be on one node are weighed for a zone that the other's spread knows nothing of."""
    together = app(2, "together", cpu="1500m", labels={"app": "web"}, affinity=(term(HOST),))
    here = {names.ZONE: str(ZONE_B)}
    only = app(3, "only", labels={"app": "web"}, node_selector=here, spread=(spread(),))
    assert refused(planned(*together, *only)) == []


def test_no_second_launch_for_pods_that_arrive_in_another_order_than_planned() -> None:
    here = {names.ZONE: str(ZONE_B)}
    (counted,) = app(1, "counted", cpu="1500m", labels={"app": "web"}, node_selector=here, affinity=(term(),))
    bound = (running("full", "web"), running("half", "web"))
    even = app(2, cpu="1500m", spread=(spread(),))
    pairs = (
        fixed("full", ZONE_C, cpu=100),
        fixed("half", ZONE_B, cpu=100),
        coming("one", str(ZONE_B), counted),
        coming("two", str(ZONE_A), even[0]),
        coming("three", str(ZONE_B), even[1]),
    )
    plan = planned(counted, *even, nodes=pairs, bound=bound)
    assert not plan.launches
    assert {p.pod: p.claim for p in plan.placements}.items() <= {
        counted.key: "one",
        even[0].key: "two",
        even[1].key: "three",
    }.items()


def test_types_need_not_agree_on_a_label_that_makes_no_difference_to_a_spread() -> None:
    """The spread of another looks at nodes of some size only, and every type has such a size, or the zone is enough."""
    sizes = tuple(
        msgspec.structs.replace(own, requirements=(*own.requirements, Requirement("example.com/size", "In", (size,))))
        for own, size in zip(TYPES[1:], ("2", "4"), strict=True)
    )
    small = Requirement("example.com/size", "Lt", ("6",))
    somewhere = Requirement(names.ZONE, "In", (str(ZONE_A),))
    diverse = pool(requirements=(Requirement(names.INSTANCE_TYPE, "Exists", min_values=2),))
    counted = app(1, "counted", labels={"app": "web"})
    for terms in (((small,),), ((somewhere, small), (somewhere,))):
        even = app(1, "even", affinity_terms=terms, labels={"app": "even"}, spread=(spread(),))
        plan = planned(*even, *counted, pools=(diverse,), instance_types=types(*sizes))
        assert "counted-0" not in refused(plan)


def _of_both_capacity_types() -> dict[str, Any]:
    """Nodes of two sizes from a pool of which no node can be told to be spot."""
    sizes = tuple(
        msgspec.structs.replace(
            own,
            requirements=(*own.requirements, Requirement("example.com/size", "In", (size,))),
            offerings=tuple(
                Offering(zone, capacity_type, own.offerings[0].price_nano_usd)
                for zone in (ZONE_A, ZONE_B)
                for capacity_type in ("spot", "on-demand")
            ),
        )
        for own, size in zip(TYPES[1:], ("4", "8"), strict=True)
    )
    both = pool(requirements=(Requirement(names.CAPACITY_TYPE, "Exists", min_values=2),))
    return {"pools": (both,), "instance_types": types(*sizes)}


SMALL_OR_SPOT = ((Requirement("example.com/size", "Lt", ("6",)),), (Requirement(names.CAPACITY_TYPE, "In", ("spot",)),))
"""Terms of node affinity: of a large node from such a pool it is open whether it is what they ask."""


def test_pods_with_host_anti_affinity_are_placed_beside_a_spread_over_capacity_types() -> None:
    """Others are dealt by capacity type, and of the pool that these may use no node is of one for certain."""
    about = _of_both_capacity_types()
    reserved_for = Toleration("each", "Exists")
    pools = (*about["pools"], pool("each", taints=(Taint("each", "NoSchedule"),)))
    by_type = spread(names.CAPACITY_TYPE, selector=selects(app="even"))
    even = app(4, "even", spread=(by_type,), tolerations=(reserved_for,))
    apart = app(2, "apart", anti_affinity=(term(HOST, app="apart"),))
    assert refused(planned(*even, *apart, **about | {"pools": pools})) == []


def test_pod_gets_the_nodeclaim_launched_for_it_before_other_replicas_if_the_spread_allows() -> None:
    """``app-2`` waits until another is in zone a; the step that this gives zone b is not for the pod after it."""
    even = app(4, cpu="1500m", spread=(spread(),))
    here = Requirement(names.ZONE, "In", (str(ZONE_B),))
    pairs = (
        fixed("room", ZONE_A, cpu=1600),
        coming("two", str(ZONE_B), even[1]),
        coming("three", str(ZONE_B), even[2]),
    )
    plan = planned(*even, nodes=pairs, pools=(pool(requirements=(here,)),))
    assert {p.pod: p.node or p.claim for p in plan.placements} == {
        even[0].key: "room",
        even[1].key: "two",
        even[2].key: "three",
    }
    assert refused(plan) == [even[3].meta.name]
