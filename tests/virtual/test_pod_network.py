"""A new node gets no pods while it fails a network test that a reference node passes."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from agent.model import names
from agent.report.status_problems import problems_needing_attention
from tests.virtual.checks import history as h
from tests.virtual.models.api_server import CLAIMS, CLASSES, NODES, PODS, path_of
from tests.virtual.models.cloud import ZONES
from tests.virtual.models.components import Joining
from tests.virtual.models.pod_network import PodNetwork
from tests.virtual.models.world import CLASS
from tests.virtual.ordinary.site import HOUR, MINUTE, App, Site, site

WEB = App("web", 3, 400, 256)


class Story:
    """A website on one node, of Joinery's or a fixed one, in a pool with one zone."""

    def __init__(self, cluster: Site, *, is_fixed: bool, is_installed: bool) -> None:
        self.site, self.world, self.api = cluster, cluster.world, cluster.cluster
        self.network = PodNetwork(self.world) if is_installed else None
        self.allow_zones(ZONES[0])
        if is_fixed:
            cluster.add_fixed_worker("m5.large")
        cluster.install(WEB)
        cluster.run(6 * MINUTE)
        [self.old] = set(cluster.nodes_of("web"))
        self.began = cluster.now
        self.hosts = set[str]()
        """The nodes that have had a user's pod since then."""
        self.api.watchers.append(self._note)
        if self.network is not None:
            self.network.tested.clear()

    def _note(self, collection, _kind, pod) -> None:
        if collection == PODS and pod["metadata"]["namespace"] == "default" and "nodeName" in pod["spec"]:
            self.hosts.add(pod["spec"]["nodeName"])

    def allow_zones(self, *zones: str) -> None:
        wanted = {names.INSTANCE_TYPE: ["m5.large"], names.CAPACITY_TYPE: ["on-demand"], names.ZONE: list(zones)}
        self.world.template(requirements=[{"key": k, "operator": "In", "values": v} for k, v in wanted.items()])

    def edit_class(self, script: str) -> None:
        path = f"/{CLASSES}/{CLASS}"
        self.api.put(path, {"spec": self.api.get(path)["spec"] | {"userData": f"#!/bin/bash\n{script}\n"}})

    def move(self) -> None:
        if self.old in self.site.nodes():
            self.edit_class("echo edited")
        else:
            marked = {"spec": {"unschedulable": True}, "metadata": {"labels": {names.REPLACE_LABEL: ""}}}
            self.api.change(f"/{NODES}/{self.old}", marked)

    def break_new_nodes(self) -> None:
        self.network.works_on = lambda node: node == self.old or node in self.world.foreign

    def leave_no_other_worker(self) -> None:
        for node in self.world.foreign:
            self.api.change(f"/{NODES}/{node}", {"metadata": {"labels": {"node-role.kubernetes.io/control-plane": ""}}})

    def launched(self) -> list[str]:
        launches = (one for one in self.world.record.history if isinstance(one, h.Launched) and one.ours)
        return [one.instance for one in launches if one.at >= self.began]

    def has_moved(self) -> bool:
        nodes = self.site.nodes_of("web")
        return len(nodes) == WEB.replicas and self.old not in nodes

    def seconds_for_a_large_pod(self) -> float:
        """Return how long a pod waits that needs a new node."""
        began = self.site.now
        self.site.install(App("large", 1, 1500, 256))
        self.world.until(lambda: bool(self.site.nodes_of("large")), HOUR)
        return self.site.now - began

    def troubles(self):
        return problems_needing_attention(self.world.processes[-1].status())

    def assert_at_rest(self) -> None:
        self.site.run(MINUTE)
        assert not self.network.pods()
        assert not any(names.NETWORK_TEST_SINCE in node["metadata"]["labels"] for node in self.api.items(NODES))
        assert not self.troubles()
        assert not self.site.failures()


@contextmanager
def story(*, is_fixed: bool = False, is_installed: bool = True) -> Iterator[Story]:
    with site(handOver=True) as cluster:
        yield Story(cluster, is_fixed=is_fixed, is_installed=is_installed)


@pytest.mark.parametrize("is_fixed", [False, True], ids=["drift", "replace"])
def test_no_pod_is_rescheduled_to_a_broken_node_and_a_nodeclass_fix_takes_effect_at_once(is_fixed):
    with story(is_fixed=is_fixed) as it:
        it.break_new_nodes()
        it.move()
        it.site.run(8 * MINUTE)
        [broken], [trouble] = it.launched(), it.troubles()
        assert all(words in trouble.message for words in (broken, it.old, "security group"))

        it.network.works_on = lambda node: node != broken
        it.edit_class("echo corrected")
        it.world.until(lambda: len(it.launched()) == 2, 30)
        it.world.until(it.has_moved, 4 * MINUTE)
        assert broken not in it.hosts
        assert it.site.fewest_nodes("web", it.began) == 1
        assert len(it.launched()) == 2
        it.assert_at_rest()


