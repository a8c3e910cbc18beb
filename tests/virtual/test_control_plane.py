"""The loss of a control-plane node is reported, although no pod is stuck on it."""

from agent.model import names
from agent.report.status_problems import status_and_headline
from tests.chat import Chat
from tests.virtual.models.api_server import NODES
from tests.virtual.told_helpers import Watched, world_with


def report(world, status):
    ready = {"type": "Ready", "status": status, "lastTransitionTime": f"{world.cluster.now():%FT%TZ}"}
    world.cluster.change(f"/{NODES}/second", {"status": {"conditions": [ready]}})


def test_dead_control_plane_node_is_posted_once_and_resolved_but_a_reboot_is_not_posted(tmp_path):
    with Chat() as chat, world_with(chat, tmp_path) as world:
        story = Watched(world)
        node = {
            "metadata": {"name": "second", "labels": {names.CONTROL_PLANE: ""}},
            "spec": {"taints": [{"key": names.CONTROL_PLANE, "effect": "NoSchedule"}]},
            "status": {"allocatable": {"cpu": "2", "memory": "4Gi", "pods": "110"}},
        }
        world.cluster.put(f"/{NODES}/second", node)
        for status, minutes in (("Unknown", 2.5), ("True", 3)):
            report(world, status)
            story.wait(minutes)
            assert status_and_headline(story.reporting.published()[2])[0] == (status == "True")
        assert chat.lines == []

        report(world, "Unknown")
        story.wait(15)
        is_well, headline = status_and_headline(story.reporting.published()[2])
        assert not is_well
        assert "node second is not ready" in headline

        report(world, "True")
        story.wait(7)
        assert [line.startswith("Resolved after") for line in chat.lines] == [False, True]
