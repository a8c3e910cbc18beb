"""Drains complete with minimal downtime despite limits, deadlines, headroom and load balancers."""

import json

import pytest

from agent.model import names
from agent.model.kubernetes import Condition
from tests.virtual.models import workloads
from tests.virtual.models.api_server import CLAIMS, CLASSES, NODES, PODS, POOLS, path_of, stamp
from tests.virtual.models.cloud import ZONES
from tests.virtual.models.components import Joining, condition, is_ready
from tests.virtual.models.jobs import Work
from tests.virtual.models.websites import Website, name_target_group
from tests.virtual.models.world import CLASS, POOL, World
from tests.virtual.scenarios import drift

NODE_PORT = {"type": "NodePort", "ports": [{"port": 80, "nodePort": 30080}]}
CONSOLIDATING = {"consolidationPolicy": "WhenEmptyOrUnderutilized", "consolidateAfter": "1m"}


def start(world, instance_type, capacity=("on-demand",), **template):
    wanted = {names.INSTANCE_TYPE: [instance_type], names.CAPACITY_TYPE: list(capacity)}
    requirements = [{"key": key, "operator": "In", "values": values} for key, values in wanted.items()]
    world.template(requirements=requirements, **template)
    world.start("one")
    world.run(20)


def site(world, name, replicas, cpu, service=None, **more):
    template = workloads.Deployment(name, cpu=cpu, memory="256Mi", annotations={workloads.START_SECONDS: "30"}, **more)
    return Website(world, name, replicas, service or {}, template=template)


def add_budget(world, app, most_unavailable):
    spec = {"selector": {"matchLabels": {"app": app}}, "maxUnavailable": most_unavailable}
    world.cluster.put(f"/apis/policy/v1/namespaces/default/poddisruptionbudgets/{app}", {"metadata": {}, "spec": spec})


def instances(world):
    return [world.cloud.instances[claim["status"]["nodeName"]] for claim in world.claims()]


def draining(world):
    return [claim for claim in world.claims() if "deletionTimestamp" in claim["metadata"]]


def test_pdb_protected_replicas_are_deleted_one_at_a_time_at_the_grace_period_deadline():
    with World(idle_seconds=60) as world:
        start(world, "t3.medium", terminationGracePeriod="10m")
        database = site(world, "db", 3, "1500m")
        add_budget(world, "db", 0)
        world.run(600)
        old = instances(world)
        began = world.fibers.now
        drift(world)
        world.until(lambda: not any(instance.alive for instance in old), 3600)
        assert database.fewest_since(began) == 2


def test_drain_completes_although_new_replicas_used_the_last_capacity_under_price_cap():
    with World(idle_seconds=60, maxPricePerHour=0.45) as world:
        start(world, "t3.xlarge")
        web = site(world, "web", 4, "900m")
        world.run(600)
        drift(world)
        world.until(lambda: draining(world), 900)
        world.run(10)
        began = world.fibers.now
        web.scale(7)
        world.run(1800)
        assert (sum(map(is_ready, web.pods())), draining(world)) == (7, [])
        assert web.fewest_since(began) >= 3


def test_node_whose_drain_a_pdb_blocks_indefinitely_is_not_excluded_from_load_balancers():
    with World(idle_seconds=60, maxNodes=2) as world:
        start(world, "t3.medium")
        web = site(world, "web", 2, "800m", NODE_PORT | {"externalTrafficPolicy": "Local"})
        add_budget(world, "web", 1)
        world.run(300)
        [claim] = world.claims()
        site(world, "other", 1, "1500m")
        world.run(300)
        world.cluster.answer("DELETE", path_of(CLAIMS, claim), b"{}")
        world.run(1800)
        node = world.cluster.get(f"/api/v1/nodes/{claim['status']['nodeName']}")
        assert names.EXCLUDE_FROM_LOAD_BALANCERS not in node["metadata"]["labels"]
        assert sum(map(is_ready, web.pods())) == 2


