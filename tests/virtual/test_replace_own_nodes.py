"""`joinery replace` has one of Joinery's own nodes replaced like a drifted one, and can take that back."""

from contextlib import contextmanager

import msgspec
import pytest

from agent import wire
from agent.cli import own_node_replacement
from agent.model import names
from tests.virtual.cordons_helpers import closures
from tests.virtual.models.api_server import NODES
from tests.virtual.ordinary.site import MINUTE, App, site


class Laptop:
    """Runs the command's parts on what the daemon sees, and is their API client."""

    def __init__(self, s, node):
        self._site, self._node = s, node

    def get(self, path):
        return msgspec.json.encode(self._site.cluster.get(path))

    def merge_patch(self, path, body):
        self._site.cluster.change(path, {"metadata": {"annotations": body["metadata"]["annotations"]}})

    def run(self, part, **options):
        snapshot, _ = self._site.world.processes[-1].cycle_logger.last()
        return part(self, snapshot, [wire.node(self.get(f"/{NODES}/{self._node}"))], **options)


@contextmanager
def serving(app):
    with site(sizes=["large"], handOver=True) as s:
        s.install(app)
        s.run(6 * MINUTE)
        [node] = set(s.nodes_of(app.name))
        yield s, node, Laptop(s, node)


def test_only_that_node_is_replaced_and_its_service_stays_up(capsys):
    with serving(App("web", 2, 100, 128)) as (s, node, laptop):
        began = s.now
        assert laptop.run(own_node_replacement.request_replacement, dry_run=True)
        s.run(5 * MINUTE)
        assert list(s.nodes()) == [node]

        assert laptop.run(own_node_replacement.request_replacement, dry_run=False)
        s.run(30 * MINUTE)
        assert node not in s.nodes()
        assert (len(s.nodes_of("web")), s.outages(began), s.chat.lines) == (2, {}, [])
        assert sum(s.world.record.ours(one) for one in s.world.cloud.instances.values()) == 2
    assert f"joinery replace --undo {node}" in capsys.readouterr().out


def test_replacing_a_node_with_data_is_rejected_and_leaves_no_request(capsys):
    with serving(App("db", 1, 250, 512, "StatefulSet", storage="local-path")) as (s, node, laptop):
        assert not laptop.run(own_node_replacement.request_replacement, dry_run=False)
        assert not any(names.REPLACE_REQUESTED in claim["metadata"]["annotations"] for claim in s.world.claims())
    assert f"node {node} cannot be replaced" in capsys.readouterr().err


def test_disruption_budget_of_zero_delays_the_replacement_and_is_reported(capsys):
    with serving(App("web", 2, 100, 128)) as (s, node, laptop):
        s.world.pool(disruption={"consolidateAfter": "10m", "budgets": [{"nodes": "0"}]})
        s.run(MINUTE)
        assert laptop.run(own_node_replacement.request_replacement, dry_run=False)
        s.run(10 * MINUTE)
        assert list(s.nodes()) == [node]
    assert "this is delayed, because" in capsys.readouterr().out


@pytest.mark.parametrize("closure", ["taint", "cordon"], ids=["waiting for its replacement", "draining"])
def test_replacement_request_can_be_undone(closure):
    with serving(App("web", 3, 100, 128, start_seconds=120)) as (s, node, laptop):
        laptop.run(own_node_replacement.request_replacement, dry_run=False)
        s.world.until(lambda: closure in closures(s, node), 10 * MINUTE)
        s.run(10)
        laptop.run(own_node_replacement.undo_replacement)
        s.run(8 * MINUTE)
        assert node in s.nodes_of("web")
        assert not closures(s, node)
