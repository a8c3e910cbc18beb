"""Consolidation, drift and repair find devices for the pods that they reschedule, as kube-scheduler will."""

from collections.abc import Callable
from pathlib import Path

import pytest

from agent.model import names
from tests.core.devices.device_plans import ATTRIBUTES, actions, bought, gpu_node, gpu_pool, plan, user
from tests.device_objects import Json, claiming, memory_at_least, nvidia_driver, request, resource_claim, template

LARGE = memory_at_least("20Gi")
Cause = Callable[[list[Json]], Json]
"""Gives a node a reason to go, and returns its pool."""


def underutilized(_: list[Json]) -> Json:
    return gpu_pool(disruption={"consolidateAfter": "0s", "budgets": [{"nodes": "100%"}]})


def kept() -> Json:
    return gpu_pool(disruption={"consolidateAfter": "Never", "budgets": [{"nodes": "100%"}]})


def drifted(there: list[Json]) -> Json:
    made, version = kept(), {names.NODEPOOL_HASH_VERSION: "v3"}
    made["metadata"]["annotations"] = {names.NODEPOOL_HASH: "new", **version}
    there[0]["metadata"]["annotations"] = {names.NODEPOOL_HASH: "old", **version}
    return made


def unhealthy(there: list[Json]) -> Json:
    there[1]["status"]["conditions"][0] |= {"status": "False", "lastTransitionTime": "2026-11-20T10:00:00Z"}
    return kept()


CAUSES = pytest.mark.parametrize("cause", [underutilized, drifted, unhealthy])


def old_node(cause: Cause, *selectors: str) -> list[Json]:
    """Return a pool and its node that has to go: a g5.12xlarge, on which one pod has one GPU."""
    there = gpu_node("old", "g5.12xlarge")
    return [cause(there), *there, resource_claim("c", request(*selectors), node="old"), user("p", "old", "c")]


def fixed_node(instance_type: str) -> list[Json]:
    """Return a node with its slice, which is not Joinery's."""
    _, node, published = gpu_node("fixed", instance_type)
    del node["metadata"]["labels"][names.NODEPOOL]
    return [node, published]


def disrupted(answer: Json) -> list[str]:
    return [name for one in actions(answer, "disrupt") for name in one["nodes"]]


@CAUSES
def test_the_replacement_has_a_device_that_the_claim_selects(tmp_path: Path, cause: Cause) -> None:
    answer = plan(tmp_path, *old_node(cause, LARGE))
    assert (disrupted(answer), bought(answer)) == (["old"], ["g5.xlarge"])


@CAUSES
@pytest.mark.parametrize(("other", "new"), [("g5.xlarge", []), ("g4dn.xlarge", ["g5.xlarge"])])
def test_a_free_device_is_used_if_it_is_selected(tmp_path: Path, cause: Cause, other: str, new: list[str]) -> None:
    answer = plan(tmp_path, *old_node(cause, LARGE), *fixed_node(other))
    assert (disrupted(answer), bought(answer)) == (["old"], new)


@CAUSES
def test_an_allocated_device_is_not_used(tmp_path: Path, cause: Cause) -> None:
    taken = (resource_claim("other", request(), node="fixed"), user("q", "fixed", "other"))
    answer = plan(tmp_path, *old_node(cause), *fixed_node("g5.xlarge"), *taken)
    assert (disrupted(answer), bought(answer)) == (["old"], ["g4dn.xlarge"])


@CAUSES
def test_one_free_device_serves_only_one_of_two_pods(tmp_path: Path, cause: Cause) -> None:
    second = (resource_claim("d", request(), node="old", devices=(1,)), user("q", "old", "d"))
    answer = plan(tmp_path, *old_node(cause), *second, *fixed_node("g5.xlarge"))
    assert (disrupted(answer), bought(answer)) == (["old"], ["g4dn.xlarge"])


@CAUSES
def test_the_replacement_has_a_device_for_a_daemonset_too(tmp_path: Path, cause: Cause) -> None:
    spec = {"template": {"spec": claiming("d", template="t")["spec"]}}
    daemonset = {"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "d"}, "spec": spec}
    answer = plan(tmp_path, *old_node(cause), template("t", request()), daemonset)
    assert (disrupted(answer), bought(answer)) == (["old"], ["g4dn.12xlarge"])


@CAUSES
def test_node_is_not_removed_if_no_other_node_can_serve_its_pods_claim(tmp_path: Path, cause: Cause) -> None:
    for objects in (old_node(cause, f"{ATTRIBUTES}.uuid == 'GPU-old-0'"), [*old_node(cause), nvidia_driver()]):
        answer = plan(tmp_path, *objects)
        assert (disrupted(answer), bought(answer)) == ([], [])
