"""An evicted replica counts as unavailable at once, although the watch of pods shows the eviction later."""

import pytest

from agent.model import names
from tests.virtual.models.api_server import NODES
from tests.virtual.models.network import Mishap
from tests.virtual.ordinary.site import MINUTE, App, site

EVICTION = "POST pods/eviction"


def two_workers(cluster, *apps, spare="m5.xlarge"):
    """Return two fixed workers that share the applications' pods. A third, of the type ``spare``, is empty."""
    workers = [cluster.add_fixed_worker("m5.large") for _ in range(2)]
    cluster.install(*apps)
    cluster.run(2 * MINUTE)
    assert sorted(node for app in apps for node in cluster.nodes_of(app.name)) == workers
    cluster.add_fixed_worker(spare)
    for worker in workers:
        cluster.cluster.change(f"/{NODES}/{worker}", {"spec": {"unschedulable": True}})
    cluster.world.cycle_seconds = 0.02
    cluster.run(20 * MINUTE)
    return workers


def replace_one_after_the_other(cluster, first, second, mishap=None):
    """Begin the second drain just after the first one's eviction is sent, while the watch of pods lags."""
    network = cluster.world.processes[-1].network
    network.mishap = lambda call: mishap if call.action == EVICTION and network.begun["evict_pod"] == 1 else None
    cluster.world.weather.lag["pods"] = 8.0
    cluster.begin_replace(first)
    cluster.world.until(lambda: network.begun["evict_pod"] > 0, step=0.01)
    cluster.begin_replace(second)
    cluster.run(10 * MINUTE)
    for worker in (first, second):
        assert (
            cluster.cluster.get(f"/{NODES}/{worker}")["metadata"]["labels"][names.REPLACE_LABEL]
            == names.REPLACE_DRAINED
        )


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("spare", ["m5.xlarge", "m5.large"], ids=["room-for-both", "room-for-one"])
@pytest.mark.parametrize(
    "mishap", [None, Mishap("slow", seconds=3), Mishap("lost", seconds=0)], ids=["answered", "slow", "answer-lost"]
)
def test_drain_that_begins_a_moment_later_does_not_evict_a_second_replica(mishap, spare, order):
    with site("m5") as cluster:
        workers = two_workers(cluster, App("web", 2, 1200, 512), spare=spare)
        began = cluster.now
        replace_one_after_the_other(cluster, *workers[::order], mishap)
        assert cluster.fewest_nodes("web", began) == 1


@pytest.mark.parametrize("order", [1, -1])
def test_single_replicas_are_evicted_from_one_fixed_worker_at_a_time_in_either_order(order):
    with site("m5") as cluster:
        workers = two_workers(cluster, App("blog", 1, 1200, 512), App("wiki", 1, 1200, 512))
        began = cluster.now
        replace_one_after_the_other(cluster, *workers[::order])
        # An eviction is repeated until the watch shows it, so each pod's first one counts.
        first_evictions = {one.pod: one.at for one in reversed(cluster.evictions(began))}
        earlier, later = sorted(first_evictions.values())
        assert later - earlier >= App("blog").start_seconds


@pytest.mark.parametrize(
    ("code", "longest_wait"), [("403", 10), ("500", 2 * MINUTE + 15)], ids=["refused", "result-open"]
)
def test_failed_eviction_does_not_keep_blocking_eviction_of_the_other_replica(code, longest_wait):
    with site("m5") as cluster:
        first, second = two_workers(cluster, App("web", 2, 1200, 512))
        cluster.world.idle_seconds = 10.0  # as the real loop, since no event marks the end of that wait
        network = cluster.world.processes[-1].network
        network.mishap = lambda call: Mishap("refuse", code) if call.action == EVICTION else None
        cluster.begin_replace(first)
        cluster.run(MINUTE)
        assert network.begun["evict_pod"] > 0
        cluster.cluster.change(f"/{NODES}/{first}", {"metadata": {"labels": {names.REPLACE_LABEL: None}}})
        cluster.run(1)

        network.mishap = lambda _: None
        cluster.begin_replace(second)
        cluster.world.until(lambda: second not in cluster.nodes_of("web"), longest_wait)
        assert first in cluster.nodes_of("web")
