"""The least memory of an imported pool's nodes."""

import pytest

from agent.migration.minimum_node_memory import memory_floor
from tests.build import pod

pytestmark = pytest.mark.slow

MIXED = {"small": 2048, "medium": 4096, "large": 8192, "xlarge": 16384}


@pytest.mark.parametrize(
    ("sizes", "floor"), [((8192,), 4096), ((2048,), 2048), ((3840,), 3840), ((2048, 8192), 4096), ((1024,), 2048)]
)
def test_it_is_4_gib_or_the_size_of_smaller_workers_and_never_below_kubeadms_minimum(sizes, floor):
    workers = {f"worker-{number}": size for number, size in enumerate(sizes)}
    assert memory_floor(workers, [pod("web", node="worker-0")], has_metrics=False).mib == floor


@pytest.mark.parametrize(("node", "floor"), [("small", 4096), ("large", 8192), ("of-another-pool", 16384)])
def test_a_pod_that_requests_no_memory_keeps_the_size_of_its_worker_unless_it_is_measured(node, floor):
    pods = [pod("prometheus", memory="0", node=node), pod("web", node="xlarge")]

    assert memory_floor(MIXED, pods, has_metrics=False).mib == floor
    assert memory_floor(MIXED, pods, has_metrics=True).mib == 4096


def test_pods_that_go_with_their_node_or_have_ended_raise_no_floor():
    pods = [pod("proxy", memory="0", node="large", owner_kind="DaemonSet")]
    pods.append(pod("backup", memory="0", node="large", phase="Succeeded"))
    assert memory_floor(MIXED, pods, has_metrics=False).mib == 4096