def test_waiting_node_is_uncordoned_once_the_security_group_is_fixed():
    with story() as it:
        it.break_new_nodes()
        it.move()
        it.site.run(6 * MINUTE)
        it.network.works_on = lambda _: True
        it.world.until(it.has_moved, 2 * MINUTE)
        assert len(it.launched()) == 1
        it.assert_at_rest()


@pytest.mark.parametrize(("is_fixed", "most_launches"), [(False, 5), (True, 9)], ids=["drift", "replace"])
def test_a_class_that_stays_broken_gets_few_launches_and_one_message(is_fixed, most_launches):
    with story(is_fixed=is_fixed) as it:
        it.break_new_nodes()
        it.move()
        it.site.run(3 * HOUR)
        assert it.hosts <= {it.old}
        assert len(it.launched()) <= most_launches
        assert sum("pod network does not work" in line for line in it.site.chat.lines) == 1
        assert "security group" in next(one for one in it.troubles() if one.code == "NetworkTestFails").message

        broken = it.launched()
        it.network.works_on = lambda node: node not in broken
        it.edit_class("echo corrected")
        it.world.until(it.has_moved, 5 * MINUTE)
        it.assert_at_rest()


def test_pending_pods_stay_off_a_new_subnet_that_is_broken():
    with story() as it:
        it.world.pool(disruption={"consolidateAfter": "Never", "budgets": [{"nodes": "0"}]})
        it.network.works_on = lambda node: it.world.cloud.instances[node].zone == ZONES[0]
        it.allow_zones(ZONES[1])
        it.site.install(App("large", 1, 1500, 256))
        it.site.run(8 * MINUTE)
        assert it.launched()
        assert it.hosts <= {it.old}


@pytest.mark.parametrize("mishap", ["restart", "hiccup of DNS", "deploy"])
def test_broken_node_remains_cordoned_through_restart_dns_outage_or_scale_down(mishap):
    with story(is_fixed=True) as it:
        it.break_new_nodes()
        it.move()
        it.site.run(4 * MINUTE)
        [broken] = it.launched()
        if mishap == "restart":
            it.world.processes[-1].network.kill()
        elif mishap == "deploy":
            it.site.scale("web", 0)
        else:
            it.network.works_on = lambda _: False
            it.site.run(30)
            it.break_new_nodes()
        it.site.run(4 * MINUTE)
        assert it.api.get(f"/{NODES}/{broken}")["spec"]["unschedulable"]
        assert broken in it.troubles()[0].message


@pytest.mark.parametrize(("after_seconds", "seconds"), [(110, 30), (140, 10), (300, 10), (300, 240)])
def test_broken_node_remains_cordoned_while_its_only_reference_node_is_not_ready(after_seconds, seconds):
    with story() as it:
        it.leave_no_other_worker()
        it.break_new_nodes()
        it.move()
        it.site.run(after_seconds)
        it.world.components.make_unready(it.old)
        it.site.run(seconds)
        it.world.components.make_ready(it.old)
        it.site.run(3 * MINUTE)
        assert it.hosts <= {it.old}
        assert "NetworkTestFails" in {one.code for one in it.troubles()}


def test_failed_node_is_uncordoned_once_it_passes_although_its_reference_node_is_dead():
    with story() as it:
        it.leave_no_other_worker()
        it.break_new_nodes()
        it.move()
        it.site.run(5 * MINUTE)
        [new] = it.launched()
        it.world.components.make_unready(it.old)
        it.network.works_on = lambda _: True
        it.site.run(30)
        node = it.api.get(f"/{NODES}/{new}")
        assert not node["spec"].get("unschedulable")
        assert names.NETWORK_TEST_FAILED not in node["metadata"]["annotations"]


def test_pending_pods_are_not_scheduled_on_broken_first_nodes_of_an_empty_pool():
    with story(is_fixed=True) as it:
        it.break_new_nodes()
        it.site.install(App("large", 2, 1500, 256))
        it.site.run(8 * MINUTE)
        assert len(it.launched()) == 2
        assert it.hosts <= {it.old}
        assert "NetworkTestFails" in {one.code for one in it.troubles()}


def _expire(it: Story) -> None:
    [claim] = it.api.items(CLAIMS)
    it.api.change(path_of(CLAIMS, claim), {"spec": {"expireAfter": "1m"}})


def _delete(it: Story) -> None:
    it.api.answer("DELETE", f"/{NODES}/{it.old}", b"{}")


@pytest.mark.parametrize("leave", [_expire, _delete])
def test_replacement_node_is_tested_although_the_identical_old_node_has_passed(leave):
    with story() as it:
        assert names.NETWORK_TEST_PASSED in it.api.get(f"/{NODES}/{it.old}")["metadata"]["annotations"]
        it.break_new_nodes()
        leave(it)
        it.site.run(40 * MINUTE)
        assert len(it.launched()) > 1
        assert it.hosts <= {it.old}
        assert "NetworkTestFails" in {one.code for one in it.troubles()}


