"""Property tests of plans for pods with topology constraints; the scheduler raises if its verifier objects."""

from collections import Counter
from typing import Any

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from agent.core.provisioning.scheduler import schedule
from agent.core.scheduling.input_and_result import SchedulingInput
from tests.core.provisioning.bin_packing.packing_helpers import with_claims
from tests.core.scheduling.laws_topology_helpers import LAWS, worlds
from tests.core.scheduling.neighbours import app


@LAWS
@given(worlds())
def test_every_pod_is_placed_or_unschedulable_and_the_verifier_passes(asked: SchedulingInput) -> None:
    plan = schedule(asked)
    assert Counter([p.pod for p in plan.placements] + [r.pod for r in plan.failures]) == Counter(
        p.key for p in asked.pods
    )
    assert all(reason.message for refusal in plan.failures for _, reason in refusal.reasons)


@LAWS
@given(worlds(), st.randoms(use_true_random=False))
def test_the_plan_does_not_depend_on_the_order_of_anything(asked: SchedulingInput, random: Any) -> None:
    def mixed(values: tuple[Any, ...]) -> tuple[Any, ...]:
        return tuple(random.sample(values, len(values)))

    other = msgspec.structs.replace(
        asked,
        pods=mixed(asked.pods),
        bound=mixed(asked.bound),
        nodes=mixed(asked.nodes),
        pools=mixed(tuple(asked.pools)),
    )
    assert schedule(other) == schedule(asked)


@LAWS
@given(worlds())
def test_pods_with_in_flight_nodeclaims_get_no_second_launch(asked: SchedulingInput) -> None:
    plan = schedule(asked)
    again = schedule(with_claims(asked, plan))
    promised = {key for launch in plan.launches for key in launch.pods}
    assert not promised & {key for launch in again.launches for key in launch.pods}


@LAWS
@given(worlds())
def test_pods_in_an_unrelated_namespace_do_not_change_other_placements(asked: SchedulingInput) -> None:
    plan = schedule(asked)
    stranger = app(1, "stranger", namespace="elsewhere", cpu="500")
    other = schedule(msgspec.structs.replace(asked, pods=(*asked.pods, *stranger)))
    assert other.placements == plan.placements
