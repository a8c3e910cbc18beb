"""A NodeClaim waits while information is missing, and is deleted only for a known error."""

from datetime import timedelta
from typing import Any

import pytest
from msgspec.structs import replace

from agent.core.lifecycle.nodeclaims import next_step
from agent.core.state.cluster import ClusterState
from agent.model import actions as a
from agent.model.kubernetes import Condition, NodeClaim
from agent.model.resources import ZERO
from tests.build import NOW, amounts, claim, conditions, machine, meta, node, node_class, pod, snapshot

MINE = claim(meta=meta("mine"), pool=None)
GPU = {"nvidia.com/gpu": "1"}


def steps(own: NodeClaim, **fields: Any) -> tuple[a.Action, ...]:
    return next_step(ClusterState.of(snapshot(claims=(own,), **fields)), own).actions


def given_up(own: NodeClaim, **fields: Any) -> str:
    [step] = steps(own, **fields)
    assert isinstance(step, a.DeleteClaim)
    return step.reason.code


@pytest.mark.parametrize("own", [MINE, claim()], ids=["by hand", "of a pool"])
@pytest.mark.parametrize(
    "unknown",
    [
        {"instance_types": {}},
        {"classes": (node_class(conditions=()),)},
        {"classes": (node_class(conditions=(Condition("Ready", "Unknown"),)),)},
        {"classes": (node_class(conditions=(Condition("Ready", "False"),), resolving=True),)},
    ],
    ids=["no catalogue", "new class", "no answer of AWS", "mended class"],
)
def test_nodeclaim_waits_while_its_nodeclass_or_the_instance_types_are_unknown(
    own: NodeClaim, unknown: dict[str, Any]
) -> None:
    assert steps(own, **unknown) == ()


def test_only_a_nodeclaim_that_a_pool_would_recreate_times_out_before_its_first_attempt() -> None:
    late = {"instance_types": {}, "now": NOW + timedelta(hours=1)}
    assert given_up(claim(), **late) == "LaunchTimeout"
    assert steps(MINE, **late) == ()


def test_nodeclaim_is_deleted_if_its_nodeclass_is_not_ready_or_remains_missing() -> None:
    assert given_up(MINE, classes=(node_class(conditions=(Condition("Ready", "False"),)),)) == "NodeClassNotReady"
    assert steps(MINE, classes=()) == ()
    assert given_up(MINE, classes=(), now=NOW + timedelta(seconds=15)) == "NodeClassNotReady"


def test_manual_nodeclaim_gets_only_instance_types_that_fit_its_requests() -> None:
    [step] = steps(claim(meta=meta("mine"), pool=None, requests=amounts("3", "11Gi")))
    assert isinstance(step, a.ContinueLaunch)
    assert {o.instance_type for o in step.candidates} == {"t3.xlarge"}


def test_nodeclaim_without_requests_gets_no_type_smaller_than_the_reserved_overhead() -> None:
    reserving = {
        name: tuple(replace(kind, overhead=amounts("0", "9Gi")) for kind in kinds)
        for name, kinds in snapshot().instance_types.items()
    }
    [step] = steps(claim(meta=meta("mine"), pool=None, requests=ZERO), instance_types=reserving)
    assert isinstance(step, a.ContinueLaunch)
    assert {o.instance_type for o in step.candidates} == {"t3.xlarge"}


def test_nodeclaim_is_deleted_if_its_node_is_deleted_before_registration() -> None:
    deleted = node(machine(), meta=meta(machine().id, deleted_at=NOW, finalizers=("foregroundDeletion",)))
    assert given_up(claim(instance=machine()), instances=(machine(),), nodes=(deleted,)) == "NodeDeleted"


def test_dra_resource_counts_as_registered_once_a_pod_that_requests_it_is_bound() -> None:
    own = claim(instance=machine(), conditions=conditions("Launched", "Registered"), requests=amounts(**GPU))
    joined = {"instances": (machine(),), "nodes": (node(machine(), taints=()),)}
    assert steps(own, pods=(pod(node=machine().id), pod("waits", requests=amounts(**GPU))), **joined) == ()
    [step] = steps(own, pods=(pod(node=machine().id, requests=amounts(**GPU)),), **joined)
    assert isinstance(step, a.InitializeNode)
