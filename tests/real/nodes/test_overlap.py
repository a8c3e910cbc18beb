"""A Deployment with the strategy Recreate on a shared volume, moved by the commands that Joinery prints."""

import re

import pytest

from tests.real.nodes.cluster import start
from tests.real.nodes.manifests import container, database, node_class, node_pool, workload

SCRIPT = "echo start >>/srv/log; trap 'sleep 15; echo stop >>/srv/log; exit' TERM; sleep infinity & wait"


@pytest.mark.timeout(1800)
def test_printed_commands_never_run_two_pods_at_once_although_an_eviction_would():
    volume, claim, _ = database("wiki")
    volume["spec"]["accessModes"] = claim["spec"]["accessModes"] = ["ReadWriteMany"]
    main = container(SCRIPT, volumeMounts=[{"name": "files", "mountPath": "/srv"}])
    wiki = workload("wiki", 1, main, volumes=[{"name": "files", "persistentVolumeClaim": {"claimName": "wiki"}}])
    wiki["spec"]["strategy"] = {"type": "Recreate"}
    with start() as cluster:
        cluster.install()
        cluster.apply(node_class(), node_pool(["t3.large"], consolidateAfter="Never"), volume, claim, wiki)
        cluster.wait_for_pods()
        [old] = cluster.nodes_of("wiki")

        cluster.apply(node_pool(["t3.medium"], consolidateAfter="Never"))
        explain = f"joinery explain node/{old}"
        cluster.wait("the drift", lambda: "Recreate" in cluster.run(explain), pause=5)
        commands = re.findall(r"kubectl (?:cordon \S+|rollout restart deployment -n \S+ \w+)", cluster.show(explain))
        for command in list(dict.fromkeys(command.strip("`,") for command in commands)):
            cluster.show(command)
        cluster.wait_until_gone(old)
        cluster.wait_for_pods()
        assert log(cluster) == ["start", "stop", "start"]

        cluster.run("kubectl delete pod -l app=wiki")
        cluster.wait_for_pods()
        assert log(cluster)[3:] == ["start", "stop"]


def log(cluster):
    return cluster.run("kubectl exec deployment/wiki -- cat /srv/log").split()
