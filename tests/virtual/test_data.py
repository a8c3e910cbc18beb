"""Each kind of data blocks its node's removal, for every disruption reason, until it is marked as disposable.

All kinds share one cluster, each on nodes of its own, so that the table takes one story for each reason and way.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

import pytest

from agent.model import names
from agent.report.status_problems import problems_needing_attention
from tests.virtual.data_helpers import folder, install, spec
from tests.virtual.models import failures, kubectl
from tests.virtual.models.api_server import CLAIMS, NODES, POOLS, path_of, stamp
from tests.virtual.models.controllers import IN_DEFAULT, VOLUMES, is_deleted
from tests.virtual.models.world import POOL
from tests.virtual.ordinary.site import MINUTE, App, Site, site

EMPTY = {"emptyDir": {}}
NFS = "10.96.7.7"


def beside_logs(path):
    pod = folder("/data/logs")
    pod["containers"][0]["volumeMounts"].append({"name": "pages", "mountPath": "/pages"})
    pod["volumes"].append({"name": "pages", "hostPath": {"path": path}})
    return pod


IN_PODS = [
    (App("prometheus", kind="StatefulSet"), spec("prometheus/prometheus:v3", EMPTY, "/prometheus")),
    (App("bot", service=None), spec(volume=EMPTY)),
    (App("redis"), spec("redis:7")),
    (App("lone-redis", service=None), spec("redis:7")),
    (App("nfs", service={"clusterIP": NFS}), spec("example/ganesha")),
]
ON_DISKS = [
    (App("local", kind="StatefulSet", storage="local-path"), spec()),
    (App("mysql", kind="StatefulSet"), folder("/usr/local/mysql")),
    (App("uploads", 2), folder("/srv/uploads")),
    (App("dump", kind="Job"), folder("/var/backups")),
    (App("kafka"), spec("apache/kafka:4", {"hostPath": {"path": "/data/kafka-logs"}})),
    (App("wiki"), beside_logs("/srv/wiki")),
]
NO_DATA = [
    (App("memcached"), spec("memcached:1.6")),
    (App("scratch"), spec(volume=EMPTY, path="/tmp")),
    (App("installer"), folder("/usr/local/bin")),
    (App("runner", kind="EphemeralRunner"), folder("/mnt/builds")),
    (App("logger", 2), folder("/data/logs")),
    (App("report", kind="Job"), folder("/var/cache/reports")),
    (App("snapshot", kind="Job"), folder("/var/lib/longhorn/engine-binaries/")),
]


def serve_volume(team: Site) -> None:
    bound = {"metadata": {}, "status": {"phase": "Bound"}}
    source = {"nfs": {"server": NFS, "path": "/export"}, "claimRef": {"namespace": "default", "name": "media"}}
    team.cluster.put(f"/{VOLUMES}/media", bound | {"spec": source})
    team.cluster.put(f"{IN_DEFAULT}/persistentvolumeclaims/media", bound | {"spec": {"volumeName": "media"}})


class Story:
    def __init__(self, team: Site, apps) -> None:
        self.team = team
        self.pods = {app.name: team.controllers.pods_of(app.name) for app, _ in apps}
        self.nodes = {pod["spec"]["nodeName"]: name for name, pods in self.pods.items() for pod in pods}

    def left(self) -> set[str]:
        """Return the workloads whose data is all there. A fixed node counts as gone once it is drained."""

        def is_there(pod) -> bool:
            node = self.team.cluster.objects[NODES].get(pod["spec"]["nodeName"])
            if node is None or names.DRAINED_AT in node["metadata"].get("annotations", {}):
                return False
            now = self.team.controllers.pods_of(pod["metadata"]["labels"]["app"])
            runs = any(one["metadata"]["uid"] == pod["metadata"]["uid"] and not is_deleted(one) for one in now)
            return runs or pod["metadata"]["labels"]["app"] in named(ON_DISKS)

        return {name for name, pods in self.pods.items() if all(map(is_there, pods))}

    def nodes_left(self) -> set[str]:
        """Return the workloads whose first node Joinery still pays for."""
        return {name for node, name in self.nodes.items() if node in self.team.nodes()}

    def told(self) -> str:
        return " ".join(one.message for one in problems_needing_attention(self.team.world.processes[-1].status()))


def named(*tables) -> set[str]:
    return {app.name for table in tables for app, _ in table}


@contextmanager
def story(apps, *, is_fixed=False, **template) -> Iterator[Story]:
    with site(sizes=["xlarge"], handOver=True, maxNodes=50, maxPricePerHour=20, interruptionQueue="notices") as team:
        world = team.world
        world.cycle_seconds, world.chore_seconds, world.stretch_seconds = 15.0, 10 * MINUTE, 30.0
        failures.Kubelets(world)
        world.pool(limits={"cpu": 400}, disruption={"budgets": [{"nodes": "100%"}], "consolidateAfter": "5m"})
        world.template(**template)
        team.annotate_pool({names.ALLOW_DOWNTIME: "true"})
        for _ in range(sum(app.replicas for app, _ in apps) * is_fixed):
            team.add_fixed_worker("m5.large")
        serve_volume(team)
        for app, pod in apps:
            # A fixed worker has no claim on which to record the folder of a pod that is gone.
            install(team, app, pod, (15 if is_fixed else 4) * MINUTE)
        team.run(4 * MINUTE)
        yield Story(team, apps)
        assert not team.failures()


def delete(team: Site, path: str) -> None:
    team.cluster.answer("DELETE", path, b"{}")


def shrink(team: Site, _) -> None:
    rules = team.cluster.get(f"/{POOLS}/{POOL}")["spec"]["template"]["spec"]["requirements"]
    team.world.template(requirements=rules[:-1])


def drift(team: Site, _) -> None:
    team.upgrade(0)


def expire(team: Site, _) -> None:
    for claim in team.world.claims():
        team.cluster.change(path_of(CLAIMS, claim), {"spec": {"expireAfter": "1m"}})


def close(team: Site, _) -> None:
    at = team.cluster.now() + timedelta(minutes=1)
    team.annotate_pool({names.CLOSED_WINDOWS: f'- {{schedule: "{at.minute} {at.hour} * * *", duration: 2h}}'})


def report_faults(team: Site, nodes) -> None:
    since = stamp(team.cluster.now() - timedelta(minutes=30))
    fault = {"type": "KernelDeadlock", "status": "True", "reason": "DockerHung", "lastTransitionTime": since}
    for node in nodes:
        conditions = team.cluster.get(f"/{NODES}/{node}")["status"]["conditions"]
        team.cluster.change(f"/{NODES}/{node}", {"status": {"conditions": [*conditions, fault]}})


def delete_claims(team: Site, _) -> None:
    for claim in team.world.claims():
        delete(team, path_of(CLAIMS, claim))


def delete_nodes(team: Site, nodes) -> None:
    for node in nodes:
        delete(team, f"/{NODES}/{node}")


def rename_pool(team: Site, nodes) -> None:
    team.cluster.put(f"/{POOLS}/new", team.cluster.get(f"/{POOLS}/{POOL}") | {"metadata": {}, "status": {}})
    delete(team, f"/{POOLS}/{POOL}")
    delete_claims(team, nodes)


def replace_workers(team: Site, nodes) -> None:
    for node in nodes:
        team.cluster.change(f"/{NODES}/{node}", {"metadata": {"labels": {names.REPLACE_LABEL: ""}}})


REASONS = {
    "consolidation": (shrink, {}),
    "drift": (drift, {}),
    "drift with terminationGracePeriod": (drift, {"terminationGracePeriod": "2m"}),
    "expiry": (expire, {}),
    "closing time": (close, {}),
    "repair": (report_faults, {}),
    "a deleted pool": (rename_pool, {}),
    "deleted NodeClaims": (delete_claims, {}),
    "deleted Nodes": (delete_nodes, {}),
    "replace": (replace_workers, {"is_fixed": True}),
}
TABLE = [
    (reason, way) for reason in REASONS for way in ("marked", "deleted") if (reason, way) != ("replace", "deleted")
]
"""Joinery never terminates a fixed worker, so deleting its Node gives nothing up."""


@pytest.mark.parametrize(("reason", "way"), TABLE)
def test_data_blocks_node_removal_until_it_is_marked_disposable(reason, way):
    begin, about = REASONS[reason]
    with story(IN_PODS + ON_DISKS, **about) as played:
        team = played.team
        begin(team, played.nodes)
        is_told_late = way == "marked" and begin in {drift, expire}
        team.run((50 if is_told_late else 8) * MINUTE)
        assert played.left() == named(IN_PODS, ON_DISKS)

        if way == "deleted":
            for node in played.nodes:
                kubectl.run(team.cluster, f"kubectl annotate node {node} {names.DISPOSABLE}=true")
            delete_nodes(team, played.nodes)
        else:
            assert begin is shrink or kubectl.commands_in(played.told())
            _, plan = team.world.processes[-1].cycle_logger.last()
            warned = {one.name: one.reason.message for one in plan.notices}
            said = (team.what_keeps(node) or warned[node] for node in played.nodes)
            for command in dict.fromkeys(kubectl.commands_in(text)[0] for text in said):
                kubectl.run(team.cluster, command)
                team.run(4 * MINUTE * (begin is report_faults))  # many faults at once would stop all repairs
        if begin is replace_workers:
            team.run(2 * MINUTE)
            team.remove(team.apps["local"])  # a worker counts as drained only when no moved pod is left waiting
        team.run(15 * MINUTE)
        # No saving takes a local volume from under its pod.
        assert played.left() == ({"local"} if (reason, way) == ("consolidation", "marked") else set())


def test_pods_that_only_appear_to_have_data_do_not_block_node_removal():
    with story(NO_DATA) as played:
        assert not played.team.upgrade(20 * MINUTE)


@pytest.mark.parametrize("where", ["namespace default", f"nodepool {POOL}"])
def test_disposable_namespace_or_pool_covers_inferred_data_but_not_volumes(where):
    with story(IN_PODS + ON_DISKS) as played:
        team = played.team
        team.cluster.put(IN_DEFAULT, {"metadata": {}})
        kubectl.run(team.cluster, f"kubectl annotate {where} {names.DISPOSABLE}=true")
        team.run(30)
        assert played.left() == named(IN_PODS, ON_DISKS)
        team.upgrade(20 * MINUTE)
        assert played.nodes_left() == {"local", "nfs"}


def test_disposable_annotation_still_applies_after_the_pod_is_recreated():
    with story([(App("redis"), spec("redis:7"))]) as played:
        team = played.team
        assert team.upgrade(5 * MINUTE)
        kubectl.run(team.cluster, kubectl.commands_in(team.what_keeps(*played.nodes))[0])
        assert not team.upgrade(10 * MINUTE)
        assert not team.upgrade(10 * MINUTE)


@pytest.mark.parametrize("mark", [names.SAFE_TO_EVICT, names.DISPOSABLE, "later"])
def test_disposable_job_does_not_make_directory_of_a_stopped_server_disposable(mark):
    with story([(App("uploads"), folder("/srv/uploads"))]) as played:
        team = played.team
        team.scale("uploads", 0)
        team.run(MINUTE)
        team.work.submit("Job", 2 * MINUTE, spec=folder("/srv/uploads"), metadata={"annotations": {mark: "true"}})
        team.run(MINUTE)
        if mark == "later":
            kubectl.run(team.cluster, f"kubectl annotate job -n default job-1 {names.DISPOSABLE}=true")
        team.run(15 * MINUTE)
        assert played.nodes_left() == {"uploads"}
        assert "Deployment default/uploads wrote to /srv/uploads" in played.told()


def test_data_in_closed_pool_is_reported_once_with_workload_cost_and_command():
    with story([(App("redis"), spec("redis:7"))]) as played:
        team = played.team
        close(team, ())
        team.run(5 * MINUTE)
        told = played.told()
        assert "Deployment default/redis" in told
        assert "$0.1920/h" in told
        team.run(125 * MINUTE)
        assert played.told() == told
        kubectl.run(team.cluster, kubectl.commands_in(told)[-1])
        team.run(MINUTE)
        assert not played.told()


@pytest.mark.parametrize("order", [delete_nodes, delete_claims])
def test_blocked_deletion_prints_its_command_at_once_and_then_gets_full_grace_period(order):
    with story(IN_PODS, terminationGracePeriod="10m") as played:
        team = played.team
        team.install(App("guarded", 1, 100, 256, budget={"minAvailable": 1}))
        team.run(MINUTE)
        [node] = team.nodes_of("guarded")
        order(team, [node])
        team.run(MINUTE)
        command = f"kubectl annotate node {node} {names.DISPOSABLE}=true --field-manager=joinery"
        assert command in kubectl.commands_in(played.told())

        team.run(15 * MINUTE)
        kubectl.run(team.cluster, command)
        team.run(5 * MINUTE)
        assert team.nodes_of("guarded") == [node]
        team.run(10 * MINUTE)
        assert node not in team.nodes()


@pytest.mark.parametrize(("apps", "stays"), [(IN_PODS, False), (ON_DISKS, True)], ids=["in pods", "on disks"])
def test_stopped_instance_is_retained_only_if_its_data_is_on_disk(apps, stays):
    with story(apps) as played:
        for node in played.nodes:
            played.team.world.cloud.stop(played.team.world.cloud.instances[node])
        played.team.run(10 * MINUTE)
        assert played.nodes_left() == (named(apps) if stays else set())


@pytest.mark.parametrize("has_notice", [True, False], ids=["with a notice", "without"])
def test_data_lost_to_ec2_is_reported_once_per_node_and_scratch_space_never(has_notice):
    with story(IN_PODS + ON_DISKS + NO_DATA) as played:
        team, cloud = played.team, played.team.world.cloud
        for instance in map(cloud.instances.get, played.nodes):
            cloud.take_back(instance) if has_notice else cloud.end(instance, "Server.InternalError")
        team.run(20 * MINUTE)
        troubles = problems_needing_attention(team.world.processes[-1].status())
        told = sorted(played.nodes[one.name] for one in troubles if one.code == "DataLost")
        assert told == sorted(name for name in played.nodes.values() if name in named(IN_PODS, ON_DISKS))
        assert "the data that Deployment default/redis kept outside a volume is lost" in played.told()
        assert len(cloud.left_disks) == sum(app.replicas for app, _ in ON_DISKS)


def test_pods_with_data_prefer_on_demand():
    with site() as team:
        rules = team.cluster.get(f"/{POOLS}/{POOL}")["spec"]["template"]["spec"]["requirements"]
        team.world.template(requirements=[rules[0], rules[1] | {"values": ["spot", "on-demand"]}])
        serve_volume(team)
        apps = IN_PODS + ON_DISKS + NO_DATA
        for app, pod in apps:
            install(team, app, pod)
        team.run(MINUTE)
        bought = {name: set() for name in ("spot", "on-demand")}
        for claim in team.world.claims():
            bought[claim["metadata"]["labels"][names.CAPACITY_TYPE]].add(claim["metadata"]["name"])
        assert len(bought["on-demand"]) == sum(app.replicas for app, _ in IN_PODS + ON_DISKS)
        assert len(bought["spot"]) == sum(app.replicas for app, _ in NO_DATA)


@contextmanager
def hung_beside_a_folder() -> Iterator[tuple[Site, str]]:
    """Yield a cluster and its only node, which hangs. It has a folder with data, and a database on EBS."""
    with site(sizes=["large"]) as team:
        team.world.cycle_seconds = 15.0
        failures.Kubelets(team.world)
        install(team, App("uploads"), folder("/srv/uploads"))
        team.install(App("db", 1, 100, 256, "StatefulSet", storage="ebs"))
        team.run(4 * MINUTE)
        [node] = team.nodes()
        failures.hang(team.world, node)
        yield team, node


@pytest.mark.parametrize("where", ["deployment -n default uploads", "namespace default", f"nodepool {POOL}"])
def test_impaired_instance_is_removed_as_soon_as_its_directory_is_marked_disposable(where):
    with hung_beside_a_folder() as (team, node):
        team.cluster.put(IN_DEFAULT, {"metadata": {}})
        team.world.cloud.instances[node].impaired_at = team.now
        team.run(4 * MINUTE)
        assert node in team.nodes()

        kubectl.run(team.cluster, f"kubectl annotate {where} {names.DISPOSABLE}=true")
        team.run(5 * MINUTE)
        assert node not in team.nodes()
        assert team.nodes_of("db")


def test_database_is_rescheduled_off_a_deleted_stopped_node_that_is_retained_for_data():
    with hung_beside_a_folder() as (team, node):
        delete_claims(team, ())
        team.run(MINUTE)
        team.world.cloud.stop(team.world.cloud.instances[node])
        team.run(10 * MINUTE)
        assert node in team.nodes()
        assert set(team.nodes_of("db")) - {node}
