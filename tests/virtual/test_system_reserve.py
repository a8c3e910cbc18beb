"""Pods that use just their requests fill the nodes of a class that is written without a reserve."""

import pytest

from tests.virtual.models.api_server import CLASSES, NODES
from tests.virtual.models.components import amounts
from tests.virtual.models.kubelets import MIB, Kubelets
from tests.virtual.models.world import CLASS
from tests.virtual.ordinary.site import HOUR, MINUTE, App, site


@pytest.mark.parametrize(("family", "replicas", "mib"), [("t3", 3, 550), ("m5", 7, 1000)])
@pytest.mark.parametrize("kubelet", [None, {"systemReserved": {"memory": "0"}}], ids=["default", "declined"])
def test_no_pod_is_evicted_for_memory_unless_nodeclass_disables_the_system_reserve(family, replicas, mib, kubelet):
    with site(family, handOver=True) as cluster:
        cluster.cluster.change(f"/{CLASSES}/{CLASS}", {"spec": {"kubelet": kubelet}})
        cluster.world.chore_seconds = 2 * MINUTE
        kubelets = Kubelets(cluster, lambda _: mib)
        cluster.install(App("web", replicas, 100, mib))
        cluster.run(HOUR)

        assert len(cluster.nodes_of("web")) == replicas
        assert bool(kubelets.evictions) == (kubelet is not None)


def test_pods_can_use_all_allocatable_memory_without_eviction():
    with site("m5") as cluster:
        cluster.cluster.change(f"/{CLASSES}/{CLASS}", {"spec": {"kubelet": None}})
        used_mib = {"first": 1000}
        kubelets = Kubelets(cluster, lambda pod: used_mib[pod["metadata"]["labels"]["app"]])
        cluster.install(App("first", 1, 100, 1000))
        cluster.run(10 * MINUTE)
        [node] = cluster.nodes_of("first")
        offered_mib = amounts(cluster.cluster.get(f"/{NODES}/{node}")["status"]["allocatable"]).memory_bytes // MIB

        used_mib["rest"] = offered_mib - 1000
        cluster.install(App("rest", 1, 100, used_mib["rest"]))
        cluster.run(HOUR)

        assert (list(cluster.nodes_of("rest")), kubelets.evictions) == ([node], [])
