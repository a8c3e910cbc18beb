"""Whether a pod fits on a node depends on free capacity, taints, selectors, affinity and volumes."""

import pytest

from agent.core.draining.pod_destinations import PodPlacements
from agent.core.scheduling.node_fit import node_allows_pod, pod_fits_node
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Meta, Taint
from agent.model.scheduling_constraints import Requirement
from agent.model.volumes import PersistentVolume, PersistentVolumeClaim
from tests.build import machine, meta, node, pod, snapshot

IN_A = ((Requirement(names.ZONE, "In", ("a",)),),)
A, B = (
    node(machine(number), meta=meta(zone, labels={names.ZONE: zone}), taints=()) for number, zone in enumerate("ab", 1)
)
NEEDS_OF_ZONE_A = [{"node_selector": {names.ZONE: "a"}}, {"affinity_terms": IN_A}, {"claims": ("data",)}]


def cluster(*pods):
    volume = PersistentVolume(Meta("disk"), terms=IN_A, driver="ebs.csi.aws.com")
    claim = PersistentVolumeClaim(Meta("data", pod().meta.namespace), volume="disk", phase="Bound")
    return ClusterState.of(snapshot(nodes=(A, B), pods=pods, volumes=(volume,), volume_claims=(claim,)))


@pytest.mark.parametrize("need", NEEDS_OF_ZONE_A)
def test_drain_first_evicts_the_pod_that_can_run_on_only_one_node(need):
    choosy, easy = pod("choosy", **need), pod("easy")
    places = PodPlacements(ready_targets={choosy.key: A, easy.key: B})
    assert places.most_constrained_pods(cluster(), [easy, choosy]) == [choosy]


def test_full_node_allows_a_pod_but_does_not_fit_it():
    full = cluster(pod("large", cpu=f"{A.allocatable.cpu_milli}m", node=A.name))
    assert (node_allows_pod(full, pod(), A), pod_fits_node(full, pod(), A), pod_fits_node(full, pod(), B)) == (
        True,
        False,
        True,
    )


def test_given_taints_replace_those_of_the_node():
    tainted = node(machine(), taints=(Taint("leaving", "NoSchedule"),))
    assert (pod_fits_node(cluster(), pod(), tainted), pod_fits_node(cluster(), pod(), tainted, taints=())) == (
        False,
        True,
    )
