"""In its closed hours a pool launches nothing and removes its nodes, and it reopens just before users return."""

from datetime import timedelta
from typing import Any

import msgspec
import pytest

from agent.core.decide import decide
from agent.manifests.kinds.closed_hours_annotation import parse_closed_windows
from agent.model import names
from agent.model.kubernetes import ClosedWindow, DisruptionBudget, NodePool
from tests.build import NOW, meta, pod
from tests.core.disruption.methods.repair_helpers import sick
from tests.core.disruption.rules_disruption_helpers import ANY, OPEN, going, guard, kept, own, running, small, world

NIGHT = ClosedWindow("0 12 * * *", 8 * 3600)
"""From now on."""


def closed(*windows: ClosedWindow, **fields: Any) -> tuple[NodePool, ...]:
    return (msgspec.structs.replace(ANY, closed=windows or (NIGHT,), budgets=OPEN, **fields),)


def test_closed_pool_removes_all_nodes_and_pending_pods_report_reopening_time() -> None:
    fleet = [own(n, running(f"p{n}", cpu="1900m")) for n in range(1, 5)]
    assert "Closed" not in going(decide(world(*fleet, pools=closed(ClosedWindow("1 12 * * *", 60))))).values()
    plan = decide(world(*fleet, pods=(pod("new"),), pools=closed()))
    assert set(going(plan).values()) == {"Closed"}
    assert (len(going(plan)), plan.launches) == (4, ())
    told = {refusal.pod: refusal.reasons[0][1].message for refusal in plan.scheduling_failures}
    assert told.keys() == {"default/new", *(f"default/p{n}" for n in range(1, 5))}
    assert "NodePool workers is shut down until 2026-11-25 19:55 UTC (joinery.sh/closed)" in told["default/new"]


def test_closed_pool_launches_again_five_minutes_before_window_ends() -> None:
    opens = NOW + timedelta(hours=8) - timedelta(minutes=5)
    for now, launches in ((opens - timedelta(seconds=1), 0), (opens, 1)):
        plan = decide(world(pods=(pod("new"),), pools=closed(), now=now))
        assert len(plan.launches) == launches
    assert decide(world(pods=(pod("new"),), pools=closed())).next_at == opens


def test_consecutive_closed_windows_merge_in_pool_time_zone() -> None:
    zone = meta("workers", annotations={names.TIME_ZONE: "Asia/Seoul"})
    pools = closed(ClosedWindow("0 20 * * *", 3600 * 4), ClosedWindow("0 0 * * *", 3600 * 6), meta=zone)
    (refusal,) = decide(world(pods=(pod("new"),), pools=pools)).scheduling_failures
    assert "shut down until 2026-11-25 20:55 UTC" in refusal.reasons[0][1].message


def test_pod_annotations_and_pdbs_block_closed_pool_node_unless_it_has_a_deadline() -> None:
    about = meta("job", namespace="default", annotations={names.SAFE_TO_EVICT: "false"})
    plan = decide(world(own(1, small("job", meta=about)), own(2, small("b")), pools=closed()))
    assert going(plan) == {"workers-2": "Closed"}
    assert "Closed Pod default/job" in kept(plan)
    guarded = own(1, small("a"))
    assert going(decide(world(guarded, pdbs=(guard(),), pools=closed()))) == {}
    late = own(1, small("a"), termination_grace_seconds=600)
    assert going(decide(world(late, pdbs=(guard(),), pools=closed()))) == {"workers-1": "Closed"}


def test_unhealthy_node_is_removed_at_closing_time_unless_do_not_disrupt_is_set() -> None:
    unrepaired = {names.DO_NOT_REPAIR: "true"}
    assert going(decide(world(sick(annotations=unrepaired), pools=closed()))) == {"workers-1": "Closed"}
    examined = sick(annotations=unrepaired | {names.DO_NOT_DISRUPT: "true"})
    assert going(decide(world(examined, pools=closed()))) == {}


@pytest.mark.parametrize(
    ("text", "windows", "fault"),
    [
        ('- {schedule: "0 20 * * mon-fri", duration: 11h}', (ClosedWindow("0 20 * * mon-fri", 39_600),), ""),
        ("", (), ""),
        ('- {schedule: "at night", duration: 11h}', (), "schedule"),
        ('- {schedule: "0 20 * * *"}', (), "duration"),
        ("{", (), "the NodePool is not shut down"),
        ("20:00", (), "the NodePool is not shut down"),
    ],
)
def test_closed_annotation_is_parsed_and_invalid_value_leaves_pool_open(
    text: str, windows: tuple[ClosedWindow, ...], fault: str
) -> None:
    found, faults = parse_closed_windows(text)
    assert found == windows
    assert bool(faults) is bool(fault)
    assert all(fault in one and "the NodePool is not shut down" in one for one in faults)


