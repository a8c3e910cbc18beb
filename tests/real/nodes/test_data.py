"""Databases on the disks of Joinery's nodes, through what docs/workloads/data.md promises."""

import json
import time

import pytest

from agent.model import names
from tests.real.nodes import aws
from tests.real.nodes.cluster import Cluster, start
from tests.real.nodes.manifests import REDIS_PORT, container, database, node_class, node_pool, redis, service, workload

ROWS = [str(number) for number in range(1000)]
POOL = node_pool(consolidateAfter="30m")
OTHERS = {"topologyKey": names.HOSTNAME, "labelSelector": {"matchExpressions": [{"key": "app", "operator": "Exists"}]}}
ALONE = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [OTHERS]}}


@pytest.mark.timeout(3600)
def test_rows_survive_a_pruned_pool_and_a_night_without_power():
    with start() as cluster:
        aws.EC2.delays(shutting_down=5)
        cluster.install()
        cluster.apply(node_class(), POOL)
        nodes = {}
        for cascade in ("background", "foreground"):
            # Each deletion meets a node that this very pool has bought.
            nodes[cascade] = deploy_database(cluster, cascade)
            cluster.show(f"kubectl delete nodepool workers --cascade={cascade} --timeout 5m")
            wait_for_warning(cluster, nodes[cascade])
            cluster.apply(POOL)
            cluster.wait_until_all_is_well()
        nodes["poweroff"] = deploy_database(cluster, "poweroff")
        stop_and_start(cluster, nodes["poweroff"])

        assert sorted(cluster.bought()) == sorted(nodes.values())
        for name in nodes:
            assert cluster.run(f"kubectl exec {name}-0 -- redis-cli lrange rows 0 -1").split() == ROWS


@pytest.mark.timeout(3600)
def test_consolidation_deletes_empty_dir_data_only_once_it_is_marked_as_disposable():
    server = redis("--dir /srv --appendonly yes", volumeMounts=[{"name": "data", "mountPath": "/srv"}])
    members = workload("history", 2, server, "StatefulSet", volumes=[{"name": "data", "emptyDir": {}}])
    with start() as cluster:
        cluster.install(moveAgainAfterSeconds=0)
        cluster.apply(node_class(), node_pool(["t3.large"]), members, service("history", REDIS_PORT))
        cluster.wait_for_pods()
        [node] = cluster.nodes_of("history")
        for member in ("history-0", "history-1"):
            cluster.run(f"kubectl exec {member} -- redis-cli rpush rows {' '.join(ROWS)}")

        cluster.apply(node_pool(["t3.large", "t3.medium"], consolidateAfter="0s"))
        cluster.run(f"kubectl annotate nodepool workers {names.ALLOW_DOWNTIME}=true")
        time.sleep(60)
        assert "emptyDir" in cluster.show(f"joinery explain node/{node}")
        assert (saving_outcome(cluster), cluster.bought()) == ("stays", {node})
        for member in ("history-0", "history-1"):
            assert cluster.run(f"kubectl exec {member} -- redis-cli lrange rows 0 -1").split() == ROWS

        cluster.run(f"kubectl annotate node {node} {names.DISPOSABLE}=true")
        assert saving_outcome(cluster) == "in turn"
        cluster.wait_until_gone(node)
        cluster.wait_for_pods()


@pytest.mark.timeout(3600)
def test_files_outlast_a_drift_and_the_deletion_of_their_nodes_until_the_printed_command_is_run():
    pool = node_pool(consolidateAfter="30m", budgets=[{"nodes": "100%"}])
    mount, files = [{"name": "db", "mountPath": "/prometheus"}], [{"name": "db", "emptyDir": {}}]
    server = container("sleep infinity", volumeMounts=mount)
    apart = {"affinity": ALONE, "terminationGracePeriodSeconds": 0}
    with start() as cluster:
        aws.EC2.delays(shutting_down=5)
        cluster.install()
        cluster.apply(node_class(), pool)
        nodes = {deploy_database(cluster, "local")}
        cluster.apply(workload("prometheus", 1, server, "StatefulSet", volumes=files, **apart))
        cluster.wait_for_pods()
        nodes |= cluster.nodes_of("prometheus")
        assert len(nodes) == 2
        cluster.run("kubectl exec prometheus-0 -- bash -c 'echo samples >/prometheus/head'")

        def assert_all_is_there():
            time.sleep(45)
            assert cluster.bought() == nodes
            assert cluster.run("kubectl exec prometheus-0 -- cat /prometheus/head").strip() == "samples"
            assert cluster.run("kubectl exec local-0 -- redis-cli lrange rows 0 -1").split() == ROWS

        cluster.patch("nodepool workers", {"spec": {"template": {"metadata": {"labels": {"release": "2"}}}}})
        cluster.run("kubectl wait nodeclaims --all --for condition=Drifted --timeout 5m")
        assert_all_is_there()
        for node in nodes:
            assert names.DISPOSABLE in cluster.show(f"joinery explain node/{node}")

        cluster.run(f"kubectl delete node {' '.join(nodes)} --wait=false")
        assert_all_is_there()
        status, events = cluster.show("joinery status || true"), cluster.run("kubectl get events -A")
        for node in nodes:
            command = f"kubectl annotate node {node} {names.DISPOSABLE}=true --field-manager=joinery"
            assert command in status
            assert command in events
            cluster.run(command)
        for node in nodes:
            cluster.wait_until_gone(node)


def saving_outcome(cluster: Cluster):
    [row] = json.loads(cluster.run("joinery workloads -n default -o json"))["workloads"]
    return row["saving"]["outcome"]


def deploy_database(cluster: Cluster, name):
    """Have a node bought, fill a database on its disk, and return the node."""
    before = cluster.bought()
    cluster.apply(workload("room", 1, container("sleep infinity"), affinity=ALONE, terminationGracePeriodSeconds=0))
    [node] = cluster.wait("a node", lambda: cluster.nodes_of("room"), seconds=300)
    assert node not in before
    cluster.run("kubectl delete deployment room --cascade=foreground")
    cluster.apply(*database(name, local_to=node))
    cluster.wait_for_pods()
    cluster.run(f"kubectl exec {name}-0 -- redis-cli rpush rows {' '.join(ROWS)}")
    return node


def wait_for_warning(cluster: Cluster, node):
    def warnings():
        headline, *lines = cluster.run("joinery status || true").split("\n")
        return [title for title in (headline, *(line for line in lines if line.startswith("!"))) if node in title]

    print(*cluster.wait(f"a warning about {node}", warnings, seconds=300, pause=5), sep="\n")


def stop_and_start(cluster: Cluster, node):
    cluster.machines[node].shut_down("poweroff")
    cluster.wait("the poweroff", lambda: aws.EC2.state(node) != "running")
    cluster.run("kubectl wait pod poweroff-0 --for condition=Ready=false --timeout 5m")
    wait_for_warning(cluster, node)
    assert aws.EC2.state(node) == "stopped"
    cluster.client("ec2").start_instances(InstanceIds=[node])
    cluster.wait_for_pods()
    cluster.wait_until_all_is_well()
