"""If all workers are fixed, the memory-full taint never leaves just one untainted node for all pods."""

import random

import pytest

from agent.core.memory_usage.safety_margin import MIB
from agent.model import names
from agent.model.kubernetes import Taint, Toleration
from tests.core.memory_usage.full_workers_helpers import Workers, web
from tests.core.memory_usage.used_memory_helpers import replica

FULL = 4500
CONTROL_PLANE = {names.CONTROL_PLANE: ""}
CLOSED = (Taint(names.CONTROL_PLANE, "NoSchedule"),)
DEDICATED = (Taint("team", "NoSchedule"),)


def one_full(**fields):
    return Workers().fixed("attic", mib=FULL, **fields).fixed("barn")


@pytest.mark.parametrize("is_full", [False, True])
def test_full_worker_is_not_tainted_if_there_is_only_one_other_worker(is_full):
    assert one_full(has_memory_full_taint=is_full).tainted() == set()


@pytest.mark.parametrize("seed", range(40))
def test_full_workers_are_tainted_unless_exactly_one_untainted_worker_would_remain(seed):
    chance, workers = random.Random(seed), Workers()
    used = {
        f"w{number}": chance.choice((0, FULL + 100 * number, FULL + 100 * number))
        for number in range(chance.randint(2, 5))
    }
    for name, mib in used.items():
        workers.fixed(name, mib=mib)
    full = sorted(name for name, mib in used.items() if mib)
    assert workers.tainted() == set(full[1:] if len(used) - len(full) == 1 else full)


@pytest.mark.parametrize(
    ("third", "counts"),
    [
        ({}, True),
        ({"labels": CONTROL_PLANE}, True),
        ({"labels": CONTROL_PLANE, "taints": CLOSED}, False),
        ({"unschedulable": True}, False),
        ({"ready": "Unknown"}, False),
        ({"taints": DEDICATED}, False),
        ({"taints": (Taint("team", "NoExecute"),)}, False),
        ({"taints": (Taint("old", "PreferNoSchedule"),)}, False),
        ({"labels": {names.REPLACE_LABEL: ""}}, False),
    ],
)
def test_third_node_allows_the_taint_only_if_it_accepts_pods(third, counts):
    assert one_full().fixed("cellar", **third).tainted() == ({"attic"} if counts else set())


def test_schedulable_control_plane_does_not_become_the_only_untainted_node():
    assert Workers().fixed("attic", mib=FULL).fixed("control", labels=CONTROL_PLANE).tainted() == set()


def test_replicas_that_tolerate_the_control_plane_taint_do_not_prevent_the_taint():
    dns = [web(number, tolerations=(Toleration(names.CONTROL_PLANE, "Exists"),)) for number in range(2)]
    workers = Workers().fixed("attic", mib=FULL).fixed("control", *dns, labels=CONTROL_PLANE, taints=CLOSED)
    assert workers.tainted() == {"attic"}


@pytest.mark.parametrize("taints", [(), DEDICATED])
def test_neither_worker_is_tainted_if_replicas_select_only_those_two(taints):
    rules = {"node_selector": {"tier": "web"}, "tolerations": (Toleration("team", "Exists"),)}
    about = {"labels": {"tier": "web"}, "taints": taints}
    workers = Workers().fixed("attic", mib=FULL, **about).fixed("barn", web(0, **rules), web(1, **rules), **about)
    assert workers.fixed("cellar").fixed("den").fixed("eaves", mib=FULL).tainted() == {"eaves"}


def test_launched_node_allows_the_taint_unless_it_is_dedicated_to_other_pods():
    assert Workers().fixed("attic", mib=FULL).bought(web(0)).tainted() == {"attic"}
    job = replica("build-v1-0", tolerations=(Toleration("team", "Exists"),), node_selector={names.NODEPOOL: "workers"})
    assert one_full().bought(job, taints=DEDICATED).tainted() == set()


@pytest.mark.parametrize(("attic_mib", "tainted"), [(FULL + 300, "cellar"), (FULL + 1200, "attic")])
def test_full_workers_swap_the_taint_only_for_a_clear_difference(attic_mib, tainted):
    workers = (
        Workers().fixed("attic", mib=attic_mib).fixed("barn").fixed("cellar", mib=FULL, has_memory_full_taint=True)
    )
    assert workers.tainted() == {tainted}


@pytest.mark.parametrize(
    ("memory", "mib", "tainted"), [("200Mi", 0, set()), ("3Gi", 0, {"attic"}), ("0", 2500, {"attic"})]
)
def test_during_a_drain_a_worker_is_tainted_only_if_evicted_pods_could_overfill_it(memory, mib, tainted):
    workers = one_full().fixed("cellar", web(0, memory), labels={names.REPLACE_LABEL: ""})
    workers.used["default/web-v1-0"] = mib * MIB
    assert workers.tainted() == tainted


def test_worker_with_free_memory_is_not_tainted_because_of_a_large_pod_elsewhere():
    workers = Workers().fixed("attic", mib=6000).fixed("barn", mib=2800).fixed("cellar").fixed("den")
    assert workers.tainted() == {"attic"}
