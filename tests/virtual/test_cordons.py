"""Joinery uncordons a node when no rule needs the cordon. It leaves a user's cordon in place."""

from contextlib import contextmanager

import pytest
from msgspec.structs import replace

from agent.model import names
from tests.virtual.checks.plants import seeing
from tests.virtual.cordons_helpers import closures, told
from tests.virtual.longhorn_helpers import cluster as with_longhorn
from tests.virtual.models.api_server import CLAIMS, NODES, PODS, path_of
from tests.virtual.models.controllers import label, name_of
from tests.virtual.ordinary.site import HOUR, MINUTE, App, site


def annotate(s, path, notes):
    s.cluster.change(path, {"metadata": {"annotations": notes}})


def claim_path(s, node):
    [claim] = (one for one in s.world.claims() if one["status"].get("nodeName") == node)
    return f"/{CLAIMS}/{name_of(claim)}"


@contextmanager
def draining(before=lambda _s, _node: None):
    """Yield a cluster, and a node whose drain has begun and waits for a PodDisruptionBudget."""
    with site(sizes=["large"]) as s:
        s.install(App("web", 1, 100, 128, budget={"maxUnavailable": 0}))
        s.run(4 * MINUTE)
        [node] = s.nodes_of("web")
        before(s, node)
        s.cluster.answer("DELETE", claim_path(s, node), b"{}")
        s.run(3 * MINUTE)
        assert closures(s, node) == {"cordon", "taint", "exclusion"}
        yield s, node


def undo(s, node):
    annotate(s, claim_path(s, node), {names.UNDO_DELETION: "true"})
    s.run(3 * MINUTE)


def cordon(s, node):
    s.cluster.change(f"/{NODES}/{node}", {"spec": {"unschedulable": True}})


def test_draining_node_is_uncordoned_until_longhorn_instance_manager_is_recreated():
    with with_longhorn(1) as (s, longhorn):

        def managers():
            return [pod for pod in s.controllers.pods_on(node) if label(pod, "app") == "instance-manager"]

        [node] = longhorn.healthy("db")
        s.upgrade(0)
        s.run(20 * MINUTE)
        [manager] = managers()
        s.cluster.answer("DELETE", path_of(PODS, manager), b"{}")
        s.run(10 * MINUTE)

        assert [pod["metadata"]["uid"] != manager["metadata"]["uid"] for pod in managers()] == [True]
        assert "cordon" in closures(s, node)
        assert not longhorn.lost()


def test_database_returns_to_its_deleted_node_when_disposable_annotation_is_removed():
    with site(sizes=["large"], handOver=True) as s:
        s.install(App("db", 1, 250, 512, "StatefulSet", storage="local-path"), App("web", 2, 100, 128))
        s.run(6 * MINUTE)
        [node] = s.nodes_of("db")
        annotate(s, f"/{NODES}/{node}", {names.DISPOSABLE: "true"})
        s.cluster.answer("DELETE", f"/{NODES}/{node}", b"{}")
        s.world.until(lambda: not s.nodes_of("db"), HOUR, 1)
        annotate(s, f"/{NODES}/{node}", {names.DISPOSABLE: None})
        s.run(10 * MINUTE)

        assert s.nodes_of("db") == [node]
        assert "cordon" in closures(s, node), "other pods must not bring data to a deleted Node"
        assert list(told(s)) == ["NodeKept"]


def test_draining_node_with_data_is_uncordoned_while_it_is_not_marked_disposable():
    with site(sizes=["large"]) as s:
        s.install(App("db", 1, 250, 512, "StatefulSet", storage="local-path", budget={"maxUnavailable": 0}))
        s.run(6 * MINUTE)
        [node] = s.nodes_of("db")
        annotate(s, f"/{NODES}/{node}", {names.DISPOSABLE: "true"})
        s.cluster.answer("DELETE", claim_path(s, node), b"{}")
        for mark, expected in (("true", 3), (None, 0), ("true", 3)):
            annotate(s, f"/{NODES}/{node}", {names.DISPOSABLE: mark})
            s.run(3 * MINUTE)
            assert len(closures(s, node)) == expected


@pytest.mark.parametrize(("before", "left"), [(lambda *_: None, set()), (cordon, {"cordon"})], ids=["open", "cordoned"])
def test_an_undone_drain_leaves_the_node_as_it_was_before(before, left):
    with draining(before) as (s, node):
        undo(s, node)
        assert closures(s, node) == left
        assert names.CORDON_REASON not in s.cluster.get(f"/{NODES}/{node}")["metadata"]["annotations"]


def test_cordon_lifted_by_kured_during_drain_is_set_again_and_owned_by_joinery():
    with draining(cordon) as (s, node):
        s.cluster.change(f"/{NODES}/{node}", {"spec": {"unschedulable": None}})
        s.run(MINUTE)
        assert "cordon" in closures(s, node)
        undo(s, node)
        assert not closures(s, node)


def test_drain_begun_by_0_12_without_cordon_reason_remains_cordoned_and_can_be_undone():
    with draining() as (s, node):
        annotate(s, f"/{NODES}/{node}", {names.CORDON_REASON: None})
        s.run(3 * MINUTE)
        assert len(closures(s, node)) == 3
        undo(s, node)
        assert not closures(s, node)


def test_node_is_not_uncordoned_if_cordon_is_seen_before_nodeclaim_deletion():
    remembered = []

    def remember(s, _node):
        remembered.extend(s.world.processes[-1].cycle_logger.last()[0].claims)

    with draining(remember) as (s, node):
        process, seen = s.world.processes[-1], []
        s.cluster.watchers.append(lambda *_: seen.append("cordon" in closures(s, node)))
        seeing(process, lambda snapshot: replace(snapshot, claims=tuple(remembered)))
        s.run(3 * MINUTE)
        assert all(seen)
        assert seen
