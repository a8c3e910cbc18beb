"""What `joinery try` pulls, that a node without an address does not pass, and which command comes next."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.model import names
from agent.model.kubernetes import Node
from agent.try_node import step_failures, step_verdicts
from agent.try_node.next_command import suggest_next_command
from agent.try_node.peer_and_image_choice import _ranked_images
from tests.build import NOW, claim, conditions, machine, meta, pool, snapshot

FIRST = "joinery cost --step first >first.sh"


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
    assert min(_ranked_images(pods, pool(), new, {"old": old}))[1] == "harbor.internal/shop/web:7"


def test_a_node_without_an_address_is_not_ready() -> None:
    started = replace(claim(), provider_id=machine().provider_id, conditions=conditions("Registered", "Initialized"))
    status = {"conditions": [{"type": "Ready", "status": "True"}], "addresses": []}
    seen = step_verdicts.ObservedState(started, node={"spec": {}, "status": status})
    assert step_verdicts.STEPS[step_verdicts.count_done_steps(seen)] == "ready"
    assert step_failures.explain_failure("ready", seen).cause.startswith("the node has no InternalIP address")
    status["addresses"] = [{"type": "InternalIP", "address": "10.0.0.5"}]
    assert step_verdicts.STEPS[step_verdicts.count_done_steps(seen)] == "pod"


@pytest.mark.parametrize(
    ("hours", "role", "used", "is_sound", "end"),
    [
        (1, "worker", {"shop/web": 1}, True, f"after {(NOW + timedelta(hours=23)).astimezone():%A %H:%M}: {FIRST}"),
        (1, "worker", {}, True, f"at a busy hour: {FIRST}"),
        (25, "worker", {"shop/web": 1}, True, ": joinery cost"),
        (1, names.CONTROL_PLANE, {}, True, ": joinery status"),
        (1, "worker", {}, False, ": joinery check"),
    ],
)
def test_a_trial_ends_with_the_command_that_fits_the_cluster(hours, role, used, is_sound, end) -> None:
    tried = replace(pool(), meta=meta("workers", created_at=NOW - timedelta(hours=hours)))
    seen = snapshot(pools=(tried,), nodes=(Node(meta("fixed", labels={role: ""})),), used_memory=used)
    assert suggest_next_command(seen, tried, checks_passed=is_sound).replace("`", "").endswith(end)
