"""A bug that is injected into building the snapshot affects only the pods that depend on the broken part."""

from collections import Counter

import pytest

from agent.core.decide import decide
from agent.snapshot import builder
from agent.snapshot.watched_kinds import CLASSES, PODS, POOLS
from tests.build import TYPES, node_class, pod, pool, snapshot
from tests.virtual.models.api_server import CLAIMS, path_of
from tests.virtual.models.world import World

pytestmark = pytest.mark.slow

CLAIMING = {"resourceClaims": [{"name": "gpu", "resourceClaimTemplateName": "t"}]}


def broken(*_):
    raise RuntimeError("planted")


@pytest.mark.parametrize(
    ("function", "part"),
    [
        ("apply_overlays", "NodeOverlays"),
        ("with_well_known_pods_corrected", "pods of known programs"),
        ("with_spread", "default spread constraints"),
        ("with_gang_sizes", "the sizes of gangs"),
        ("with_devices", "devices"),
    ],
)
def test_unaffected_pods_get_nodes_and_the_internal_error_is_reported(monkeypatch, function, part):
    monkeypatch.setattr(builder, function, broken)
    with World(seed=1) as world:
        world.components.objects_to = lambda pod: "cannot allocate all claims" * ("resourceClaims" in pod["spec"])
        world.start("one")
        world.components.deploy("gpu", 1, extra=CLAIMING)
        world.components.deploy("web", 3)
        world.run(240)
        _, plan = world.processes[-1].cycle_logger.last()
        assert [name.partition("-")[0] for name in world.pending()] == ["gpu"]
        assert [(fault.part, fault.message) for fault in plan.internal_errors] == [(part, "RuntimeError: planted")]
        assert any(notice.reason.code == "PlanFault" for notice in plan.notices)
        assert [why.code == "PlanFault" for r in plan.scheduling_failures for _, why in r.reasons] == [
            part == "devices"
        ]


def test_nodeclass_whose_instance_types_cannot_be_computed_does_not_block_others():
    def types_of(classes):
        return {one.name: broken() if one.name == "odd" else TYPES for one in classes}

    objects = {CLASSES: (node_class("odd"), node_class()), POOLS: (pool(),), PODS: (pod(),)}
    plan = decide(builder.build_snapshot(snapshot(), objects.get, types_of, {}), tolerant=True)
    assert (len(plan.launches), [fault.part for fault in plan.internal_errors]) == (
        1,
        ["the instance types of EC2NodeClass odd"],
    )


def test_an_action_that_fails_for_hours_is_tried_about_once_a_minute():
    with World(seed=1) as world:
        world.start("one")
        world.components.deploy("web", 1)
        world.run(200)
        calls, answer = Counter(), world.cluster.answer

        def refusing(method, path, *rest):
            if "/eviction" not in path:
                return answer(method, path, *rest)
            calls[int(world.fibers.now // 600)] += 1
            return 500, b'{"kind": "Status", "code": 500, "message": "failed calling webhook"}'

        world.cluster.answer = refusing
        world.cluster.answer("DELETE", path_of(CLAIMS, world.claims()[0]), b"{}")
        world.run(2 * 3600)
        assert calls.total() > 48
        assert max(calls.values()) < 30
        assert sum(getattr(record, "effect", "") == "write_holds" for record in world.record.history) < 10