def test_no_stateful_set_member_is_evicted_while_another_is_unready():
    with World(idle_seconds=60) as world:
        start(world, "t3.medium")
        cluster = world.cluster
        made = cluster.put(
            "/apis/apps/v1/namespaces/default/statefulsets/db", {"metadata": {}, "spec": {"replicas": 3}}
        )
        owner = {"kind": "StatefulSet", "name": "db", "uid": made["metadata"]["uid"], "controller": True}
        paths = [f"/api/v1/namespaces/default/pods/db-{number}" for number in range(3)]
        for path in paths:
            pod = workloads.Deployment("db", cpu="1200m", memory="256Mi").pod()
            pod["metadata"]["ownerReferences"] = [owner]
            cluster.put(path, pod)
        world.run(600)
        unready = {"type": "Ready", "status": "False", "lastTransitionTime": stamp(cluster.now())}
        cluster.change(paths[0], {"status": {"conditions": [{"type": "PodScheduled", "status": "True"}, unready]}})
        world.run(1800)
        node = cluster.get(paths[2])["spec"]["nodeName"]
        [claim] = (one for one in world.claims() if one["status"]["nodeName"] == node)
        cluster.answer("DELETE", path_of(CLAIMS, claim), b"{}")
        world.run(1800)
        assert [is_ready(cluster.get(path)) for path in paths] == [False, True, True]


def test_a_target_group_loses_one_healthy_node_at_a_time_when_all_drift():
    with World(idle_seconds=60) as world:
        name_target_group(world)
        start(world, "t3.medium")
        site(world, "web", 4, "1500m", NODE_PORT)
        world.run(600)
        old = instances(world)
        drift(world)
        fewest = 4
        while any(instance.alive for instance in old):
            world.run(10)
            fewest = min(fewest, list(world.record.target_groups.states().values()).count("healthy"))
            assert world.fibers.now < 3600
        assert fewest >= 3


def test_a_pod_with_a_host_port_does_not_wait_for_the_target_group_of_another_port():
    with World(idle_seconds=60) as world:
        name_target_group(world)
        group = world.record.target_groups
        group.port = 30080
        start(world, "t3.medium")
        container = {
            "name": "main",
            "ports": [{"containerPort": 1883, "hostPort": 1883}],
            "resources": {"requests": {"cpu": "300m"}},
        }
        broker = site(world, "broker", 2, "300m", extra={"containers": [container]})
        world.run(600)
        old = {instance.id for instance in instances(world)}
        group.passes = old.__contains__
        drift(world)
        world.run(1800)
        assert old.isdisjoint(pod["spec"]["nodeName"] for pod in broker.pods())


def test_pods_are_consolidated_onto_a_node_with_headroom_if_they_fit_beside_it():
    with World(idle_seconds=60) as world:
        room = [{"replicas": 2, "requests": {"cpu": "500m", "memory": "1Gi"}}]
        world.pool(disruption=CONSOLIDATING)
        annotations = {names.HEADROOM: json.dumps(room), names.ALLOW_DOWNTIME: "true"}
        world.cluster.change(f"/{POOLS}/{POOL}", {"metadata": {"annotations": annotations}})
        start(world, "t3.xlarge")
        site(world, "first", 1, "500m")
        large = site(world, "large", 1, "2700m")
        world.run(600)
        site(world, "second", 1, "1")
        world.run(600)
        assert len(world.claims()) == 2
        large.scale(0)
        world.until(lambda: len(world.claims()) == 1, 3600)


def test_spot_is_launched_despite_early_interruptions_if_price_cap_allows_nothing_else():
    with World(idle_seconds=60, interruptionQueue="notices", maxPricePerHour=0.17) as world:
        start(world, "t3.medium", ("spot", "on-demand"))
        web = site(world, "web", 1, "1500m")
        for _ in range(2):
            world.until(lambda: web.pods() and all(map(is_ready, web.pods())), 900)
            world.cloud.take_back(world.cloud.instances[web.pods()[0]["spec"]["nodeName"]])
            world.run(130)
        world.run(300)
        web.scale(6)
        world.run(600)
        assert not world.pending()


