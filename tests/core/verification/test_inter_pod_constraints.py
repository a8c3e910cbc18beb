"""The verifier rejects plans that break an inter-pod constraint. Each plan is valid until one thing is changed."""

from collections.abc import Callable

import msgspec
import pytest

from agent.core.provisioning.scheduler import schedule
from agent.core.scheduling.input_and_result import SchedulingInput, SchedulingResult
from agent.core.verification import binding_order
from agent.model import names
from agent.model.kubernetes import Pod
from agent.model.names import NodeName, PodKey
from agent.model.plan import Placement
from agent.model.scheduling_constraints import HostPort
from tests.build import ZONE_A, ZONE_C
from tests.core.scheduling.neighbours import ZONE_B, app, fixed, question, running, spread, term

HOST = names.HOSTNAME
ROOMS = (fixed("n-a", ZONE_A), fixed("n-b", ZONE_B), fixed("n-c", ZONE_C), fixed("m-a", ZONE_A))


def asked(*pods: Pod, bound: tuple[Pod, ...] = ()) -> SchedulingInput:
    return question(*pods, nodes=ROOMS, bound=bound, pools=())


def moved(plan: SchedulingResult, **where: str) -> SchedulingResult:
    """The plan with pods on other nodes, in the same order; a name's underscores stand for hyphens."""
    to = {PodKey(f"default/{name.replace('_', '-')}"): NodeName(node) for name, node in where.items()}
    return msgspec.structs.replace(
        plan, placements=tuple(Placement(p.pod, node=to.get(p.pod, NodeName(p.node or ""))) for p in plan.placements)
    )


BROKEN: tuple[tuple[str, SchedulingInput, dict[str, str]], ...] = (
    (
        "topology spread on topology",
        asked(*app(3, spread=(spread(),))),
        {"web_0": "n-a", "web_1": "m-a", "web_2": "n-a"},
    ),
    ("topology spread on kubernetes", asked(*app(2, spread=(spread(HOST),))), {"web_0": "n-a", "web_1": "n-a"}),
    ("anti-affinity", asked(*app(2, anti_affinity=(term(),))), {"web_0": "n-a", "web_1": "m-a"}),
    ("anti-affinity", asked(*app(2, anti_affinity=(term(HOST),))), {"web_0": "n-a", "web_1": "n-a"}),
    (
        "anti-affinity",
        asked(*app(1), bound=(running("n-b", "db", anti_affinity=(term(),)),)),
        {"web_0": "n-b"},
    ),
    ("matches its podAffinity", asked(*app(2, affinity=(term(),))), {"web_0": "n-a", "web_1": "n-b"}),
    (
        "matches its podAffinity",
        asked(*app(1, affinity=(term(app="db"),)), bound=(running("n-b", "db"),)),
        {"web_0": "n-a"},
    ),
    ("host port 80", asked(*app(2, host_ports=(HostPort(80),))), {"web_0": "n-a", "web_1": "n-a"}),
    (
        "host port 80",
        asked(*app(1, host_ports=(HostPort(80),)), bound=(running("n-b", host_ports=(HostPort(80),)),)),
        {"web_0": "n-b"},
    ),
)


@pytest.mark.parametrize(("sentence", "world", "where"), BROKEN)
def test_plan_that_breaks_a_constraint_is_rejected_and_the_constraint_is_named(
    sentence: str, world: SchedulingInput, where: dict[str, str]
) -> None:
    plan = schedule(world)
    assert len(plan.placements) == len(world.pods)
    assert binding_order(world, plan) == (list(plan.placements), {})
    _, stuck = binding_order(world, moved(plan, **where))
    assert any(sentence in why for why in stuck.values())


def test_pod_with_affinity_is_bound_after_the_pod_that_it_selects() -> None:
    world = asked(*app(1, affinity=(term(app="db"),)), *app(1, "db"))
    plan = schedule(world)
    assert [p.pod for p in plan.placements] == ["default/db-0", "default/web-0"]
    turned = msgspec.structs.replace(plan, placements=plan.placements[::-1])
    assert binding_order(world, turned) == (list(plan.placements), {})


def test_launch_without_a_fixed_zone_cannot_take_pods_with_a_zone_spread() -> None:
    world = question(*app(2, spread=(spread(),)))
    plan = schedule(world)

    def opened(change: Callable[[tuple[str, ...]], tuple[str, ...]]) -> SchedulingResult:
        launches = tuple(
            msgspec.structs.replace(
                launch,
                draft=msgspec.structs.replace(
                    launch.draft,
                    requirements=tuple(
                        msgspec.structs.replace(r, values=change(r.values)) if r.key == names.ZONE else r
                        for r in launch.draft.requirements
                    ),
                ),
            )
            for launch in plan.launches
        )
        return msgspec.structs.replace(plan, launches=launches)

    assert binding_order(world, opened(lambda values: values))[1] == {}
    _, stuck = binding_order(world, opened(lambda _: (str(ZONE_A), str(ZONE_B), str(ZONE_C))))
    assert any("no known" in why for why in stuck.values())


def test_spread_ignores_nodes_without_the_key_of_a_constraint_that_has_no_selector() -> None:
    nodes = (fixed("n-a", ZONE_A, labels={"rack": "1"}), fixed("n-b", ZONE_B))
    pods = app(2, spread=(spread(), spread("rack", selector=None)))
    world = question(*pods, nodes=nodes, pools=())
    plan = schedule(world)
    assert [placement.node for placement in plan.placements] == ["n-a", "n-a"]
    assert binding_order(world, plan) == (list(plan.placements), {})
