"""Capacity reservations are found by selector terms and used only by launches that target them."""

from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler
from typing import Any

import msgspec
import pytest

from agent.aws import errors
from agent.aws.capacity_reservations import find_capacity_reservations
from agent.aws.create_fleet import FleetResponse, build_fleet_request
from agent.aws.launch_templates import launch_template_data, template_content, with_shutdown_behavior
from agent.aws.nodeclass_resolution import NodeClassResolver, ResolvedClass
from agent.aws.session import AwsSession
from agent.daemon.nodeclass_cache import NodeClassCache
from agent.join.userdata import RenderOptions
from agent.manifests import ParsedNodeClass
from agent.manifests.kinds.ec2nodeclass_selectors import CapacityReservationSelectorTerm
from agent.model.ec2 import PlacementGroup
from agent.model.kubernetes import Meta
from agent.model.names import ClassName
from tests.join.classes import FACTS
from tests.loopback import Loopback
from tests.sim.aws.server import REGION, ZONE_A, ZONE_C, World, class_spec

KIND = "CapacityReservationsReady"


def reserve(world: World, name: str, count: int = 1, **fields: object) -> None:
    about = {"id": name, "type": "t3.medium", "zone": ZONE_A, "count": count}
    world.server.ask("/_reservations", about | fields)


def resolve(world: World, *terms: object, previous: ResolvedClass | None = None) -> ResolvedClass:
    spec = class_spec(capacityReservationSelectorTerms=list(terms))
    return NodeClassResolver(world.session).resolve(spec, (), (), previous)


def found(world: World, *terms: object) -> dict[str, int]:
    return {r.id: r.available_count for r in resolve(world, *terms).reservations}


def status(resolved: ResolvedClass) -> tuple[str, str]:
    return next((c.status, c.reason) for c in resolved.conditions if c.type == KIND)


def into(world: World, name: str, claim: str = "claim-uid", market: str = "") -> FleetResponse:
    content = template_content(class_spec(), world.resolved(), ClassName("default"), "#!/bin/sh\n")
    pinned = msgspec.structs.replace(content, reservation=name, market=market or msgspec.UNSET)
    template_id, version = world.templates.ensure(pinned)
    request = msgspec.structs.replace(
        world.request(kind="reserved", claim=claim),
        template_id=template_id,
        template_version=version,
        reservation=name,
        market=market,
    )
    return world.ec2.create_fleet(request, world.token(claim))


def test_selector_terms_match_by_tags_id_owner_or_match_criteria(world: World) -> None:
    reserve(world, "cr-1", 3, tags={"team": "ml"})
    reserve(world, "cr-2", 2, tags={"team": "web"}, criteria="open")
    reserve(world, "cr-3", 1, owner="210987654321", tags={"team": "ml"})
    assert found(world, {"tags": {"team": "ml"}}) == {"cr-1": 3, "cr-3": 1}
    assert found(world, {"tags": {"team": "*"}, "ownerID": "210987654321"}) == {"cr-3": 1}
    assert found(world, {"id": "cr-2"}, {"id": "cr-3"}) == {"cr-2": 2, "cr-3": 1}
    assert found(world, {"instanceMatchCriteria": "open"}) == {"cr-2": 2}


def test_only_active_linux_reservations_are_found_across_all_pages(world: World) -> None:
    reserve(world, "cr-1")
    reserve(world, "cr-2", state="expired")
    reserve(world, "cr-3", platform="Windows")
    reserve(world, "cr-4", 0, endDate="2030-01-01T00:00:00.000Z")
    world.server.ask("/_pages", {"limit": 1})
    assert found(world, {"instanceMatchCriteria": "targeted"}) == {"cr-1": 1, "cr-4": 0}


def test_no_selector_term_makes_no_call_and_no_match_is_not_an_error(world: World) -> None:
    nothing = resolve(world)
    assert (nothing.ready, status(nothing)) == (True, ("True", KIND))
    assert world.server.calls("DescribeCapacityReservations") == []
    for term in ({"tags": {"none": "such"}}, {"id": "cr-0"}):
        empty = resolve(world, term)
        assert (empty.ready, empty.reservations, status(empty)) == (True, (), ("True", KIND))


def test_throttling_keeps_cached_reservations_but_denial_makes_nodeclass_not_ready(
    world: World,
) -> None:
    reserve(world, "cr-1")
    before = resolve(world, {"id": "cr-1"})
    world.server.fault("DescribeCapacityReservations", code="RequestLimitExceeded", status=503, times=-1)
    meanwhile = resolve(world, {"id": "cr-1"}, previous=before)
    assert (meanwhile.ready, meanwhile.reservations) == (True, before.reservations)
    world.server.ask("/_faults", method="DELETE")
    world.server.fault("DescribeCapacityReservations", code="UnauthorizedOperation", status=403, times=-1)
    denied = resolve(world, {"id": "cr-1"}, previous=before)
    assert (denied.ready, status(denied)[0]) == (False, "Unknown")


