"""Pods that spread over zones share their new nodes with pods that spread over nodes."""

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.model import names
from agent.model.actions import Launch
from agent.model.scheduling_constraints import Requirement, TopologySpread
from benchmarks import mixes
from benchmarks.workloads import pending_pod


def replicas(app, first_number, topology_key, cpu_milli, memory_mib, *, hard):
    spread = TopologySpread(topology_key, 1, (Requirement("app", "In", (app,)),), hard=hard)
    pods = [pending_pod(first_number + offset, cpu_milli, memory_mib, {"app": app}) for offset in range(3)]
    return [replace(pod, spread=(spread,)) for pod in pods]


def launches_of(plan):
    return [action for action in plan.actions if isinstance(action, Launch)]


@pytest.mark.parametrize("hard", [False, True], ids=["ScheduleAnyway", "DoNotSchedule"])
def test_three_nodes_meet_a_zone_spread_and_a_host_spread_of_three_replicas_each(hard):
    api_pods = replicas("api", 0, names.ZONE, 100, 128, hard=hard)
    web_pods = replicas("web", 3, names.HOSTNAME, 200, 256, hard=hard)

    plan = decide(replace(mixes.snapshot("micro", 1), pods=(*api_pods, *web_pods)))

    assert [len(launch.pods) for launch in launches_of(plan)] == [2, 2, 2]


def test_a_large_burst_needs_hardly_more_nodes_than_its_anti_affinity_does():
    """A fifth of these pods need a node each, and the pods that are tied to zones can share those nodes."""
    plan = decide(mixes.snapshot("diverse", 500))

    launches = launches_of(plan)
    assert sum(len(launch.pods) for launch in launches) == 500
    assert 100 <= len(launches) <= 105
