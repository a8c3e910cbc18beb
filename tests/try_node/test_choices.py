"""What `joinery try` pulls, and that a node without an address does not pass."""

from msgspec.structs import replace

from agent.model import names
from agent.model.kubernetes import Node
from agent.try_node import step_verdicts
from agent.try_node.peer_and_image_choice import _images
from tests.build import claim, conditions, machine, meta, pool


def test_the_teams_own_registry_is_tried_before_public_ones() -> None:
    old, new = (Node(meta(name, labels={names.ARCH: "amd64"})) for name in ("old", "new"))
    pods = [
        {
            "metadata": {"name": "pod"},
            "spec": {"nodeName": "old", "containers": [{"image": image}]},
            "status": {"phase": "Running"},
        }
        for image in ("docker.io/library/redis:7", "harbor.internal/shop/web:7", "alpine")
    ]
    assert min(_images(pods, pool(), new, {"old": old}))[1] == "harbor.internal/shop/web:7"


def test_a_node_without_an_address_is_not_ready() -> None:
    started = replace(claim(), provider_id=machine().provider_id, conditions=conditions("Registered", "Initialized"))
    status = {"conditions": [{"type": "Ready", "status": "True"}], "addresses": []}
    seen = step_verdicts.Seen(started, node={"spec": {}, "status": status})
    assert step_verdicts.STEPS[step_verdicts.steps_done(seen)] == "ready"
    assert step_verdicts.failure("ready", seen).cause.startswith("the node has no address")
    status["addresses"] = [{"type": "InternalIP", "address": "10.0.0.5"}]
    assert step_verdicts.STEPS[step_verdicts.steps_done(seen)] == "pod"
