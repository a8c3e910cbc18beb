"""The minimum memory that an imported NodePool requires of its nodes."""

import pytest

from agent.migration.minimum_node_memory import memory_floor
from tests.build import pod

pytestmark = pytest.mark.slow

MIXED = {"small": 2048, "medium": 4096, "large": 8192, "xlarge": 16384}


@pytest.mark.parametrize(
    ("sizes", "floor"), [((8192,), 4096), ((2048,), 2048), ((3840,), 3840), ((2048, 8192), 4096), ((1024,), 2048)]
)
def test_minimum_is_4_gib_or_the_size_of_smaller_workers_and_never_below_kubeadms_minimum(sizes, floor):
    workers = {f"worker-{number}": size for number, size in enumerate(sizes)}
    assert memory_floor(workers, [pod("web", node="worker-0")], has_metrics=False).mib == floor


@pytest.mark.parametrize(("node", "floor"), [("small", 4096), ("large", 8192), ("of-another-pool", 16384)])
def test_pod_without_memory_request_raises_minimum_to_its_workers_size_unless_measured(node, floor):
    pods = [pod("prometheus", memory="0", node=node), pod("web", node="xlarge")]

    assert memory_floor(MIXED, pods, has_metrics=False).mib == floor
    assert memory_floor(MIXED, pods, has_metrics=True).mib == 4096


def test_daemonset_and_finished_pods_do_not_raise_the_minimum():
    pods = [pod("proxy", memory="0", node="large", owner_kind="DaemonSet")]
    pods.append(pod("backup", memory="0", node="large", phase="Succeeded"))
    assert memory_floor(MIXED, pods, has_metrics=False).mib == 4096