def test_node_is_not_removed_if_pdb_forbids_its_replicas_being_down_until_pool_opens() -> None:
    def plan_for(allowed, *others, **claim):
        both = own(1, *(small(name, owner_uid="web") for name in "ab"), **claim)
        budget = msgspec.structs.replace(guard(), disruptions_allowed=allowed)
        return decide(world(both, pdbs=(budget,), pools=(*closed(), *others)))

    assert going(plan_for(1)) == {}
    assert [one.message for one in plan_for(1).blocked if one.reason == "Closed"] == [
        (
            f"PodDisruptionBudget {guard().key} does not allow 2 pods to be down "
            "for the whole of the NodePool's scheduled shutdown"
        )
    ]
    assert going(plan_for(2)) == {"workers-1": "Closed"}
    assert going(plan_for(1, termination_grace_seconds=600)) == {"workers-1": "Closed"}
    assert going(plan_for(1, termination_grace_seconds=48 * 3600)) == {}
    assert going(plan_for(1, msgspec.structs.replace(ANY, meta=meta("open")))) == {"workers-1": "Closed"}


@pytest.mark.parametrize("allowed", [0, 1])
@pytest.mark.parametrize(
    ("window", "is_told"),
    [
        (NIGHT, False),
        (ClosedWindow("0 12 * * wed", 84 * 3600), False),
        (ClosedWindow("0 12 25 11 *", 14 * 86400), True),
        (ClosedWindow("0 0 * * *", 86400), True),
        (ClosedWindow("* * * * *", 3600), True),
    ],
    ids=["a night", "a long weekend", "holidays", "every day", "every minute"],
)
def test_node_blocked_by_pdb_gives_warning_if_its_pool_is_closed_for_long(window, is_told, allowed) -> None:
    both = own(1, *(small(name, owner_uid="web") for name in "ab"))
    budget = msgspec.structs.replace(guard(), disruptions_allowed=allowed)
    plan = decide(world(both, pdbs=(budget,), pools=closed(window)))
    told = [notice.reason.message for notice in plan.notices if notice.reason.code == "NodeKept"]
    assert going(plan) == {}
    assert [f"NodePool's scheduled shutdown, but PodDisruptionBudget {budget.key}" in one for one in told] == [
        True
    ] * is_told


def test_pdb_that_starting_replica_will_unblock_gives_no_warning() -> None:
    starting = pod(
        "b", cpu="300m", memory="300Mi", owner_uid="web", meta=meta("b", namespace="default", created_at=NOW)
    )
    both = own(1, small("a", owner_uid="web"), starting)
    plan = decide(world(both, pdbs=(guard(),), pools=closed(ClosedWindow("0 0 * * *", 86400))))
    assert (going(plan), [one for one in plan.notices if one.reason.code == "NodeKept"]) == ({}, [])


def test_only_one_of_two_nodes_that_share_a_pdb_is_removed() -> None:
    nodes = (own(number, running(f"p{number}", cpu="1900m", owner_uid="web")) for number in (1, 2))
    assert going(decide(world(*nodes, pdbs=(guard(1),), pools=closed()))) == {"workers-1": "Closed"}


def test_node_whose_replicas_need_capacity_elsewhere_is_removed_first_and_alone() -> None:
    other = own(1, running("other", cpu="1900m", meta=meta("other", namespace="other")))
    both = own(2, *(small(name, owner_uid="web") for name in "ab"))
    about = {"pdbs": (guard(1),), "pools": (*closed(), msgspec.structs.replace(ANY, meta=meta("open")))}
    assert going(decide(world(other, both, **about))) == {"workers-2": "Closed"}
    draining = msgspec.structs.replace(both.claim, meta=msgspec.structs.replace(both.claim.meta, deleted_at=NOW))
    for minutes, goes in ((14, False), (15, True)):
        plan = decide(world(other, both._replace(claim=draining), now=NOW + timedelta(minutes=minutes), **about))
        assert (going(plan).get("workers-1") == "Closed") is goes


def test_fixed_worker_waiting_for_pool_to_open_does_not_block_closed_pool_nodes() -> None:
    other = own(1, running("other", cpu="1900m", meta=meta("other", namespace="other")))
    worker = own(2, *(small(name, owner_uid="web") for name in "ab"))
    labels = {names.HOSTNAME: worker.node.name, names.REPLACE_LABEL: names.REPLACE_WAITING}
    waiting = msgspec.structs.replace(worker.node, meta=meta(worker.node.name, labels=labels))
    about = {"claims": (other.claim,), "instances": (other.machine,), "pdbs": (guard(1),), "pools": closed()}
    assert going(decide(world(other, worker._replace(node=waiting), **about))) == {"workers-1": "Closed"}


def database(name):
    return small(name, owner_kind="StatefulSet", owner_uid=name)


def begun(node):
    about = msgspec.structs.replace(node.claim.meta, deleted_at=NOW)
    return node._replace(claim=msgspec.structs.replace(node.claim, meta=about))


@pytest.mark.parametrize("at_once", ["1", "100%"])
def test_nodes_without_database_are_removed_first_and_database_only_nodes_last(at_once) -> None:
    pools = (msgspec.structs.replace(closed()[0], budgets=(DisruptionBudget(nodes=at_once),)),)
    nodes = [own(1, database("db")), own(2, database("queue"), small("a")), own(3, small("b"), small("c"), small("d"))]
    for left in (3, 2, 1):
        assert going(decide(world(*nodes[:left], pools=pools))) == {f"workers-{left}": "Closed"}


