"""Zones by their ids, which are the same in all accounts: topology.k8s.aws/zone-id."""

from collections.abc import Iterable
from typing import Any

import msgspec
from hypothesis import given

from agent.aws.bundled_instance_types import load_bundled_catalog
from agent.core.decide import decide
from agent.core.provisioning.instance_types import MarketData, build_instance_types
from agent.core.provisioning.scheduler import schedule
from agent.core.scheduling.input_and_result import SchedulingInput, SchedulingResult
from agent.core.state.state_nodes import StateNode
from agent.model import names
from agent.model.actions import RecordLaunch
from agent.model.ec2 import InstanceType, Subnet
from agent.model.kubernetes import Pod
from agent.model.scheduling_constraints import Requirement
from tests.build import TYPES, ZONE_A, ZONE_C, claim, machine, node_class, pod, pool, snapshot
from tests.core.scheduling.laws_topology_helpers import LAWS, worlds
from tests.core.scheduling.neighbours import ZONES, app, domains, question, spread

IDS = {zone: f"apne2-az{n}" for n, zone in enumerate(ZONES, 1)}
IN_C = Requirement(names.ZONE_ID, "In", (IDS[ZONE_C],))


def by_id(value: Any) -> Any:
    """What it says of zones, said of their ids."""
    text = msgspec.json.encode(value).decode().replace(names.ZONE, names.ZONE_ID)
    for zone, zone_id in IDS.items():
        text = text.replace(zone, zone_id)
    return msgspec.json.decode(text, type=type(value))


def identified(types: Iterable[InstanceType]) -> tuple[InstanceType, ...]:
    """Types whose zones' ids are known."""
    return tuple(
        msgspec.structs.replace(
            t, offerings=tuple(msgspec.structs.replace(o, zone_id=IDS[o.zone]) for o in t.offerings)
        )
        for t in types
    )


def labelled(pair: StateNode) -> StateNode:
    """The node with the id of its zone."""
    node = pair.node
    assert node is not None
    zone = node.meta.labels.get(names.ZONE, "")
    labels = node.meta.labels | ({names.ZONE_ID: IDS[zone]} if zone else {})
    return StateNode(msgspec.structs.replace(node, meta=msgspec.structs.replace(node.meta, labels=labels)))


def outcome(plan: SchedulingResult) -> object:
    bought = [(x.instance_type, x.zone, x.capacity_type, x.price_nano_usd, x.pods) for x in plan.launches]
    return bought, plan.placements, [refusal.pod for refusal in plan.failures]


@LAWS
@given(worlds())
def test_scheduling_by_zone_id_gives_the_same_result_as_by_zone_name(asked: SchedulingInput) -> None:
    asked = msgspec.structs.replace(
        asked,
        instance_types={name: identified(types) for name, types in asked.instance_types.items()},
        nodes=tuple(map(labelled, asked.nodes)),
    )
    same = msgspec.structs.replace(
        asked,
        pods=tuple(map(by_id, asked.pods)),
        bound=tuple(map(by_id, asked.bound)),
        pools=tuple(map(by_id, asked.pools)),
    )
    assert outcome(schedule(same)) == outcome(schedule(asked))


def test_nodepool_that_requires_a_zone_id_launches_only_in_that_zone() -> None:
    wanted = pool(requirements=(IN_C,))
    known = node_class(subnets=(Subnet("subnet-a", ZONE_A, IDS[ZONE_A]), Subnet("subnet-c", ZONE_C, IDS[ZONE_C])))
    [launch] = decide(
        snapshot(pods=(pod(),), pools=(wanted,), classes=(known,), instance_types={known.name: identified(TYPES)})
    ).launches
    assert launch.zone == ZONE_C
    assert IN_C in launch.draft.requirements
    assert names.ZONE_ID not in launch.draft.labels, "the instance decides"


def test_pod_selecting_a_zone_id_without_subnet_is_unschedulable_and_the_id_is_named() -> None:
    plan = schedule(question(pod(node_selector={names.ZONE_ID: "use1-az1"})))
    [refusal] = plan.failures
    assert "topology.k8s.aws/zone-id=use1-az1" in str(refusal.reasons)


def test_pods_are_spread_over_zone_ids() -> None:
    pods: tuple[Pod, ...] = app(6, cpu="1500m", spread=(spread(names.ZONE_ID),))
    asked = question(*pods, instance_types={node_class().name: identified(question().instance_types["default"])})  # type: ignore[index]
    assert domains(asked, schedule(asked), names.ZONE_ID) == dict.fromkeys(IDS.values(), 2)


def test_node_is_labeled_with_the_zone_id_of_its_subnet() -> None:
    known = node_class(subnets=(Subnet("subnet-a", ZONE_A, IDS[ZONE_A]),))
    facts = [fact for fact in load_bundled_catalog().types if fact.name == "t3.large"]
    market = MarketData({fact.name: (ZONE_A,) for fact in facts}, {fact.name: 10**8 for fact in facts})
    types = build_instance_types(facts, market, known)
    plan = decide(
        snapshot(claims=(claim(),), instances=(machine(),), classes=(known,), instance_types={known.name: types})
    )
    [record] = [action for action in plan.actions if isinstance(action, RecordLaunch)]
    assert record.labels[names.ZONE_ID] == IDS[ZONE_A]