def test_fast_booting_node_waits_until_its_reference_node_is_tested():
    with story() as it:
        it.world.components.joining = lambda _: Joining(boot_seconds=0, ready_seconds=0)
        it.network.admits_pods = lambda: it.site.now > it.began + 30
        it.break_new_nodes()
        it.move()
        it.site.run(4 * MINUTE)
        assert it.launched()
        assert it.hosts <= {it.old}


def test_manual_uncordon_ends_the_network_test():
    with story() as it:
        it.break_new_nodes()
        it.move()
        it.site.run(5 * MINUTE)
        [broken] = it.launched()
        assert f"`kubectl uncordon {broken}`" in it.troubles()[0].message
        it.api.change(f"/{NODES}/{broken}", {"spec": {"unschedulable": None}})
        it.world.until(it.has_moved, 2 * MINUTE)
        it.assert_at_rest()


def _dns_is_down(it: Story) -> None:
    it.network.works_on = lambda _: False


def _policy_isolates_the_pool(it: Story) -> None:
    """The test would pass on the control plane and on a fixed worker that is being replaced, but on no other node."""
    worker = it.site.add_fixed_worker("m5.large")
    it.api.change(
        f"/{NODES}/{worker}", {"spec": {"unschedulable": True}, "metadata": {"labels": {names.REPLACE_LABEL: ""}}}
    )
    it.network.works_on = lambda node: node not in it.site.nodes()


def _no_node_can_pull(it: Story) -> None:
    it.network.has_image = lambda _: False


def _only_the_model_has_the_image(it: Story) -> None:
    it.network.has_image = lambda node: node == it.old


def _webhook_is_dead(it: Story) -> None:
    it.network.admits_pods = lambda: False


def _webhook_dies_after_the_models_pod(it: Story) -> None:
    it.network.admits_pods = lambda: not it.network.tested


def _model_has_no_free_slot(it: Story) -> None:
    it.api.change(f"/{NODES}/{it.old}", {"status": {"allocatable": {"pods": str(WEB.replicas)}}})


def _model_dies(it: Story) -> None:
    it.world.fibers.after(60, lambda: it.world.components.make_unready(it.old))


def _dns_dies_with_the_only_model(it: Story) -> None:
    it.leave_no_other_worker()
    it.break_new_nodes()
    _model_dies(it)


@pytest.fixture(scope="module")
def untested_seconds() -> float:
    """The wait for a new node where the DaemonSet is missing, as after an upgrade without `joinery install`."""
    with story(is_installed=False) as it:
        seconds = it.seconds_for_a_large_pod()
        assert not it.troubles()
        return seconds


def test_scale_up_skips_the_network_test_if_an_identical_node_has_passed(untested_seconds):
    with story() as it:
        assert it.seconds_for_a_large_pod() <= untested_seconds
        assert not it.network.tested


def test_healthy_first_node_of_an_empty_pool_is_delayed_only_by_seconds(untested_seconds):
    with story(is_fixed=True) as it:
        assert it.seconds_for_a_large_pod() <= untested_seconds + 12
        assert it.network.tested[1:] == it.launched()


@pytest.mark.parametrize(
    ("obstacle", "added_seconds"),
    [
        pytest.param(lambda _: None, 12, id="none"),
        (_dns_is_down, 0),
        (_policy_isolates_the_pool, 0),
        (_no_node_can_pull, 0),
        (_only_the_model_has_the_image, 12),
        (_webhook_is_dead, 0),
        (_webhook_dies_after_the_models_pod, 66),
        (_model_has_no_free_slot, 12),
        (_model_dies, 12),
        (_dns_dies_with_the_only_model, 30),
    ],
)
def test_healthy_node_of_an_edited_nodeclass_gets_its_pod_with_little_delay(obstacle, added_seconds, untested_seconds):
    with story() as it:
        it.world.pool(disruption={"consolidateAfter": "Never", "budgets": [{"nodes": "0"}]})
        it.edit_class("echo edited")
        it.site.run(MINUTE)
        obstacle(it)
        seconds = it.seconds_for_a_large_pod()
        assert seconds <= untested_seconds + added_seconds + it.world.cycle_seconds
        it.site.run(MINUTE)
        assert not it.network.pods()
        assert not any("pod network" in trouble.message for trouble in it.troubles())


def test_network_test_pod_causes_no_extra_launch_if_workload_fills_all_pod_slots():
    with story() as it:
        it.world.pool(disruption={"consolidateAfter": "Never", "budgets": [{"nodes": "0"}]})
        it.api.change(f"/{NODES}/{it.old}", {"spec": {"taints": [{"key": "full", "effect": "NoSchedule"}]}})
        it.edit_class("echo edited")
        slots = it.world.types()["m5.large"].allocatable.pods
        it.site.install(App("tiny", slots, 1, 1))
        it.world.until(lambda: len(it.site.nodes_of("tiny")) == slots, 3 * MINUTE, 5)
        assert it.network.tested == [it.old, *it.launched()]
        assert len(it.launched()) == 1
