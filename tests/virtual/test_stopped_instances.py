"""do-not-repair retains a stopped instance for a post-mortem, while its pods are rescheduled."""

import re

import pytest

from agent.model import names
from tests.virtual.cordons_helpers import told
from tests.virtual.models import failures
from tests.virtual.models.api_server import CLAIMS, NODES
from tests.virtual.ordinary.site import MINUTE, App, site


def stopped(s, notes):
    """Stop the instance of a node with these annotations, and return it."""
    s.install(App("web", 1, 100, 128))
    s.run(4 * MINUTE)
    [node] = s.nodes_of("web")
    s.cluster.change(f"/{NODES}/{node}", {"metadata": {"annotations": notes}})
    s.run(30)
    s.world.cloud.stop(instance := s.world.cloud.instances[node])
    failures.hang(s.world, node)
    return instance


@pytest.mark.parametrize("settings", [{}, {"interruptionQueue": "notices"}], ids=["polled", "notified"])
def test_stopped_instance_is_retained_even_if_empty_and_drifted_until_nodeclaim_deletion(settings):
    with site(sizes=["large"], **settings) as s:
        instance = stopped(s, {names.DO_NOT_REPAIR: "true"})
        s.run(10 * MINUTE)
        assert s.nodes_of("web") not in ([], [instance.id])
        s.upgrade(0)
        s.run(40 * MINUTE)
        assert instance.state == "stopped"

        [message] = told(s).values()
        claim = re.search(r"`kubectl delete nodeclaim (\S+)`", message)[1]
        s.cluster.answer("DELETE", f"/{CLAIMS}/{claim}", b"{}")
        s.run(5 * MINUTE)
        assert (instance.alive, told(s)) == (False, {})


def test_stopped_instance_is_terminated_when_do_not_repair_is_removed():
    with site(sizes=["large"]) as s:
        instance = stopped(s, {names.DO_NOT_REPAIR: "true"})
        s.run(5 * MINUTE)
        assert instance.alive
        s.cluster.change(f"/{NODES}/{instance.id}", {"metadata": {"annotations": {names.DO_NOT_REPAIR: None}}})
        s.run(5 * MINUTE)
        assert not instance.alive
