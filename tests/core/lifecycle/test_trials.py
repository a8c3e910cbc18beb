"""The trial node of `joinery try`: what may be launched for it, and that it does not affect its pool."""

from datetime import timedelta
from typing import Any

import msgspec
import pytest

from agent.core.decide import decide
from agent.core.lifecycle.protected_mode import JOIN_FAILURES_UNTIL_PROTECTED, ProtectedMode
from agent.core.provisioning.launch_drafts.edits import as_test_node
from agent.model import names
from agent.model.actions import DeleteClaim, DisruptNode, RegisterNode, SetProtectedMode
from agent.model.ec2 import CapacityError
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.in_process_state import InProcessState
from agent.model.inputs.snapshot import Snapshot
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.kubernetes import NodeClaim, NodePool
from agent.model.names import PoolName
from agent.model.times import rfc3339
from agent.try_node.instance_choice import TrialSetupError, cheapest_launch
from tests import build
from tests.build import NOW

LATER = NOW + timedelta(minutes=10)
MACHINE = build.machine()


def trial(deadline: str = rfc3339(LATER), **changes: Any) -> NodeClaim:
    claim = build.claim(instance=MACHINE)
    meta = msgspec.structs.replace(claim.meta, annotations={names.TEST_NODE: deadline}, **changes)
    return msgspec.structs.replace(claim, meta=meta)


def protected() -> NodePool:
    held = msgspec.json.encode(ProtectedMode(LATER, 1, 1, 1)).decode()
    return build.pool(meta=build.meta("workers", generation=1, annotations={names.PROTECTED_MODE: held}))


def kinds(snapshot: Snapshot) -> set[type]:
    return {type(action) for action in decide(snapshot).actions}


@pytest.mark.parametrize("pool", [build.pool(), build.pool(replicas=0), protected()], ids=["plain", "static", "held"])
def test_trial_node_uses_only_the_cheapest_offering_and_is_tainted(pool: NodePool) -> None:
    launch = cheapest_launch(build.snapshot(pools=(pool,)), pool)
    draft = as_test_node(launch.draft, LATER)
    asked = {entry.key: entry.values for entry in draft.requirements}
    assert (asked[names.INSTANCE_TYPE], asked[names.ZONE]) == (("t3.medium",), (launch.zone,))
    assert [(taint.key, taint.effect) for taint in draft.taints] == [(names.TEST_NODE, "NoSchedule")]


def test_offering_with_a_recent_capacity_error_is_skipped() -> None:
    memory = InProcessState(capacity_errors=(CapacityError("on-demand", LATER, "t3.medium"),))
    assert cheapest_launch(build.snapshot(in_process_state=memory), build.pool()).instance_type == "t3.large"


@pytest.mark.parametrize(
    ("world", "sentence"),
    [
        ({"settings": DecisionSettings(max_nodes=0)}, "maxNodes"),
        ({"settings": DecisionSettings(max_price_nano_usd=50_000_000)}, "maxPricePerHour"),
        (
            {
                "settings": DecisionSettings(launches_per_minute=1),
                "in_process_state": InProcessState(launch_times=(NOW,)),
            },
            "launchesPerMinute",
        ),
        ({"pools": (build.pool(limits={"cpu": 1000}),)}, "raise spec.limits"),
        ({"configmap": StateConfigMap(paused=True)}, "joinery resume"),
        ({"classes": (build.node_class(conditions=()),)}, "is not ready"),
        ({"instances": None}, "cannot read the instances"),
        (
            {"in_process_state": InProcessState(capacity_errors=(CapacityError("", LATER, code="Blocked"),))},
            "Blocked.*after 12:10",
        ),
    ],
)
def test_pool_and_cluster_limits_apply_to_the_trial_node(world: dict[str, Any], sentence: str) -> None:
    snapshot = build.snapshot(**world)
    with pytest.raises(TrialSetupError, match=sentence):
        cheapest_launch(snapshot, snapshot.pools[0])


@pytest.mark.parametrize("deadline", [rfc3339(NOW), "soon"])
def test_daemon_wakes_up_and_deletes_the_trial_node_at_its_deadline(deadline: str) -> None:
    waiting = decide(build.snapshot(claims=(trial(),), instances=(MACHINE,)))
    assert (waiting.next_at, [a for a in waiting.actions if isinstance(a, DeleteClaim)]) == (LATER, [])
    assert DeleteClaim in kinds(build.snapshot(claims=(trial(deadline),), instances=(MACHINE,)))


def test_join_of_a_trial_node_does_not_end_protected_mode() -> None:
    world = build.snapshot(pools=(protected(),), claims=(trial(),), instances=(MACHINE,), nodes=(build.node(MACHINE),))
    assert kinds(world) & {RegisterNode, SetProtectedMode} == {RegisterNode}


def test_failed_trial_node_causes_neither_protected_mode_nor_a_static_pool_back_off() -> None:
    memory = InProcessState(join_failures={PoolName("workers"): JOIN_FAILURES_UNTIL_PROTECTED - 1})
    pools, claims = (build.pool(replicas=0),), (trial(deleted_at=NOW),)
    plan = decide(build.snapshot(pools=pools, claims=claims, instances=(MACHINE,), in_process_state=memory))
    assert (plan.in_process_state.join_failures, plan.stored.backoffs) == (memory.join_failures, {})


def test_trial_node_does_not_count_as_a_replica_of_a_static_pool() -> None:
    world: dict[str, Any] = {"claims": (trial(),), "instances": (MACHINE,)}
    assert DisruptNode not in kinds(build.snapshot(pools=(build.pool(replicas=0),), **world))
    assert len(decide(build.snapshot(pools=(build.pool(replicas=1),), **world)).launches) == 1