def test_an_instance_runs_in_the_reservation_that_its_template_names(world: World) -> None:
    reserve(world, "cr-1", 2)
    answer = into(world, "cr-1")
    assert answer.instance is not None
    assert answer.instance.capacity_type == "reserved"
    machine = world.ec2.get_instance(answer.instance.id)
    assert machine is not None
    assert (machine.capacity_type, machine.zone) == ("reserved", ZONE_A)
    assert found(world, {"id": "cr-1"}) == {"cr-1": 1}
    world.ec2.terminate(answer.instance.id)
    assert found(world, {"id": "cr-1"}) == {"cr-1": 2}


def test_instance_becomes_on_demand_when_its_reservation_expires(world: World) -> None:
    reserve(world, "cr-1")
    answer = into(world, "cr-1")
    assert answer.instance is not None
    reserve(world, "cr-1", state="expired")
    machine = world.ec2.get_instance(answer.instance.id)
    assert machine is not None
    assert (machine.alive, machine.capacity_type) == (True, "on-demand")


@pytest.mark.parametrize(
    ("name", "code", "kind"),
    [
        ("cr-1", "ReservationCapacityExceeded", errors.CapacityUnavailable),
        ("cr-none", "InvalidCapacityReservationId.NotFound", errors.Gone),
    ],
)
def test_launch_into_full_or_missing_reservation_fails(
    world: World, name: str, code: str, kind: type[errors.AwsError]
) -> None:
    reserve(world, "cr-1", 0)
    answer = into(world, name)
    assert answer.instance is None
    assert [(e.code, e.instance_type, e.zone) for e in answer.errors] == [(code, "t3.medium", ZONE_A)]
    assert isinstance(answer.failure, kind)


MARKETS: list[tuple[str, dict[str, object]]] = [
    ("capacity-block", {"kind": "capacity-block"}),
    ("interruptible-capacity-reservation", {"interruptible": True}),
]


@pytest.mark.parametrize(("market", "about"), MARKETS)
def test_capacity_blocks_and_interruptible_reservations_need_their_own_market_type(
    world: World, market: str, about: dict[str, object]
) -> None:
    reserve(world, "cr-1", **about)
    assert [r.market for r in resolve(world, {"id": "cr-1"}).reservations] == [market]
    assert isinstance(into(world, "cr-1").failure, errors.Invalid), "as if it were an ordinary one"
    answer = into(world, "cr-1", "second", market)
    assert answer.instance is not None, answer.errors
    machine = world.ec2.get_instance(answer.instance.id)
    assert machine is not None
    assert (answer.instance.capacity_type, machine.capacity_type) == ("reserved", "reserved")


def test_only_capacity_blocks_have_a_reclaim_time_before_their_end(world: World) -> None:
    end = datetime(2030, 1, 1, 11, 30, tzinfo=UTC)
    for name, about in {
        "cr-1": {"kind": "capacity-block"},
        "cr-2": {"kind": "capacity-block", "launchStatus": "launchable"},
        "cr-3": {},
    }.items():
        reserve(world, name, endDate="2030-01-01T11:30:00.000Z", **about)
    reclaimed = [r.reclaimed_at for r in resolve(world, {"instanceMatchCriteria": "targeted"}).reservations]
    assert reclaimed == [end - timedelta(minutes=30), end - timedelta(hours=1), None]


def test_no_allocation_strategy_is_given_for_a_capacity_block(world: World) -> None:
    plain = msgspec.structs.replace(world.request(kind="reserved"), reservation="cr-1")
    block = msgspec.structs.replace(plain, market="capacity-block")
    asked = [build_fleet_request(request, "token") for request in (plain, block)]
    assert [a["TargetCapacitySpecification"].get("DefaultTargetCapacityType") for a in asked] == [
        "on-demand",
        "capacity-block",
    ]
    assert asked[0].keys() - asked[1].keys() == {"OnDemandOptions"}


def test_capacity_block_that_has_not_started_provides_no_capacity(world: World) -> None:
    reserve(world, "cr-1", kind="capacity-block", state="scheduled")
    assert found(world, {"id": "cr-1"}) == {}
    assert isinstance(into(world, "cr-1", market="capacity-block").failure, errors.CapacityUnavailable)


