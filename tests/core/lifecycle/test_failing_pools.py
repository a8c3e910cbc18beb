"""Which failed launches make a pool a problem, and what ends the problem."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import of_kind
from agent.model import names
from agent.model.ec2 import Image
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.scheduling_constraints import Requirement
from tests.build import NOW, claim, conditions, failed_claim, failed_instance, machine, meta, node_class, pool, snapshot

MINUTE = timedelta(minutes=1)


def failing_pools(plan):
    return of_kind(plan.stored.backoffs, BackoffKind.FAILING_POOL)


def plan_after_failure(*other_claims, state_reason="Client.InstanceInitiatedShutdown", **meta_fields):
    instance = failed_instance(state_reason=state_reason)
    return decide(snapshot(claims=(failed_claim(instance, **meta_fields), *other_claims), instances=(instance,)))


def plan_of_new_process(**fields):
    """Return the plan of a daemon that starts a month after a failed join, when the NodeClaim is long gone."""
    configmap = StateConfigMap(stored=plan_after_failure().stored)
    return decide(snapshot(now=NOW + timedelta(days=30), configmap=configmap, **fields))


def joined_claim(joined_at, **annotations):
    joined = claim(instance=machine(), conditions=conditions("Launched", "Registered", at=joined_at))
    return replace(joined, meta=replace(joined.meta, annotations=annotations))


@pytest.mark.parametrize(
    ("state_reason", "is_problem"),
    [
        ("Client.InstanceInitiatedShutdown", True),
        ("Client.InvalidKMSKey.InvalidState", True),
        ("Client.UserInitiatedShutdown", False),
        ("Server.SpotInstanceTermination", False),
        ("Server.InternalError", False),
    ],
)
def test_failed_join_is_a_problem_unless_ec2_or_a_user_terminated_the_instance(state_reason, is_problem):
    assert bool(failing_pools(plan_after_failure(state_reason=state_reason))) == is_problem


def test_one_failure_is_no_problem_if_a_node_has_joined_since_its_launch():
    assert not failing_pools(plan_after_failure(joined_claim(NOW - MINUTE)))
    assert failing_pools(plan_after_failure(joined_claim(NOW - 3 * MINUTE)))


def test_the_failure_of_a_launch_from_before_the_last_edit_is_no_problem():
    assert not failing_pools(plan_after_failure(annotations={names.NODEPOOL_HASH: "older"}))


@pytest.mark.parametrize(("tested_image", "is_problem"), [("ami-1", True), ("ami-baked", False), ("", False)])
def test_of_all_test_nodes_only_one_from_the_base_image_makes_its_pool_a_problem(tested_image, is_problem):
    annotations = {names.TEST_NODE: "2126-01-01T00:00:00Z", names.TESTED_IMAGE: tested_image}
    assert bool(failing_pools(plan_after_failure(annotations=annotations))) == is_problem


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"pools": (pool(meta=meta("workers", generation=2)),)},
        {"classes": (node_class(resolving=True, images=()),)},
        {"claims": (joined_claim(NOW + MINUTE, **{names.ADOPTED_INSTANCE: "i-1"}),)},
        {"claims": (joined_claim(NOW + MINUTE, **{names.NODEPOOL_HASH: "older"}),)},
    ],
    ids=["nothing", "edited limits", "unresolved class", "adopted node", "node from before the edit"],
)
def test_problem_persists_across_a_restart_and_unrelated_changes(fields):
    assert failing_pools(plan_of_new_process(**fields))["workers"].tries == 1


@pytest.mark.parametrize(
    "fields",
    [
        {"claims": (joined_claim(NOW + MINUTE),)},
        {"claims": (joined_claim(NOW + MINUTE, **{names.TEST_NODE: "2126-01-01T00:00:00Z"}),)},
        {"classes": (node_class(meta=meta("default", generation=2)),)},
        {"classes": (node_class(images=(Image("ami-2"),)),)},
        {"pools": (pool(requirements=(Requirement(names.ARCH, "In", ("amd64",)),)),)},
        {"pools": ()},
    ],
    ids=["a node", "joinery try", "edited class", "other image", "edited requirements", "deleted pool"],
)
def test_join_or_edit_clears_the_problem_and_this_is_stored(fields):
    plan = plan_of_new_process(**fields)
    assert not failing_pools(plan)
    assert plan.in_process_state.state_being_stored is not None
