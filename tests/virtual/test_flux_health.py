"""What a Flux Kustomization with `wait: true` concludes from the status of NodePools and EC2NodeClasses.

Flux judges such kinds with kstatus. See `checkGeneration` and `checkReadyCondition`:
https://github.com/fluxcd/cli-utils/blob/092c8ba638c209c250511e0e96d92f8b17e9593d/pkg/kstatus/status/generic.go
https://github.com/fluxcd/cli-utils/blob/aee78231da3872551003382e16e8cc2a988f85e2/pkg/kstatus/status/status.go
"""

import pytest

from agent.model.kubernetes import Condition
from tests.virtual.classes_helpers import ask
from tests.virtual.models.api_server import CLASSES, POOLS
from tests.virtual.models.world import APPROVALS, CLASS, POOL, World

POOL_PATH = f"/{POOLS}/{POOL}"
CLASS_PATH = f"/{CLASSES}/{CLASS}"


def is_healthy_for_flux(stored) -> bool:
    """Apply the rule of kstatus: it skips each check whose field is absent."""
    generation = stored["metadata"]["generation"]
    status = stored.get("status", {})
    if status.get("observedGeneration", generation) != generation:
        return False
    return all(condition["status"] == "True" for condition in ready_conditions(stored))


def ready_conditions(stored):
    return [condition for condition in stored.get("status", {}).get("conditions", ()) if condition["type"] == "Ready"]


def record_health(world: World, path: str) -> list[bool]:
    """Return a list that gets Flux's verdict after every change of the object."""
    verdicts = []

    def on_change(collection, _kind, stored) -> None:
        if f"/{collection}/{stored['metadata']['name']}" == path:
            verdicts.append(is_healthy_for_flux(stored))

    world.cluster.watchers.append(on_change)
    return verdicts


@pytest.fixture
def world():
    with World(idle_seconds=60) as running:
        running.start("daemon")
        running.run(60)
        assert is_healthy_for_flux(running.cluster.get(POOL_PATH))
        assert is_healthy_for_flux(running.cluster.get(CLASS_PATH))
        yield running


def test_flux_continues_during_a_pause(world):
    verdicts = record_health(world, POOL_PATH)
    world.cluster.put(APPROVALS, {"metadata": {}, "data": {"paused": "true"}})
    world.run(60)
    [ready] = ready_conditions(world.cluster.get(POOL_PATH))
    assert (ready["reason"], set(verdicts)) == ("Paused", {True})


def test_flux_waits_for_a_valid_edit_and_then_continues(world):
    pool_verdicts = record_health(world, POOL_PATH)
    class_verdicts = record_health(world, CLASS_PATH)
    world.pool(weight=5)
    ask(world, context="shared")
    world.run(60)
    for verdicts in (pool_verdicts, class_verdicts):
        assert (verdicts[0], verdicts[-1]) == (False, True)


def test_a_pool_with_a_typo_is_never_healthy(world):
    verdicts = record_health(world, POOL_PATH)
    world.template(nodeClassRef={"group": "karpenter.k8s.aws", "kind": "EC2NodeClass", "name": "typo"})
    world.run(60)
    assert set(verdicts) == {False}


def test_a_commit_that_edits_the_pool_and_breaks_its_class_makes_neither_healthy(world):
    pool_verdicts = record_health(world, POOL_PATH)
    class_verdicts = record_health(world, CLASS_PATH)
    world.resolver.fault = Condition("Ready", "False", "SubnetsNotFound", "no subnet matches")
    ask(world, subnetSelectorTerms=[{"tags": {"Name": "typo"}}])
    world.pool(weight=5)
    world.run(60)
    assert set(pool_verdicts) == set(class_verdicts) == {False}
    assert world.cluster.get(CLASS_PATH)["status"]["observedGeneration"] == 2


@pytest.mark.parametrize("path", [POOL_PATH, CLASS_PATH])
def test_daemon_sets_observed_generation_after_a_crd_upgrade(world, path):
    world.cluster.change(path, {"status": {"observedGeneration": -1}})
    world.run(60)
    assert is_healthy_for_flux(world.cluster.get(path))


@pytest.mark.parametrize("path", [POOL_PATH, CLASS_PATH])
def test_crd_of_0_13_0_that_prunes_observed_generation_causes_no_write(world, path):
    world.cluster.change(path, {"status": {"observedGeneration": None}})
    verdicts_after_writes = record_health(world, path)
    world.run(300)
    assert verdicts_after_writes == []