def test_on_demand_launch_does_not_use_open_reservation(world: World) -> None:
    reserve(world, "cr-1", 1, criteria="open")
    machine = world.ec2.get_instance(world.launch())
    assert machine is not None
    assert machine.capacity_type == "on-demand"
    assert found(world, {"id": "cr-1"}) == {"cr-1": 1}
    assert into(world, "cr-1", claim="second").instance is not None


def test_launch_template_targets_its_reservation_or_opts_out_of_all(world: World) -> None:
    plain = template_content(class_spec(), world.resolved(), ClassName("default"), "#!/bin/sh\n")
    pinned = msgspec.structs.replace(plain, reservation="cr-1")
    written: list[Any] = [launch_template_data(content) for content in (plain, pinned)]
    asked = [data.pop("CapacityReservationSpecification") for data in written]
    assert written[0] == written[1]
    assert plain.hash != pinned.hash
    assert asked == [
        {"CapacityReservationPreference": "none"},
        {
            "CapacityReservationPreference": "capacity-reservations-only",
            "CapacityReservationTarget": {"CapacityReservationId": "cr-1"},
        },
    ]


def test_instance_that_matches_open_reservation_by_chance_counts_as_on_demand(world: World) -> None:
    reserve(world, "cr-1", 1, criteria="open", zone=ZONE_C)
    world.session.client("ec2").run_instances(
        ImageId=world.override("t3.medium").image_id,
        InstanceType="t3.medium",
        SubnetId=world.subnets[ZONE_C],
        MinCount=1,
        MaxCount=1,
        TagSpecifications=[
            {"ResourceType": "instance", "Tags": [{"Key": k, "Value": v} for k, v in world.request().tags.items()]}
        ],
    )
    assert [m.capacity_type for m in world.ec2.list_instances()] == ["on-demand"]
    assert found(world, {"id": "cr-1"}) == {"cr-1": 0}


def test_launch_templates_of_selected_reservations_count_as_in_use(world: World) -> None:
    reserve(world, "cr-1")
    spec = class_spec(capacityReservationSelectorTerms=[{"id": "cr-1"}])
    manifests = (ParsedNodeClass(Meta("default", uid="uid"), spec),)
    now = datetime(2026, 11, 25, 9, 0, tzinfo=UTC)
    classes = NodeClassCache(NodeClassResolver(world.session), lambda: manifests, RenderOptions(), lambda: now)
    classes.facts = FACTS
    assert classes.reservations_at() is None
    assert classes.refresh()
    plain, pinned = (classes.launch_template(ClassName("default"), name) for name in ("", "cr-1"))
    assert (plain.reservation, pinned.reservation) == ("", "cr-1")
    stopping = {with_shutdown_behavior(plain, "on-demand").hash, with_shutdown_behavior(pinned, "reserved").hash}
    assert classes.template_hashes() == {plain.hash, *stopping}
    assert classes.reservations_at() == now
    [model] = classes.models()
    assert [(r.id, r.available_count) for r in model.reservations] == [("cr-1", 1)]


class InPlacementGroup(BaseHTTPRequestHandler):
    """DescribeCapacityReservations of an account that has one within a placement group, and one without."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        group = "<placementGroupArn>arn:aws:ec2:r:1:placement-group/near</placementGroupArn>"
        items = "".join(
            f"<item><capacityReservationId>{name}</capacityReservationId>{more}</item>"
            for name, more in (("cr-near", group), ("cr-free", ""))
        )
        self.send_response(200)
        self.end_headers()
        body = f"<capacityReservationSet>{items}</capacityReservationSet>"
        self.wfile.write(
            f"<DescribeCapacityReservationsResponse>{body}</DescribeCapacityReservationsResponse>".encode()
        )

    def log_message(self, format: str, *arguments: object) -> None:  # noqa: A002 - as it is overridden
        pass


@pytest.mark.usefixtures("world")
@pytest.mark.parametrize(
    ("group", "usable"),
    [
        (None, ["cr-free"]),
        (PlacementGroup("pg-1", "far"), ["cr-free"]),
        (PlacementGroup("pg-2", "near"), ["cr-free", "cr-near"]),
    ],
)
def test_reservation_in_placement_group_is_found_only_if_nodeclass_selects_the_group(
    monkeypatch: pytest.MonkeyPatch, group: PlacementGroup | None, usable: list[str]
) -> None:
    service = Loopback(InPlacementGroup)
    monkeypatch.setenv("AWS_ENDPOINT_URL", service.url)
    session = AwsSession(REGION)
    try:
        found = find_capacity_reservations(session, [CapacityReservationSelectorTerm(tags={"team": "*"})], group)
    finally:
        session.close()
        service.close()
    assert [one.id for one in found] == usable
