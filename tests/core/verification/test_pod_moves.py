"""The verification of rescheduled pods finds the errors that a bug in the engine would leave in a plan."""

import msgspec
import pytest

from agent.core.decide import decide
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.state.cluster import ClusterState
from agent.core.verification import PlanInvalid
from agent.core.verification.pod_moves import check_pods_rescheduled, check_replacements_cheaper
from agent.model import names
from agent.model.plan import Placement
from tests.core.consolidation.fit_on_existing_nodes_helpers import database, dear, disks, spot
from tests.core.disruption.rules_disruption_helpers import own, small, world

KEPT, GONE = own(1, small("a")), own(2, small("b"))


def sent(*places: Placement) -> SchedulingResult:
    return SchedulingResult(placements=places)


def test_every_pod_of_a_removed_node_needs_a_target_node_that_is_not_removed() -> None:
    cluster, going = ClusterState.of(world(KEPT, GONE)), {GONE.node.name}
    check_pods_rescheduled(cluster, going, sent(Placement(GONE.pods[0].key, node=KEPT.node.name)))
    for wrong in ((), (Placement(GONE.pods[0].key, node=GONE.node.name),)):
        with pytest.raises(PlanInvalid, match=r"node \S+ is not removed, .* default/b would have no other") as found:
            check_pods_rescheduled(cluster, going, sent(*wrong))
        assert found.value.pods == (GONE.pods[0].key,)


def test_target_node_gets_no_more_volumes_than_it_can_attach() -> None:
    there, gone = own(1, database("a"), database("b")), own(2, database("c"))
    moved = sent(Placement(gone.pods[0].key, node=there.node.name))
    check_pods_rescheduled(ClusterState.of(disks(there, gone, limit=3, attached=True)), {gone.node.name}, moved)
    with pytest.raises(PlanInvalid, match="would have 3 volumes but can attach only 2"):
        check_pods_rescheduled(ClusterState.of(disks(there, gone, limit=2, attached=True)), {gone.node.name}, moved)


def test_replacement_must_be_cheaper_whichever_offering_ec2_picks() -> None:
    there = dear(spot("b.xlarge", a=0.15, c=0.9))
    cluster, (launch,) = ClusterState.of(there), decide(there).launches
    check_replacements_cheaper(cluster, 450_000_000, [launch])
    anywhere = tuple(r for r in launch.draft.requirements if r.key != names.ZONE)
    draft = msgspec.structs.replace(launch.draft, requirements=anywhere)
    with pytest.raises(PlanInvalid, match=r"they cost \$0.4500/h, and their replacements could cost \$0.9000/h"):
        check_replacements_cheaper(cluster, 450_000_000, [msgspec.structs.replace(launch, draft=draft)])
    with pytest.raises(PlanInvalid, match=r"none of the instance types .* node of NodePool workers is offered"):
        check_replacements_cheaper(cluster, 450_000_000, [msgspec.structs.replace(launch, instance_types=())])
