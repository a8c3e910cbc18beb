"""In twelve real clusters, the output of `joinery import node` passes `joinery check` or lists remaining work."""

import re
from pathlib import Path

import pytest
from click.testing import CliRunner

from agent.cli import root
from agent.kube import api_paths
from agent.kube.raw_objects import list_items
from tests.migration.fixed_helpers import grant, import_node, manifests
from tests.preflight.node_prerequisites.making import TWELVE, Described, made
from tests.sim.aws.server import World
from tests.sim.conftest import server, session, world

pytestmark = pytest.mark.slow

__all__ = ["server", "session", "world"]
LEFT = {
    "eco2": ["hop-limit"],
    "troica": ["hop-limit"],
    "kubespray": [],
    "capa": ["hop-limit"],
    "kube-lab": ["approver"],
    "play-builder": [],
    "techiescamp": ["source-check"],
    "lafayette": ["hop-limit", "source-check"],
    "rameez": [],
    "scholzj": ["api-server", "hop-limit"],
    "garutilorenzo": ["api-server", "storage"],
    "cablespaghetti": ["api-server"],
}
"""The checks that are not content. Each is about something that the workers lack too, or that Ansible did."""


def words(text: str) -> str:
    """Return the text without the capitals, punctuation and line breaks that the layout of messages changes."""
    return " ".join(re.findall(r"\w+", text.lower()))


@pytest.mark.parametrize("described", TWELVE, ids=lambda one: one.name)
def test_imported_manifests_pass_check_or_the_remaining_work_is_listed(
    described: Described, world: World, tmp_path: Path
) -> None:
    with made(described, world, tmp_path) as cluster:
        for path in (api_paths.node_pools(), api_paths.node_classes()):
            cluster.api.delete(f"{path}/{list_items(cluster.api, path)[0]['metadata']['name']}")
        grant(cluster, tmp_path)

        done = import_node(tmp_path)

        offline = CliRunner().invoke(root, ["check", "-f", "-"], input=done.stdout)
        assert offline.stdout == "2 objects, no errors\n", offline.stderr
        cluster.api.create(api_paths.node_pools(), manifests(done, "NodePool")["workers"])
        cluster.api.create(api_paths.node_classes(), manifests(done, "EC2NodeClass")["workers"])
        assert [resolved.ready for _, resolved in cluster.site().resolved_classes] == [True]
        left = cluster.findings("warn", "fail", "unknown")
        assert sorted({finding.check for finding in left}) == LEFT[described.name]
        assert [one.message for one in left if not one.fix or words(one.fix) not in words(done.stderr)] == []
