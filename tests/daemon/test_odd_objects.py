"""One pod or Node has extreme but legal values. It harms only itself, and only while it exists."""

from datetime import datetime, timedelta
from functools import cache

import msgspec
import pytest
from msgspec.structs import replace

from agent import wire
from agent.aws.price_table import bundled_price_table
from agent.core.decide import decide
from agent.core.state.node_health import UNHEALTHY
from agent.daemon.watches import read_watched
from agent.model import names
from agent.model.actions import DisruptNode
from agent.model.kubernetes import DisruptionBudget
from agent.report.plans import snapshot_file
from agent.report.serving.metrics import Metrics
from agent.report.serving.status_page import render_status_page
from agent.report.serving.webhook import format_problems_post
from agent.report.status.document_builder import build_status_document
from agent.report.status_problems import problems_needing_attention, status_and_headline
from agent.snapshot.builder import build_snapshot
from tests.kube.apihttp import merged
from tests.virtual.models.api_server import NODES, PODS, path_of
from tests.virtual.odd_values import INT64, TEXTS, Odd
from tests.virtual.ordinary.site import HOUR, MINUTE, App, site

SEEDS = range(12)
LOGS = App("logs", 1, 50, 100, "DaemonSet")
OTHER = App("other", 1, 1200, 1500)
"""A pod of this size needs a node of its own."""
UNSCHEDULABLE = {
    "phase": "Pending",
    "conditions": [{"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}],
}


class Frozen:
    """A cluster of one instance type at rest, as JSON, with the daemon's last snapshot."""

    def __init__(self, nodes: int) -> None:
        with site("t3", handOver=True, sizes=("medium",)) as c:
            c.install(LOGS, *(App(f"web{n}", 1, 1200, 1500) for n in range(nodes)))
            c.run(20 * MINUTE)
            process = c.world.processes[-1]
            seen, plan = process.cycle_logger.last()
            self.base = replace(seen, in_process_state=plan.in_process_state, provision=True)
            self.objects = {"nodes": c.cluster.items(NODES), "pods": c.cluster.items(PODS)}
            self._cache = process.cache
            self._types = c.world.market.instance_types
            self._read = cache(lambda kind: read_watched(self._cache, kind, 10**9))

    def pending(self, app: App):
        about = {"name": f"{app.name}-new", "namespace": "default", "uid": f"{app.name}-new"}
        about["creationTimestamp"] = self.base.now.isoformat()
        return merged(app.template().pod(), {"metadata": about, "status": UNSCHEDULABLE})

    def cycle(self, objects, memory, later=timedelta(), *, is_drifted=False):
        """Decode the objects, decide, and make all reports. Returns the plan."""
        pools = tuple(replace(pool, budgets=(DisruptionBudget("100%"),)) for pool in self.base.pools)
        known = {
            "pods": tuple(wire.pod(msgspec.json.encode(one)) for one in objects["pods"]),
            "nodes": tuple(wire.node(msgspec.json.encode(one)) for one in objects["nodes"]),
            "classes": self.base.classes,
            "pools": tuple(replace(pool, hash="new") for pool in pools) if is_drifted else pools,
        }
        now = self.base.now + later
        base = replace(self.base, now=now, instances_listed_at=now, in_process_state=memory)
        seen = build_snapshot(base, lambda kind: known.get(kind.field) or self._read(kind), self._types, {})
        plan = decide(seen)
        assert not plan.internal_errors
        fleet = build_status_document(seen, plan, bundled_price_table(seen.cluster.region))
        metrics = Metrics("joinery", lambda: (seen, plan, fleet))
        assert metrics.text()
        assert render_status_page(fleet, status_and_headline(fleet), (), {}, None, None)
        format_problems_post("team", problems_needing_attention(fleet))
        snapshot_file.decode(
            snapshot_file.encode(replace(seen, in_process_state=plan.in_process_state, instance_types={}))
        )
        msgspec.json.encode((plan, fleet))
        return plan


frozen = cache(Frozen)


def with_odd_object(cluster: Frozen, victim: str, seed: int):
    """Return the cluster's objects with one odd one, and the name of the node that this one may harm."""
    odd, pods, nodes = Odd(f"{victim} {seed}"), [*cluster.objects["pods"]], [*cluster.objects["nodes"]]
    if victim == "Node":
        nodes[-1] = merged(nodes[-1], odd.node())
        return {"pods": pods, "nodes": nodes}, nodes[-1]["metadata"]["name"]
    if victim == "fixed":
        own = nodes[-1]
        about = {"name": "fixed", "uid": "fixed", "labels": {names.HOSTNAME: "fixed"}, "finalizers": None}
        clone = merged(own, {"metadata": about, "spec": odd.some({"providerID": odd.choice(TEXTS)})})
        return {"pods": pods, "nodes": [*nodes, merged(clone, odd.node())]}, own["metadata"]["name"]
    if victim == "pending":
        pod = merged(cluster.pending(App("odd", 1, 100, 100)), odd.pod() | {"status": {}})
        return {"pods": [*pods, pod], "nodes": nodes}, ""
    newest = max(n for n, pod in enumerate(pods) if pod["metadata"]["ownerReferences"][0]["kind"] == victim)
    pods[newest] = merged(merged(pods[newest], odd.pod()), {"metadata": {"generation": 2}})
    return {"pods": pods, "nodes": nodes}, pods[newest]["spec"]["nodeName"]


def times_in(value):
    if isinstance(value, dict):
        value = [*value.values()]
    if isinstance(value, list | tuple):
        return [time for one in value for time in times_in(one)]
    return [value] if isinstance(value, datetime) else []


def check(nodes: int, victim: str, seed: int) -> None:
    cluster = frozen(nodes)
    objects, harmed = with_odd_object(cluster, victim, seed)
    other = cluster.pending(OTHER)

    first = cluster.cycle(objects | {"pods": [*objects["pods"], other]}, cluster.base.in_process_state)
    assert "default/other-new" in {one.pod for one in first.placements}, first.scheduling_failures

    upgrade = cluster.cycle(objects, first.in_process_state, timedelta(minutes=1), is_drifted=True)
    going = [one for one in upgrade.actions if isinstance(one, DisruptNode)]
    # A repair comes first, and the upgrade begins in the next cycle.
    assert nodes == 1 or any(one.node.name != harmed or one.reason.code == UNHEALTHY for one in going), upgrade.blocked

    after = cluster.cycle(
        cluster.objects | {"pods": [*cluster.objects["pods"], other]}, upgrade.in_process_state, timedelta(hours=1)
    )
    assert "default/other-new" in {one.pod for one in after.placements}, after.scheduling_failures
    kept = msgspec.to_builtins((after.in_process_state, after.stored), builtin_types=(datetime,))
    assert max(times_in(kept)) < after.now + timedelta(days=366)


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("victim", ["Node", "fixed", "ReplicaSet", "DaemonSet", "pending"])
def test_another_pod_gets_its_node_and_other_nodes_are_upgraded(nodes: int, victim: str) -> None:
    for seed in SEEDS:
        try:
            check(nodes, victim, seed)
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise


def played(victim: str, patch) -> None:
    """Change one object beside a running daemon. Another pod must get a node, and an upgrade must pass the others."""
    with site("t3", handOver=True, sizes=("medium",)) as c:
        c.world.cycle_seconds = 5
        mark = c.cluster._mark  # the model's own dates would overflow
        c.cluster._mark = lambda where, old, seconds: mark(where, old, min(seconds, 60))
        c.install(LOGS, *(App(f"web{n}", 1, 1200, 1500) for n in range(2)))
        c.run(4 * MINUTE)
        pod = c.controllers.pods_of("logs" if victim == "DaemonSet" else "web0")[-1]
        harmed = pod["spec"]["nodeName"]
        c.cluster.change(f"/{NODES}/{harmed}" if victim == "Node" else path_of(PODS, pod), patch)
        c.run(MINUTE)
        c.install(OTHER)
        c.run(10 * MINUTE)
        assert c.nodes_of("other"), c.failures()
        left = c.upgrade(1.5 * HOUR) - {harmed}
        assert not left, c.what_keeps(min(left))
        assert not c.failures()


def not_ready_since(time: str | None, status: str = "False"):
    return {"status": {"conditions": [{"type": "Ready", "status": status, "lastTransitionTime": time}]}}


RESIZED = {"name": "main", "resources": {"requests": {"memory": "8Gi"}}, "state": {"running": {}}}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("victim", "patch"),
    [
        ("Node", not_ready_since(None)),
        ("Node", not_ready_since(None, "Unknown")),
        ("Node", not_ready_since("9999-12-31T23:59:59Z")),
        ("Node", {"status": {"allocatable": {"memory": "1Gi"}}}),
        ("ReplicaSet", {"spec": {"terminationGracePeriodSeconds": INT64}}),
        ("DaemonSet", {"status": {"containerStatuses": [RESIZED]}}),
    ],
)
def test_daemon_continues_to_launch_and_upgrade_nodes(victim: str, patch) -> None:
    played(victim, patch)
