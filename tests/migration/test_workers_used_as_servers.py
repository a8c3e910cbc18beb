"""A worker counts as a server wherever the cluster connects to it, and not where it is merely listed."""

from types import SimpleNamespace

import pytest

from agent import wire
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.raw_objects import list_raw_items
from agent.migration.workers_used_as_servers import read_address_uses
from agent.model.kubernetes import Node
from agent.sim.apiserver import ApiServer
from tests.build import meta, snapshot
from tests.migration.cost_preview_helpers import serve_kind

ADDRESS, NAME, OWN_NAME = "10.0.1.5", "ip-10-0-1-5.eu-west-1.compute.internal", "worker-1.example.com"
WORKER = Node(meta(NAME), addresses=(ADDRESS, OWN_NAME, "postgres"))
MAIN = {"name": "main", "image": "main"}
TO_NODE = {"targetRef": {"kind": "Node", "name": NAME}}


def pod(*, owner="ReplicaSet", spec=(), **container):
    owners = [{"apiVersion": "apps/v1", "kind": owner, "name": "api", "uid": "api", "controller": True}]
    whole = {"nodeName": NAME, "containers": [MAIN | container], **dict(spec)}
    return api_paths.pods("default"), {"metadata": {"name": "api", "ownerReferences": owners}, "spec": whole}


def variable(value, name="URL", **fields):
    return [pod(env=[{"name": name, "value": value}], **fields)]


def named(version, plural, **fields):
    return api_paths.path_of(version, plural, "default"), {"metadata": {"name": "db"}, **fields}


def config(text, key="settings"):
    return [pod(envFrom=[{"configMapRef": {"name": "db"}}]), named("v1", "configmaps", data={key: text})]


def endpoints(port, **fields):
    return [named("v1", "endpoints", subsets=[{"addresses": [{"ip": ADDRESS, **fields}], "ports": [{"port": port}]}])]


def endpoint_slice(port, **fields):
    ends = [{"addresses": [ADDRESS], **fields}]
    return [named("discovery.k8s.io/v1", "endpointslices", addressType="IPv4", endpoints=ends, ports=[{"port": port}])]


def cron_job():
    volume = {"name": "files", "projected": {"sources": [{"configMap": {"name": "db"}}]}}
    template = {"spec": {"containers": [MAIN], "volumes": [volume], "restartPolicy": "Never"}}
    spec = {"schedule": "@daily", "jobTemplate": {"spec": {"template": template}}}
    return [named("batch/v1", "cronjobs", apiVersion="batch/v1", kind="CronJob", spec=spec), config(ADDRESS)[1]]


SERVERS = {
    "Endpoints": endpoints(3306),
    "an EndpointSlice": endpoint_slice(3306),
    "an external name": [named("v1", "services", spec={"type": "ExternalName", "externalName": f"{NAME}."})],
    "a variable": variable(f"redis://{ADDRESS}/12"),
    "EC2's name": variable(f"amqp://user@{NAME}:5672"),
    "EC2's short name": variable("ip-10-0-1-5"),
    "the team's name": variable(OWN_NAME.upper()),
    "a ConfigMap": config(ADDRESS, "DB_HOST"),
    "a file beside NO_PROXY": config(f"no_proxy={ADDRESS}\n{ADDRESS}:5432"),
    "another name in a hosts file": config(f"hosts {{\n  {ADDRESS} mysql.internal\n}}"),
    "a CronJob's ConfigMap": cron_job(),
}
TRAFFIC = {
    "an external IP": [named("v1", "services", spec={"externalIPs": [ADDRESS], "ports": [{"port": 80}]})],
    "a node port": variable(f"http://{ADDRESS}:30080"),
}
NEITHER = {
    "prometheus-operator's Endpoints": endpoints(10250, **TO_NODE) + endpoint_slice(10250, **TO_NODE),
    "a pod in the node's network": endpoint_slice(443, targetRef={"kind": "Pod", "name": "ingress"}),
    "kube-proxy's Endpoints": endpoints(10249),
    "targets to scrape": config(f"targets: ['{ADDRESS}:9100']"),
    "a node selector": [pod(spec={"nodeSelector": {"kubernetes.io/hostname": NAME}})],
    "NO_PROXY": variable(f"localhost,{ADDRESS}", "NO_PROXY"),
    "no_proxy in a ConfigMap": config(ADDRESS, "no_proxy"),
    "the node's own name in a hosts file": config(f"hosts {{\n  {ADDRESS} {NAME} postgres\n}}"),
    "a list of allowed clients": config(f"allow {ADDRESS}/32;"),
    "a controller's record": config(ADDRESS)[1:],
    "the node's own pod": variable(ADDRESS, owner="DaemonSet"),
    "a longer address": variable(f"{ADDRESS}0,1{ADDRESS},ip-10-0-1-50"),
    "a Service that is named like the node": variable("postgres:5432"),
}


@pytest.mark.parametrize("case", [*SERVERS, *TRAFFIC, *NEITHER])
def test_worker_address_is_classified_as_server_traffic_or_neither_by_its_use(tmp_path, case):
    with ApiServer(tmp_path) as server, KubeApi.from_kubeconfig(str(server.write_kubeconfig(tmp_path / "conf"))) as api:
        serve_kind(SimpleNamespace(api=api), "batch/v1", "CronJob", "cronjobs")
        for path, manifest in (SERVERS | TRAFFIC | NEITHER)[case]:
            api.create(path, manifest)
        pods = tuple(map(wire.pod, list_raw_items(api, api_paths.pods())))

        uses = read_address_uses(api, snapshot(nodes=(WORKER,), pods=pods), {NAME})

    assert (NAME in uses.servers, NAME in uses.traffic) == (case in SERVERS, case in TRAFFIC)
