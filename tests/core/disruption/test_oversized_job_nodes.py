"""A Job's arrival restarts consolidateAfter, unless a much cheaper node would do for it."""

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.model import names
from agent.model.actions import RecordPodEvent
from agent.model.resources import Resources
from agent.model.scheduling_constraints import Requirement
from tests.build import NOW, pool
from tests.core.disruption.rules_disruption_helpers import OLD, own, small, world

JOB = small("report", owner_kind="Job", restart_policy="Never")
LARGE = Resources(cpu_milli=3000)
USUAL = pool(consolidate_after_seconds=None)
ONLY_LARGE = replace(USUAL, requirements=(Requirement(names.INSTANCE_TYPE, "In", ("t3.xlarge",)),))


def restarts_the_clock(job=JOB, bought_for=LARGE, bought_at=NOW, pools=(USUAL,)):
    node = own(1, job, kind="t3.xlarge", requests=bought_for, last_pod_event_at=OLD)
    node = node._replace(claim=replace(node.claim, meta=replace(node.claim.meta, created_at=bought_at)))
    memory = decide(world(node._replace(pods=()), pools=pools)).in_process_state
    memory = replace(memory, oversized_removable_at={node.claim.uid: OLD})
    return any(
        isinstance(action, RecordPodEvent)
        for action in decide(world(node, pools=pools, in_process_state=memory)).actions
    )


@pytest.mark.parametrize("bought_for", [LARGE, Resources(cpu_milli=100, memory_bytes=12 << 30)])
def test_small_job_does_not_restart_consolidate_after_on_oversized_node(bought_for):
    assert not restarts_the_clock(bought_for=bought_for)


def test_job_that_needs_the_large_node_restarts_consolidate_after():
    assert restarts_the_clock(replace(JOB, requests=LARGE))
    assert restarts_the_clock(replace(JOB, node_selector={names.INSTANCE_TYPE: "t3.xlarge"}))
    assert restarts_the_clock(pools=(ONLY_LARGE,))


def test_the_small_types_of_another_pool_count_if_a_launch_would_try_them():
    assert not restarts_the_clock(pools=(ONLY_LARGE, pool("small")))
    assert restarts_the_clock(pools=(replace(ONLY_LARGE, weight=10), pool("small")))


def test_large_node_launched_for_small_job_counts_as_oversized_only_after_hours():
    assert restarts_the_clock(bought_for=JOB.requests)
    assert not restarts_the_clock(bought_for=JOB.requests, bought_at=OLD)
