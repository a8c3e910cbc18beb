"""The models of kube-scheduler, of a ReplicaSet and of booting instances behave as the real ones."""

import pytest

from agent.model import names
from tests.virtual.histories.pods import apart
from tests.virtual.models.api_server import NODES, PODS, Json
from tests.virtual.models.components import condition
from tests.virtual.models.websites import Website
from tests.virtual.models.workloads import Deployment, amounts, is_ready
from tests.virtual.models.world import World

SIZE = {"cpu": "4", "memory": "16Gi", "pods": "110"}
SOFT_TAINT = {"key": "full", "effect": "PreferNoSchedule"}


def add_worker(world: World, name: str, zone: str | None, taints: tuple[Json, ...] = ()) -> Json:
    labels = {names.ZONE: zone} if zone else {}
    status = {"allocatable": SIZE, "conditions": [condition("Ready", "True")]}
    node = {"metadata": {"labels": labels}, "spec": {"taints": list(taints)}, "status": status}
    return world.cluster.put(f"/{NODES}/{name}", node)


@pytest.mark.sample(6)
@pytest.mark.parametrize(
    ("home_zone", "home_taints", "pod_spec", "lead"),
    [
        pytest.param("b", (), {}, 68, id="another zone"),
        pytest.param("a", (), {}, 26, id="the same zone"),
        pytest.param(None, (), {}, -100, id="no zone label"),
        pytest.param(None, (SOFT_TAINT,), {}, 200, id="no zone label, but a soft taint"),
        pytest.param("a", (), apart("web", required=False), 226, id="a preferred anti-affinity"),
    ],
)
def test_empty_node_outscores_node_of_first_replica_as_in_kube_scheduler(
    home_zone: str | None, home_taints: tuple[Json, ...], pod_spec: Json, lead: int
) -> None:
    with World() as world:
        nodes = [add_worker(world, "home", home_zone, home_taints), add_worker(world, "other", "a")]
        web = Deployment("web", cpu="1m", memory="1Mi", extra=pod_spec)
        first_replica = web.pod()
        first_replica["spec"]["nodeName"] = "home"
        world.cluster.put("/api/v1/namespaces/default/pods/web-1", first_replica)
        totals = world.components.scores.totals(web.pod(), nodes, {"home": amounts(SIZE), "other": amounts(SIZE)})
        assert totals["other"] - totals["home"] == lead


@pytest.mark.parametrize("seed", range(3))
def test_a_replica_set_deletes_a_pod_that_shares_its_node_before_a_younger_one(seed: int) -> None:
    with World(seed) as world:
        add_worker(world, "old", "a")
        website = Website(world, replicas=2)
        world.run(3600)
        add_worker(world, "new", "b")
        website.scale(3)
        world.run(60)
        website.scale(2)
        world.run(60)
        assert sorted(pod["spec"]["nodeName"] for pod in website.pods()) == ["new", "old"]


def test_nodes_that_are_launched_together_become_ready_at_different_times() -> None:
    with World() as world:
        world.pool(limits={"cpu": 12})
        world.start("one")
        world.components.deploy("scan", 3, cpu="3")
        world.run(120)
        pods = world.cluster.items(PODS)
        assert all(map(is_ready, pods))
        assert len({instance.launched // 5 for instance in world.cloud.alive() if instance.fleet}) == 1
        assert len({pod["status"]["startTime"] for pod in pods}) == 3
