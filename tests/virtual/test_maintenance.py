"""Maintenance follows EC2's date, also if that is postponed or cancelled."""

import pytest

from agent.model import names
from tests.virtual.drift_helpers import nodes
from tests.virtual.models.api_server import PODS
from tests.virtual.models.network import Mishap
from tests.virtual.models.world import World

MINUTE, HOUR = 60.0, 3600.0


class Story:
    """A pod that must not be disrupted runs on an instance whose maintenance is ``seconds`` ahead."""

    def __init__(self, world: World, seconds: float) -> None:
        self.world, self.daemon = world, world.start("one")
        world.listing_seconds = world.chore_seconds = 10 * MINUTE
        world.components.deploy("db", 1, annotations={names.DO_NOT_DISRUPT: "true"})
        world.run(5 * MINUTE)
        [node], self._pods = nodes(world), self._uids()
        self.instance = world.cloud.instances[node]
        world.cloud.schedule_stop(self.instance, seconds)
        self.poll_and_run(5 * MINUTE)

    def poll_and_run(self, seconds: float) -> None:
        self.daemon.spawn(self.daemon.interruptions.poll_ec2, "poll")
        self.world.run(seconds)

    def _uids(self) -> set[str]:
        pods = (pod["metadata"] for pod in self.world.cluster.items(PODS))
        return {pod["uid"] for pod in pods if "deletionTimestamp" not in pod}

    @property
    def pod_runs(self) -> bool:
        return self._pods <= self._uids()

    @property
    def is_drained(self) -> bool:
        return any("deletionTimestamp" in claim["metadata"] for claim in self.world.claims())


@pytest.fixture
def world():
    with World(1, listenAddress="none", leaseDurationSeconds=300) as made:
        yield made


@pytest.mark.parametrize(("ahead", "is_drained"), [(80 * MINUTE, False), (30 * MINUTE, True)])
def test_a_protected_pod_outlives_a_cancelled_maintenance(world, ahead, is_drained):
    story = Story(world, ahead)
    assert story.is_drained == is_drained
    story.instance.stops_at = None
    story.poll_and_run(ahead)
    assert (story.pod_runs, story.is_drained) == (True, is_drained)


@pytest.mark.parametrize("ahead", [80 * MINUTE, 30 * MINUTE])
def test_a_protected_pod_runs_until_the_new_date_of_a_postponed_maintenance(world, ahead):
    story = Story(world, ahead)
    world.cloud.schedule_stop(story.instance, ahead + HOUR)
    story.poll_and_run(ahead)
    assert story.pod_runs
    world.run(HOUR)
    assert not story.pod_runs


def test_maintenance_date_still_applies_while_instance_status_cannot_be_read(world):
    story = Story(world, 80 * MINUTE)
    story.instance.stops_at = None
    refusal = Mishap("refuse", code="UnauthorizedOperation")
    story.daemon.network.mishap = lambda call: refusal if call.action == "DescribeInstanceStatus" else None
    story.poll_and_run(76 * MINUTE)
    assert not story.pod_runs
