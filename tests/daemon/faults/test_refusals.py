"""What EC2 refuses is left out as widely as it is refused, and everything else is bought meanwhile."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from agent.report.fleet import needs_attention
from tests.daemon.faults.playing import BOTH, Wire, cluster, ours, running, settled
from tests.virtual import cloud, world
from tests.virtual.line import Call, Mishap

LARGE_MEMORY = {"cpu": "1", "memory": "60Gi"}


@pytest.fixture
def x_family(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """A region that has a type whose quota is not that of the others."""
    monkeypatch.setitem(cloud.TYPES, "x1e.xlarge", (4, 124928, 834))
    world._facts.cache_clear()
    yield
    world._facts.cache_clear()


@pytest.mark.usefixtures("x_family")
def test_a_quota_of_one_family_group_holds_up_no_other() -> None:
    types = {"key": "node.kubernetes.io/instance-type", "operator": "In", "values": ["t3.medium", "x1e.xlarge"]}
    with cluster() as land:
        land.template(requirements=[types])
        land.pool(limits={"cpu": 100, "memory": "1000Gi"})
        land.cloud.capacity["x1e.xlarge", "*", "*"] = "VcpuLimitExceeded"
        land.land.deploy("heavy", 1, **LARGE_MEMORY)
        land.run(30)
        land.land.deploy("scan", 1)
        land.run(90)
        assert running(land, "scan") == 1
        assert running(land, "heavy") == 0
        assert {i.kind for i in ours(land)} == {"t3.medium"}


def test_spot_is_bought_first_and_on_demand_seconds_after_it_is_refused() -> None:
    wire = Wire()
    with cluster(wire) as land:
        land.template(requirements=BOTH)
        land.land.deploy("scan", 1)
        land.until(lambda: bool(ours(land)))
        assert [i.capacity_type for i in ours(land)] == ["spot"]
        land.cloud.capacity["*", "*", "spot"] = 0
        land.land.deploy("more", 3, cpu="1500m")
        before = land.fibers.now
        land.until(lambda: any(i.capacity_type == "on-demand" for i in ours(land)), step=0.5)
        assert land.fibers.now - before <= 5.0, "the batch window, and one refusal"
        assert settled(land) == []


def test_throttling_within_an_answer_is_tried_again_after_seconds() -> None:
    with cluster() as land:
        land.cloud.capacity["*", "*", "*"] = "RequestLimitExceeded"
        land.land.deploy("scan", 1)
        land.run(8)
        land.cloud.capacity.clear()
        land.run(12)
        assert len(ours(land)) == 1
        assert settled(land) == []


def test_a_refusal_of_the_whole_call_for_want_of_capacity_is_not_asked_for_at_once_again() -> None:
    def refused(call: Call) -> Mishap | None:
        return Mishap("refuse", "InsufficientInstanceCapacity") if call.action == "CreateFleet" else None

    wire = Wire()
    with cluster(wire) as land:
        wire.fault = refused
        land.land.deploy("scan", 1)
        land.run(170)
        assert wire.calls["CreateFleet"] <= 2


@pytest.mark.parametrize("code", ["InvalidPlacementGroup.Unknown", "InvalidSubnetID.NotFound"])
def test_what_a_class_names_and_ec2_no_longer_has_is_not_asked_for_without_end(code: str) -> None:
    wire = Wire()
    with cluster(wire, idle_seconds=10.0) as land:
        land.cloud.capacity["*", "*", "*"] = code
        land.land.deploy("scan", 1)
        land.run(60)
        assert 1 < wire.calls["CreateFleet"] <= 8
        land.cloud.capacity.clear()
        land.run(240)
        assert running(land) == 1


@pytest.mark.parametrize("code", ["MaxFleetCountExceeded", "Blocked", "PendingVerification"])
def test_status_names_a_restriction_of_the_account_and_nodes_come_once_it_is_lifted(code: str) -> None:
    wire = Wire()
    with cluster(wire, idle_seconds=10.0) as land:
        wire.fault = lambda call: Mishap("refuse", code) if call.action == "CreateFleet" else None
        land.land.deploy("scan", 1)
        land.run(170)
        said = " ".join(trouble.message for trouble in needs_attention(land.processes[-1].status()))
        assert "AWS restricts this account" in said
        assert "ask AWS Support" in said
        assert "no capacity" not in said
        wire.fault = lambda _: None
        land.run(300)
        assert running(land) == 1