def test_drift_evicts_single_replicas_of_only_one_node_if_replacement_pods_never_start():
    with World(idle_seconds=60) as world:
        start(world, "t3.medium")
        apps = [site(world, f"app{number}", 1, "1500m") for number in range(4)]
        world.run(600)
        for app in apps:
            app.template.annotations[workloads.NEVER_STARTS] = "true"
        drift(world)
        world.run(1800)
        assert sorted(app.ready[-1][1] for app in apps) == [0, 1, 1, 1]


ON_ONE_NODE = {"topologyKey": names.HOSTNAME, "labelSelector": {"matchLabels": {"app": "web"}}}
TIES = {
    "claim": {"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]},
    "affinity": {"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [ON_ONE_NODE]}}},
    "toleration": {"tolerations": [{"operator": "Exists"}]},
}


@pytest.mark.parametrize("tie", TIES)
def test_replicas_that_cannot_be_evicted_one_by_one_block_drift_until_nodeclaim_deletion(tie):
    with World(idle_seconds=60) as world:
        start(world, "t3.medium")
        once = {"accessModes": ["ReadWriteOnce"]}
        volume = once | {"csi": {"driver": "ebs.csi.aws.com"}, "claimRef": {"namespace": "default", "name": "data"}}
        world.cluster.put("/api/v1/persistentvolumes/data", {"metadata": {}, "spec": volume})
        bound = {"annotations": {"pv.kubernetes.io/bind-completed": "yes"}}
        claim = {"metadata": bound, "spec": once | {"volumeName": "data"}, "status": {"phase": "Bound"}}
        world.cluster.put("/api/v1/namespaces/default/persistentvolumeclaims/data", claim)
        web = site(world, "web", 2, "300m", extra=TIES[tie], selector={names.NODEPOOL: POOL})
        world.run(600)
        [old] = instances(world)
        began = world.fibers.now
        drift(world)
        world.run(900)
        assert (web.fewest_since(began), instances(world)) == (2, [old])

        if tie != "toleration":  # no successor starts while an old pod runs
            web.template.annotations[workloads.NEVER_STARTS] = "true"
        world.cluster.answer("DELETE", path_of(CLAIMS, world.claims()[0]), b"{}")
        world.until(lambda: not old.alive, 900)


def report_ready(world, instance, status):
    ready = condition("Ready", status) | {"lastTransitionTime": stamp(world.cluster.now())}
    world.cluster.change(f"/{NODES}/{instance.id}", {"status": {"conditions": [ready]}})


@pytest.mark.parametrize(("seconds", "is_kept"), [(20, True), (400, False)])
def test_job_on_draining_node_survives_a_brief_not_ready_status(seconds, is_kept):
    with World(idle_seconds=60) as world:
        start(world, "t3.medium")
        Work(world.fibers, world.cluster).submit("Job", 7200, "500m")
        world.run(300)
        [old] = instances(world)
        world.cluster.answer("DELETE", path_of(CLAIMS, world.claims()[0]), b"{}")
        world.run(120)
        report_ready(world, old, "False")
        world.run(seconds)
        if old.alive:
            report_ready(world, old, "True")
        world.run(600)
        assert old.alive == is_kept


def test_one_replica_keeps_serving_on_reclaimed_node_until_a_replacement_pod_is_ready():
    with World(idle_seconds=60, interruptionQueue="notices") as world:
        world.stretch_seconds = 0
        start(world, "t3.medium", capacity=("spot",))
        world.components.joining = lambda _: Joining(boot_seconds=30.0)
        web = site(world, "web", 3, "300m")
        world.run(600)
        began = world.fibers.now
        world.cloud.take_back(instances(world)[0])
        world.run(300)
        assert (web.fewest_since(began), web.ready[-1][1]) == (1, 3)


def test_a_pool_at_its_limit_does_not_grow_with_each_expiry_while_pods_wait():
    with World(idle_seconds=300) as world:
        world.cycle_seconds = 0.5
        world.pool(limits={"cpu": 8})
        start(world, "t3.xlarge", expireAfter="15m")
        web = site(world, "web", 4, "900m")
        site(world, "worker", 12, "900m")
        world.run(2700)
        assert (len(world.claims()), web.ready[-1][1]) == (2, 4)


@pytest.mark.parametrize("replicas", [7, 12])
def test_single_replica_is_not_evicted_at_price_cap_and_pending_pods_can_use_its_node(replicas):
    with World(idle_seconds=300, maxPricePerHour=0.45) as world:
        world.cycle_seconds = 0.5
        start(world, "t3.xlarge")
        web = site(world, "web", 1, "900m")
        single = site(world, "single", 1, "900m")
        world.run(200)
        drift(world)
        world.until(lambda: len(world.claims()) == 2, 900)
        world.run(10)
        began = world.fibers.now
        web.scale(replicas)
        world.run(1500)
        assert (web.ready[-1][1], single.fewest_since(began)) == (7, 1)


def test_replicas_of_deleted_nodeclaim_are_not_evicted_while_nodeclass_is_not_ready():
    with World(idle_seconds=60) as world:
        start(world, "t3.xlarge")
        web = site(world, "web", 3, "800m")
        world.run(400)
        began = world.fibers.now
        world.resolver.fault = Condition("Ready", "False", "SubnetsNotFound")
        world.cluster.change(f"/{CLASSES}/{CLASS}", {"spec": {"tags": {"team": "web"}}})
        world.run(5)
        world.cluster.answer("DELETE", path_of(CLAIMS, world.claims()[0]), b"{}")
        world.run(400)
        assert web.fewest_since(began) == 3


def test_drain_halts_when_pool_is_deleted_and_completes_when_node_is_deleted():
    with World(idle_seconds=60) as world:
        start(world, "t3.xlarge")
        web = site(world, "web", 4, "800m")
        world.run(200)
        drift(world)
        world.until(lambda: draining(world), 900)
        world.run(10)
        world.cluster.answer("DELETE", f"/{POOLS}/{POOL}", b"{}")
        for claim in world.claims():
            world.cluster.answer("DELETE", path_of(CLAIMS, claim), b"{}")
        began = world.fibers.now
        world.run(1800)
        assert web.fewest_since(began) >= 3
        for claim in world.claims():
            world.cluster.answer("DELETE", f"/{NODES}/{claim['status']['nodeName']}", b"{}")
        world.until(lambda: not world.claims(), 1800)


def test_replicas_of_deleted_static_nodeclaim_wait_for_ec2_capacity():
    with World(idle_seconds=60) as world:
        world.pool(replicas=1, limits={})
        start(world, "t3.xlarge")
        web = site(world, "web", 3, "800m")
        world.run(400)
        began = world.fibers.now
        world.cloud.capacity["*", "*", "*"] = 0
        world.fibers.after(60, world.cloud.capacity.clear)
        world.cluster.answer("DELETE", path_of(CLAIMS, world.claims()[0]), b"{}")
        world.until(lambda: not draining(world), 1800)
        assert web.fewest_since(began) == 2


def add_pool(world, name, node_class=CLASS):
    """Add a pool that is tainted and labelled for other pods."""
    pool = json.loads(json.dumps(world.cluster.get(f"/{POOLS}/{POOL}"))) | {"metadata": {}}
    template = pool["spec"]["template"]
    template["metadata"]["labels"] = {"role": name}
    template["spec"]["taints"] = [{"key": name, "effect": "NoSchedule"}]
    template["spec"]["nodeClassRef"]["name"] = node_class
    world.cluster.put(f"/{POOLS}/{name}", pool)


def test_pool_scales_to_zero_in_closed_window_although_another_pool_has_no_nodeclass():
    with World(idle_seconds=300) as world:
        closed = {names.CLOSED_WINDOWS: '- {schedule: "10 6 * * *", duration: 10h}'}
        world.cluster.change(f"/{POOLS}/{POOL}", {"metadata": {"annotations": closed}})
        add_pool(world, "gpu", node_class="missing")
        start(world, "t3.medium")
        site(world, "web", 2, "1500m")
        world.run(300)
        assert len(world.claims()) == 2
        world.until(lambda: not world.claims(), 1800)


def test_single_replica_is_not_evicted_to_free_the_limit_for_a_node_it_cannot_run_on():
    with World(idle_seconds=300, maxNodes=2) as world:
        world.cycle_seconds = 0.5
        start(world, "t3.xlarge")
        add_pool(world, "ci")
        web = site(world, "web", 1, "900m")
        single = site(world, "single", 1, "900m")
        world.run(200)
        drift(world)
        world.until(lambda: len(world.claims()) == 2, 900)
        world.run(10)
        web.scale(5)
        world.run(100)
        tolerant = {"tolerations": [{"key": "ci", "operator": "Exists"}]}
        site(world, "runner", 1, "900m", selector={"role": "ci"}, extra=tolerant)
        world.run(1500)
        assert (web.ready[-1][1], single.ready[-1][1]) == (5, 1)


def test_node_whose_drain_pdb_and_max_nodes_block_accepts_pending_pods_and_drains_later():
    with World(idle_seconds=300, maxNodes=2) as world:
        world.cycle_seconds = 0.5
        start(world, "t3.xlarge")
        web = site(world, "web", 4, "900m", NODE_PORT)
        add_budget(world, "web", 1)
        world.run(400)
        drift(world)
        world.until(lambda: draining(world), 900)
        world.run(10)
        web.scale(8)
        world.run(900)
        assert web.ready[-1][1] == 8
        web.scale(4)
        began = world.fibers.now
        world.until(lambda: not draining(world), 1800)
        assert web.fewest_since(began) >= 3


def test_replica_is_evicted_first_if_pdb_blocks_eviction_of_the_primary():
    with World(idle_seconds=60) as world:
        start(world, "t3.xlarge")
        database = site(world, "db", 2, "500m")
        world.run(300)
        [old] = instances(world)
        primary = min(database.pods(), key=lambda pod: pod["metadata"]["name"])
        world.cluster.change(path_of(PODS, primary), {"metadata": {"labels": {"role": "primary"}}})
        spec = {"selector": {"matchLabels": {"role": "primary"}}, "minAvailable": 1}
        world.cluster.put("/apis/policy/v1/namespaces/default/poddisruptionbudgets/db", {"metadata": {}, "spec": spec})
        world.cluster.answer("DELETE", path_of(CLAIMS, world.claims()[0]), b"{}")
        # CloudNativePG switches over only to a replica on another node.
        world.until(lambda: any(is_ready(pod) and pod["spec"]["nodeName"] != old.id for pod in database.pods()))
        world.cluster.change(path_of(PODS, primary), {"metadata": {"labels": {"role": "replica"}}})
        world.until(lambda: not old.alive)


@pytest.mark.parametrize("reason", ["Drifted", "Expired"])
def test_single_replicas_are_evicted_only_once_while_all_nodes_are_replaced(reason):
    with World() as world:
        world.cycle_seconds = 0.5
        world.pool(limits={})
        start(world, "t3.xlarge", expireAfter="2h")
        large = []
        apps = []
        for number in range(4):
            large.append(site(world, f"large{number}", 1, "2200m"))
            apps.append(site(world, f"app{number}", 1, "1"))
            world.run(100)
        for one in large:
            one.scale(0)
        world.run(100)
        old = instances(world)
        began = world.fibers.now
        if reason == "Drifted":
            drift(world)
        world.until(lambda: not any(instance.alive for instance in old), 9000, step=30)
        assert [sum(at > began and not ready for at, ready in app.ready) for app in apps] == [1, 1, 1, 1]


def set_ready(world, pod, is_ready):
    ready = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": stamp(world.cluster.now())}
    world.cluster.change(path_of(PODS, pod), {"status": {"conditions": [ready]}})


@pytest.mark.parametrize("is_halted", [False, True])
def test_the_replica_that_serves_is_not_evicted_when_its_probe_fails_for_a_moment(is_halted):
    with World(idle_seconds=60) as world:
        start(world, "t3.medium")
        web = site(world, "web", 2, "700m")
        world.run(600)
        web.template.annotations |= {workloads.NEVER_STARTS: "true"} if is_halted else {workloads.START_SECONDS: "120"}
        drift(world)
        world.until(lambda: web.ready[-1][1] == 1, 900)
        world.run(1200 if is_halted else 20)
        [last] = filter(is_ready, web.pods())
        set_ready(world, last, False)
        world.run(10)
        assert [pod for pod in web.pods() if pod["metadata"]["uid"] == last["metadata"]["uid"]]
        set_ready(world, last, True)
        world.run(1)
        began = world.fibers.now
        world.run(900)
        assert web.fewest_since(began) == 1


def test_replicas_are_evicted_from_a_zone_whose_last_node_keeps_replacement_pods_pending():
    def allow(zones):
        wanted = {names.INSTANCE_TYPE: ["t3.medium"], names.CAPACITY_TYPE: ["on-demand"], names.ZONE: list(zones)}
        world.template(requirements=[{"key": key, "operator": "In", "values": some} for key, some in wanted.items()])

    def keeps_skew(node, _pod):
        zones = {
            one["metadata"]["name"]: one["metadata"]["labels"].get(names.ZONE) for one in world.cluster.items(NODES)
        }
        bound = [pod for pod in web.pods() if "nodeName" in pod["spec"] and "deletionTimestamp" not in pod["metadata"]]
        taken = [zones.get(pod["spec"]["nodeName"]) for pod in bound]
        return taken.count(zones[node["metadata"]["name"]]) == min(map(taken.count, filter(None, zones.values())))

    spread = {"maxSkew": 1, "topologyKey": names.ZONE, "whenUnsatisfiable": "DoNotSchedule"}
    extra = {"topologySpreadConstraints": [spread | {"labelSelector": {"matchLabels": {"app": "web"}}}]}
    with World(idle_seconds=60) as world:
        allow(ZONES)
        world.start("one")
        world.run(20)
        web = site(world, "web", 4, "700m", extra=extra)
        world.components.suits = keeps_skew
        world.run(600)
        began = world.fibers.now
        allow(ZONES[:1])
        world.run(600)
        assert {instance.zone for instance in instances(world)} == {ZONES[0]}
        assert (web.fewest_since(began), sum(map(is_ready, web.pods()))) == (2, 4)


def add_fixed_node(world):
    kind = world.types()["t3.medium"]
    machine = world.cloud.start("t3.medium", ZONES[0], {names.TAG_ROLE: "base"})
    provider = f"aws:///{machine.zone}/{machine.id}"
    world.components.add_node(machine.id, provider, [], (kind.capacity, kind.allocatable), machine)
    world.components.make_ready(machine.id)
    return f"/{NODES}/{machine.id}"


def test_replace_evicts_one_single_replica_and_marks_no_node_drained_if_new_pods_never_start():
    with World(idle_seconds=60) as world:
        start(world, "t3.medium")
        fixed = [add_fixed_node(world) for _ in range(3)]
        apps = [site(world, f"app{number}", 1, "1500m") for number in range(3)]
        world.run(300)
        assert not world.claims()
        for app, node in zip(apps, fixed, strict=True):
            app.template.annotations[workloads.NEVER_STARTS] = "true"
            world.cluster.change(node, {"metadata": {"labels": {names.REPLACE_LABEL: ""}}})
        world.run(1800)
        assert sorted(app.ready[-1][1] for app in apps) == [0, 1, 1]
        assert {world.cluster.get(node)["metadata"]["labels"][names.REPLACE_LABEL] for node in fixed} == {""}


def test_fixed_node_accepts_pending_pods_until_its_pods_fit_elsewhere_and_is_then_drained():
    with World(idle_seconds=60) as world:
        start(world, "t3.medium")
        fixed = add_fixed_node(world)
        web = site(world, "web", 1, "500m")
        world.run(120)
        world.pool(limits={"cpu": 0})
        world.cluster.change(fixed, {"metadata": {"labels": {names.REPLACE_LABEL: ""}}})
        world.run(60)
        set_ready(world, web.pods()[0], False)
        world.run(10)
        set_ready(world, web.pods()[0], True)
        web.scale(2)
        world.run(240)
        assert sum(map(is_ready, web.pods())) == 2
        began = world.fibers.now
        world.pool(limits={"cpu": 8})
        world.until(
            lambda: world.cluster.get(fixed)["metadata"]["labels"][names.REPLACE_LABEL] == names.REPLACE_DRAINED
        )
        assert web.fewest_since(began) == 1


def test_an_uncordon_undoes_replace():
    with World(idle_seconds=60) as world:
        start(world, "t3.medium")
        fixed = add_fixed_node(world)
        site(world, "web", 1, "500m", NODE_PORT)
        world.run(120)
        world.cluster.change(fixed, {"metadata": {"labels": {names.REPLACE_LABEL: ""}}})
        world.until(
            lambda: world.cluster.get(fixed)["metadata"]["labels"][names.REPLACE_LABEL] == names.REPLACE_DRAINED, 900
        )
        world.cluster.change(fixed, {"spec": {"unschedulable": None}})
        world.run(60)
        node = world.cluster.get(fixed)
        marks = {names.REPLACE_LABEL, names.EXCLUDE_FROM_LOAD_BALANCERS, names.CORDONED_AT, names.EXCLUDED_AT}
        marks.add(names.DRAINED_INSTANCE)
        assert not marks & {*node["metadata"]["labels"], *node["metadata"].get("annotations", ())}
        assert not node["spec"].get("unschedulable")


def test_node_with_data_in_deleted_pool_gets_no_replacement_and_blocks_no_other_drain():
    with World() as world:
        world.pool(limits={})
        start(world, "t3.xlarge")
        mount = {"name": "data", "mountPath": "/data"}
        container = {"name": "db", "resources": {"requests": {"cpu": "1800m"}}, "volumeMounts": [mount]}
        data = {"containers": [container], "volumes": [{"name": "data", "hostPath": {"path": "/srv/db"}}]}
        site(world, "db", 1, "1800m", extra=data)
        web = site(world, "web", 1, "1800m")
        world.run(200)
        web.scale(3)
        world.run(400)
        kept, other = instances(world)
        world.cluster.put(f"/{POOLS}/new", world.cluster.get(f"/{POOLS}/{POOL}") | {"metadata": {}})
        world.run(30)
        old = world.claims()
        for path in (f"/{POOLS}/{POOL}", *(path_of(CLAIMS, claim) for claim in old)):
            world.cluster.answer("DELETE", path, b"{}")
        world.run(1200)
        assert (kept.alive + other.alive, len(world.claims()), sum(map(is_ready, web.pods()))) == (1, 2, 3)


def test_draining_node_at_price_cap_accepts_pending_pods_while_its_deadline_is_far():
    with World(idle_seconds=600, maxPricePerHour=0.45) as world:
        start(world, "t3.xlarge", terminationGracePeriod="24h")
        web = site(world, "web", 1, "900m")
        site(world, "single", 1, "900m")
        world.run(200)
        drift(world)
        world.until(lambda: len(world.claims()) == 2, 900)
        world.run(10)
        web.scale(7)
        world.run(1200)
        assert sum(map(is_ready, web.pods())) == 7


def test_static_pool_scaled_to_zero_removes_a_node_that_is_draining_for_drift():
    with World() as world:
        world.pool(replicas=1, limits={}, disruption={"budgets": [{"nodes": "100%"}], "consolidateAfter": "30s"})
        start(world, "t3.xlarge")
        site(world, "web", 4, "900m")
        world.run(300)
        drift(world)
        world.until(lambda: draining(world), 900)
        world.run(5)
        world.pool(replicas=0)
        world.run(900)
        assert not world.claims()