def test_database_node_waits_up_to_15_minutes_for_pods_of_other_draining_nodes() -> None:
    def goes(*pods, minutes=0):
        nodes = own(1, running("db", cpu="1900m", owner_kind="StatefulSet")), begun(own(2, *pods))
        return "workers-1" in going(decide(world(*nodes, pools=closed(), now=NOW + timedelta(minutes=minutes))))

    ending = small("web", meta=meta("web", namespace="default", deleted_at=NOW + timedelta(seconds=30)))
    assert (goes(small("web")), goes(ending), goes()) == (False, False, True)
    assert goes(small("web"), minutes=15)


def test_database_node_does_not_wait_for_node_whose_removal_is_blocked() -> None:
    protected = small("web", meta=meta("web", namespace="default", annotations={names.DO_NOT_DISRUPT: "true"}))
    assert going(decide(world(own(1, database("db")), own(2, protected), pools=closed()))) == {"workers-1": "Closed"}


@pytest.mark.parametrize(("seconds", "goes"), [(-1, True), (1, False)], ids=["from the day", "from tonight"])
def test_node_whose_drain_was_canceled_is_not_retried_in_same_closed_window(seconds, goes) -> None:
    both = own(1, *(small(name, owner_uid="web") for name in "ab"))
    about = msgspec.structs.replace(both.claim.meta, created_at=NOW + timedelta(seconds=seconds))
    both = both._replace(claim=msgspec.structs.replace(both.claim, meta=about))
    pools = (*closed(), msgspec.structs.replace(ANY, meta=meta("open")))
    plan = decide(world(both, pdbs=(guard(1),), pools=pools, now=NOW + timedelta(minutes=10)))
    assert (going(plan).get("workers-1") == "Closed") is goes


def test_node_whose_pods_need_capacity_gets_pool_budget_before_node_with_deadline() -> None:
    other = running("other", cpu="1900m", meta=meta("other", namespace="other"))
    nodes = own(1, other, termination_grace_seconds=600), own(2, database("db"), small("web", owner_uid="web"))
    pools = (
        msgspec.structs.replace(closed()[0], budgets=(DisruptionBudget(nodes="1"),)),
        msgspec.structs.replace(ANY, meta=meta("open")),
    )
    assert going(decide(world(*nodes, pdbs=(guard(1),), pools=pools))) == {"workers-2": "Closed"}


def operated(name):
    return small(name, owner_kind="Cluster", owner_uid="pg", claims=(name,))


def dump(namespace="default", age=timedelta(minutes=10), **fields):
    about = meta("dump", namespace=namespace, created_at=NOW - age)
    return small("dump", meta=about, owner_kind="", restart_policy="Never", started_at=NOW - age, **fields)


BLOG = small("blog", owner_uid="blog", claims=("uploads",))
DATABASES = {
    "a StatefulSet": [database("db")],
    "an operator's single instance": [operated("pg-1")],
    "an operator's two instances": [operated("pg-1"), operated("pg-2")],
    "a store's Deployment with a volume": [
        small("db", owner_uid="db", claims=("db",), data_store_evidence="port 3306")
    ],
}


@pytest.mark.parametrize("kind", DATABASES)
@pytest.mark.parametrize("client", [small("web"), BLOG], ids=["a site", "a blog with a volume"])
def test_database_node_is_removed_after_its_clients_node(kind, client):
    assert going(decide(world(own(1, *DATABASES[kind]), own(2, client), pools=closed()))) == {"workers-2": "Closed"}


@pytest.mark.parametrize("kind", DATABASES)
def test_database_node_is_not_removed_until_run_to_completion_pods_finish(kind):
    plan = decide(world(own(1, *DATABASES[kind]), own(2, dump()), own(3, BLOG), pools=closed()))
    assert going(plan) == {"workers-3": "Closed"}
    assert "may be the database of pod default/dump, and is not evicted until default/dump has finished" in kept(plan)
    assert going(decide(world(own(1, *DATABASES[kind]), pools=closed()))) == {"workers-1": "Closed"}


@pytest.mark.parametrize(
    ("work", "pool", "stays"),
    [
        pytest.param(dump("other"), "workers", True, id="any work in the closed pool"),
        pytest.param(dump(), "open", True, id="work of its namespace elsewhere"),
        pytest.param(dump("other"), "open", False, id="other work elsewhere"),
        pytest.param(dump(age=timedelta(minutes=-1)), "workers", True, id="a dump at closing time"),
        pytest.param(dump(age=timedelta(hours=-1)), "workers", False, id="work that came at night"),
        pytest.param(dump(age=timedelta(days=2)), "workers", False, id="a pod that may never end"),
    ],
)
def test_database_node_is_not_blocked_by_unrelated_late_or_long_running_pods(work, pool, stays):
    pools = (*closed(), msgspec.structs.replace(ANY, meta=meta("open")))
    nodes = own(1, database("db")), own(2, work, labels={names.NODEPOOL: pool}, pool=pool)
    assert ("workers-1" not in going(decide(world(*nodes, pools=pools, now=NOW + timedelta(hours=2))))) is stays
