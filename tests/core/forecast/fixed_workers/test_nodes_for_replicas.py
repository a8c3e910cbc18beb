"""A saving counts the nodes that Joinery would launch afterwards to separate replicas."""

from msgspec.structs import replace

from agent.core.forecast.fixed_workers.fixed_worker_facts import FixedWorkerFacts
from agent.core.forecast.fixed_workers.removable_workers import find_removable_workers
from agent.model import names
from agent.model.inputs.decision_settings import DecisionSettings
from tests.core.disruption.replica_separation_helpers import POOL, replica, with_deployments
from tests.core.disruption.rules_disruption_helpers import world
from tests.core.forecast.fixed_workers.removable_workers_helpers import fixed

MEDIUM_PRICE = 52_000_000
LARGE_PRICE = 104_000_000


def saving(spare_price, *, api_cpu="1500m", shop_replicas=0, hand_over=True):
    """Return the saving for three workers. Only the empty one has a known price, and so may be removed."""
    pods = [replica(f"web-{number}", cpu="600m", node_name="first") for number in range(2)]
    pods += [replica(f"shop-{number}", cpu="300m", node_name="first") for number in range(shop_replicas)]
    pods.append(replica("api-0", cpu=api_cpu, node_name="second"))
    snapshot = world(pods=tuple(pods), pools=(POOL,), settings=DecisionSettings(hand_over=hand_over))
    nodes = tuple(fixed(name, **{names.HOSTNAME: name}) for name in ("first", "second", "spare"))
    snapshot = with_deployments(replace(snapshot, nodes=nodes), web=2, api=1, shop=shop_replicas)
    return find_removable_workers(snapshot, FixedWorkerFacts({"first": 0, "second": 0, "spare": spare_price}))


def test_the_saving_is_lower_by_the_node_that_a_replica_needs_once_the_spare_worker_is_gone():
    assert saving(LARGE_PRICE).instance_saving == LARGE_PRICE - MEDIUM_PRICE


def test_a_worker_is_not_removed_if_the_node_for_a_replica_would_cost_as_much():
    assert saving(MEDIUM_PRICE).nodes == ()


def test_no_node_is_counted_if_another_worker_has_capacity_or_joinery_moves_no_replica():
    assert saving(LARGE_PRICE, api_cpu="500m").instance_saving == LARGE_PRICE
    assert saving(LARGE_PRICE, hand_over=False).instance_saving == LARGE_PRICE


def test_free_capacity_counts_for_only_one_replica():
    assert saving(LARGE_PRICE, api_cpu="1300m").instance_saving == LARGE_PRICE
    assert saving(LARGE_PRICE, api_cpu="1300m", shop_replicas=2).instance_saving == LARGE_PRICE - MEDIUM_PRICE


def test_replicas_of_two_services_share_one_new_node():
    assert len(saving(LARGE_PRICE, api_cpu="1900m", shop_replicas=2).launches) == 1
