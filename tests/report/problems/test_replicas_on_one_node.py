"""`joinery status` shows the taint of full nodes, and notes the replicas that it has gathered."""

import pytest
from msgspec.structs import replace

from agent.aws.bundled_instance_types import price_table
from agent.core.decide import decide
from agent.model import names
from agent.model.kubernetes import Taint, Toleration
from agent.model.scheduling_constraints import TopologySpread
from agent.report.status.document_builder import summary
from agent.report.status.status_text import Screen, status
from agent.report.status_document import needs_attention
from tests.core.memory_usage.full_workers_helpers import WEB, Workers, web
from tests.core.memory_usage.used_memory_helpers import replica


def fleet_of(snapshot):
    return summary(snapshot, decide(snapshot), price_table("us-east-1"))


def notes(snapshot):
    return [one.message for one in fleet_of(snapshot).trouble if one.code == "ReplicasGathered"]


def gathered(*pods, **fields):
    return Workers().fixed("attic", mib=5500, **({"is_full": True} | fields)).bought(*(pods or (web(0), web(1))))


def test_status_shows_the_taint_and_the_service_without_an_alarm():
    fleet = fleet_of(gathered().snapshot())
    said = status(fleet, Screen())
    assert not needs_attention(fleet)
    assert [line.split()[0] for line in said.splitlines() if f"tainted {names.MEMORY_TAINT}" in line] == ["attic"]
    assert "note: all 2 replicas of Deployment default/web run on node i-" in said
    assert "Service default/web loses them all" in said
    assert f"require a topology spread over {names.HOSTNAME}" in said
    assert "requests" not in said


@pytest.mark.parametrize(
    "workers",
    [
        gathered(is_full=False),
        gathered(unschedulable=True),
        gathered(web(0)),
        gathered(replica("queue-v1-0"), replica("queue-v1-1")),
        gathered().bought(web(2)),
        gathered().fixed("barn"),
        gathered(*(web(n, node_selector={names.NODEPOOL: "workers"}) for n in range(2))),
        gathered(*(web(n, tolerations=(Toleration(names.MEMORY_TAINT, "Exists"),)) for n in range(2))),
    ],
    ids=["no taint", "cordoned", "one replica", "no Service", "apart", "another node", "a selector", "a toleration"],
)
def test_there_is_no_note_unless_the_taint_gathers_a_service(workers):
    assert not notes(workers.snapshot())


@pytest.mark.parametrize(("labels", "count"), [({}, 1), ({names.ZONE: "us-east-1a"}, 0)])
def test_a_bought_node_draws_no_replica_from_a_worker_without_a_zone(labels, count):
    workers = gathered(replica("queue-v1-0")).fixed("barn", web(0), web(1), labels=labels)
    assert len(notes(workers.snapshot())) == count


def test_replicas_that_kubeadm_has_started_on_the_control_plane_are_not_blamed_on_the_taint():
    dns = (web(number, tolerations=(Toleration(names.CONTROL_PLANE, "Exists"),)) for number in range(2))
    closed = {"labels": {names.CONTROL_PLANE: ""}, "taints": (Taint(names.CONTROL_PLANE, "NoSchedule"),)}
    assert not notes(gathered(replica("queue-v1-0")).fixed("control", *dns, **closed).snapshot())


def test_replicas_that_would_overfill_the_worker_are_led_to_a_new_node():
    (note,) = notes(gathered(web(0, "2Gi"), web(1, "2Gi")).snapshot())
    assert "first set the requests" in note

    spread = (TopologySpread(names.HOSTNAME, 1, WEB),)
    followed = Workers().fixed("attic", replica("db-v1-0", "6Gi")).bought(web(0, "2Gi", spread=spread))
    followed.pods.append(replace(web(1, "2Gi", spread=spread), ready=False))
    assert len(decide(followed.snapshot()).launches) == 1


def test_a_workload_with_an_autoscaler_is_led_away_from_a_spread_that_would_buy_a_node_for_each_replica():
    (note,) = notes(gathered().snapshot())
    assert note.index("if an autoscaler changes their number, let them tolerate") < note.index("topology spread")

    def launches(**advised):
        workers = Workers().fixed("attic", replica("db-v1-0", "6Gi"), web(0, **advised)).bought(web(1, **advised))
        workers.pods += [replace(web(number, "2Gi", **advised), ready=False) for number in range(2, 10)]
        return len(decide(workers.snapshot()).launches)

    tolerant = launches(tolerations=(Toleration(names.MEMORY_TAINT, "Exists"),))
    assert tolerant == launches() < launches(spread=(TopologySpread(names.HOSTNAME, 1, WEB),))
