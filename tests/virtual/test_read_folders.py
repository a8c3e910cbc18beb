"""A pod that reads a hostPath directory on a fixed worker blocks its drain, unless it is a system directory."""

import re
from contextlib import contextmanager

import pytest

from agent.model import names
from agent.report.status_problems import list_problem_messages, problems_needing_attention
from tests.virtual.models.api_server import CLASSES, NODES
from tests.virtual.models.websites import APPS, Website
from tests.virtual.ordinary.site import CLASS, MINUTE, App, site


def reading(app, path):
    template = app.template()
    mounts = {"volumeMounts": [{"name": "files", "mountPath": "/files", "readOnly": True}]}
    volumes = [{"name": "files", "hostPath": {"path": path}}]
    template.extra = {"containers": [template.pod()["spec"]["containers"][0] | mounts], "volumes": volumes}
    return template


@contextmanager
def replaced(path, agents_path="/var/log"):
    """Yield a cluster and its worker, 15 minutes after `joinery replace`. A website and a DaemonSet read folders."""
    with site(handOver=True) as cluster:
        worker, web = cluster.add_fixed_worker("m5.xlarge"), App("web", 3, 250, 256)
        cluster.apps["web"] = web
        Website(cluster.world, "web", 3, template=reading(web, path))
        agent = reading(App("agent", kind="DaemonSet"), agents_path)
        agent.extra["tolerations"] = [{"operator": "Exists"}]
        cluster.controllers.per_node["agent"] = lambda _node: agent.pod()
        cluster.run(5 * MINUTE)
        marks = {"spec": {"unschedulable": True}, "metadata": {"labels": {names.REPLACE_LABEL: ""}}}
        cluster.cluster.change(f"/{NODES}/{worker}", marks)
        cluster.run(15 * MINUTE)
        yield cluster, worker
        assert not cluster.failures()


def is_drained(cluster, worker):
    return cluster.cluster.get(f"/{NODES}/{worker}")["metadata"]["labels"][names.REPLACE_LABEL] == names.REPLACE_DRAINED


@pytest.mark.parametrize("path", ["/srv/www", "/opt/tools/bin"])
def test_read_directory_blocks_drain_of_fixed_worker_until_annotated_but_not_of_new_nodes(path):
    with replaced(path) as (cluster, worker):
        assert cluster.nodes_of("web") == [worker] * 3
        said = " ".join(
            " ".join(list_problem_messages(problems_needing_attention(cluster.world.processes[-1].status()))).split()
        )
        assert f"reads {path} on its disk" in said
        name, mark = re.search(r"kubectl annotate deployment -n default (\S+) (\S+)=true", said).groups()

        cluster.cluster.change(f"{APPS}/deployments/{name}", {"metadata": {"annotations": {mark: "true"}}})
        cluster.run(15 * MINUTE)
        assert is_drained(cluster, worker)

        cluster.cluster.change(f"{APPS}/deployments/{name}", {"metadata": {"annotations": {mark: None}}})
        assert cluster.upgrade(30 * MINUTE) == set()


@pytest.mark.parametrize(("path", "agents_path"), [("/etc/ssl/certs", "/"), ("/usr/share/zoneinfo", "/srv/www")])
def test_system_and_daemonset_directories_do_not_block_a_fixed_worker_drain(path, agents_path):
    with replaced(path, agents_path) as (cluster, worker):
        assert cluster.controllers.pods_of("agent")
        assert is_drained(cluster, worker)
        assert not cluster.chat.lines


def test_further_replicas_wait_until_user_data_creates_the_directory():
    with site() as cluster:
        worker = cluster.add_fixed_worker("m5.large")
        website = Website(cluster.world, "www", 1, {}, template=reading(App("www", 1, 1200, 256), "/srv/www"))
        cluster.world.components.soon()
        cluster.run(2 * MINUTE)
        website.scale(3)
        cluster.run(10 * MINUTE)
        assert not cluster.nodes()
        [problem] = problems_needing_attention(cluster.world.processes[-1].status())
        assert f"needs the hostPath /srv/www from node {worker}" in problem.message

        user_data = "#!/bin/bash\naws s3 sync s3://site /srv/www\n"
        cluster.cluster.change(f"/{CLASSES}/{CLASS}", {"spec": {"userData": user_data}})
        cluster.run(10 * MINUTE)
        assert len(set(cluster.nodes_of("www")) & set(cluster.nodes())) == len(cluster.nodes()) > 0
        assert not problems_needing_attention(cluster.world.processes[-1].status())
