"""A pod without a probe is Ready between crashes, so its old node is retained until the pod is stable."""

from contextlib import contextmanager

import pytest

from agent.model import names
from tests.virtual.cordons_helpers import told
from tests.virtual.models import failures
from tests.virtual.models.api_server import NODES, PODS, path_of, stamp
from tests.virtual.models.components import condition
from tests.virtual.models.controllers import label
from tests.virtual.ordinary.site import MINUTE, App, site


def crash_forever(s, path, restarts=0):
    """Let the container run for two seconds, again and again, with the kubelet's growing pauses."""

    def report(state, last, *, is_ready):
        ready = condition("Ready", str(is_ready)) | {"lastTransitionTime": stamp(s.cluster.now())}
        container = {"name": "main", "restartCount": restarts, "state": state, "lastState": last, "ready": is_ready}
        status = {"conditions": [condition("PodScheduled", "True"), ready], "containerStatuses": [container]}
        s.cluster.change(path, {"status": status})

    def crash():
        ended = {"terminated": {"exitCode": 1, "reason": "Error", "finishedAt": stamp(s.cluster.now())}}
        report({"waiting": {"reason": "CrashLoopBackOff", "message": "back-off"}}, ended, is_ready=False)
        s.world.fibers.after(min(10 * 2**restarts, 300), lambda: crash_forever(s, path, restarts + 1))

    if (pod := s.cluster.get(path)) is not None:
        last = pod["status"].get("containerStatuses", [{}])[0].get("lastState", {})
        report({"running": {"startedAt": stamp(s.cluster.now())}}, last, is_ready=True)
        s.world.fibers.after(2, crash)


@contextmanager
def moved(why):
    """Yield a cluster whose database has just become ready on another node, and a test that its old one is given up."""
    with site(handOver=True, sizes=["large"]) as s:
        failures.Kubelets(s.world)  # dates each pod's readiness
        if why == "replace":
            s.add_fixed_worker("m5.large")
        s.install(App("db", 1, 250, 512, "StatefulSet", storage="ebs"))
        wanted = s.controllers.stateful["db"][0]
        wanted.extra = {"containers": [{"name": "main", "resources": {"requests": {"cpu": "250m"}}}]}
        s.run(6 * MINUTE)
        [old] = s.nodes_of("db")
        if why == "replace":
            s.begin_replace(old)
        else:
            s.upgrade(0)
        s.world.until(lambda: s.nodes_of("db") not in ([], [old]), 20 * MINUTE)

        def is_given_up():
            node = s.cluster.get(f"/{NODES}/{old}")
            return not s.world.cloud.instances[old].alive or label(node, names.REPLACE_LABEL) == names.REPLACE_DRAINED

        yield s, is_given_up


@pytest.mark.parametrize("why", ["drift", "replace"])
def test_old_node_is_retained_and_user_is_warned_if_rescheduled_database_keeps_crashing(why):
    with moved(why) as (s, is_given_up):
        [pod] = s.controllers.pods_of("db")
        crash_forever(s, path_of(PODS, pod))
        s.run(30 * MINUTE)
        assert not is_given_up()
        assert "MoveHalted" in told(s)


@pytest.mark.parametrize("why", ["drift", "replace"])
def test_old_node_is_released_silently_after_two_minutes_if_database_is_stable(why):
    with moved(why) as (s, is_given_up):
        s.run(100)
        assert not is_given_up()
        s.world.until(is_given_up, MINUTE)
        s.run(3 * MINUTE)
        assert not s.chat.lines
