"""`joinery replace` with a real API server that is far from the command, and near to the daemon."""

import json
import time
from collections import defaultdict
from contextlib import closing, suppress

import boto3
import pytest
import yaml

from agent.join.cluster_info import read_facts
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.model import names
from agent.sim.controllers.input_and_output import is_condition_true
from agent.sim.sandbox import FIXED_TOKEN_PARAMETER, IMAGE, ZONES, FixedInstanceSpec, render_fixed_user_data
from tests.real.cluster.slow_watch import SlowWatch
from tests.real.karpenter.cluster import cluster
from tests.real.nodes.manifests import container, node_class, node_pool, service, workload

pytestmark = pytest.mark.release

WORKERS = [f"w{number}" for number in range(5)]
DATABASES = [f"db{number}" for number in range(5)]


class SlowWrites(SlowWatch):
    """Delays each write by half a second, and lets the daemon win every race, however busy this machine is."""

    def __init__(self, stack, kubeconfig):
        super().__init__(kubeconfig, stack.folder, 0.0)
        self.stack, self.writes = stack, 0

    def before_write(self):
        self.writes += 1
        time.sleep(0.5)
        workers = [node for node in self.stack.listed("nodes") if node["metadata"]["name"] in WORKERS]
        labelled = {node["metadata"]["name"] for node in workers if names.REPLACE_LABEL in node["metadata"]["labels"]}
        if labelled and not all(node["spec"].get("unschedulable") for node in workers):
            # After ten seconds, the command would give up on the write.
            with suppress(AssertionError):
                self.stack.wait("the daemon's first move", lambda: set(WORKERS) - places(self.stack), 8.0)


class Worker(FixedInstanceSpec):
    taint = ""


def launch_workers(stack, api):
    """Launch the sandbox's kind of fixed machines, and return their instances' IDs by name."""
    session = boto3.Session("test", "test", region_name=stack.ec2.region)
    with closing(session.client("ssm", endpoint_url=stack.ec2.endpoint)) as ssm:
        ssm.put_parameter(Name=FIXED_TOKEN_PARAMETER, Value=stack.control_plane.token(), Type="SecureString")
    facts = read_facts(api, cluster="team", region=stack.ec2.region, token_parameter=FIXED_TOKEN_PARAMETER)
    usual = {"ImageId": IMAGE, "InstanceType": "t3.medium", "MinCount": 1, "MaxCount": 1}
    usual["SubnetId"] = stack.seeded["subnets"][ZONES[0]]
    scripts = {name: render_fixed_user_data(Worker(name, "t3.medium", ZONES[0]), facts) for name in WORKERS}
    with closing(session.client("ec2", endpoint_url=stack.ec2.endpoint)) as ec2:
        made = {name: ec2.run_instances(UserData=script, **usual) for name, script in scripts.items()}
    return {name: answer["Instances"][0]["InstanceId"] for name, answer in made.items()}


def open_nodes(stack):
    return {
        n["metadata"]["name"]
        for n in stack.listed("nodes")
        if is_condition_true(n, "Ready") and not n["spec"].get("taints")
    }


def places(stack):
    """Return the nodes on which a pod is ready."""
    return {pod["spec"]["nodeName"] for pod in stack.listed("pods") if is_condition_true(pod, "Ready")}


def version_of(one):
    return int(one["metadata"]["resourceVersion"])


def changes(api, path, since):
    """Return each state of the collection's objects after a version. All kinds take their versions from one etcd."""
    return [json.loads(line)["object"] for line in api.watch(path, {"resourceVersion": str(since)}, 2, 60.0)]


def test_five_single_databases_move_once_each_and_only_when_their_new_node_is_ready(tmp_path):
    with (
        cluster(tmp_path / "cluster") as stack,
        KubeApi.from_kubeconfig(str(stack.control_plane.kubeconfig)) as api,
    ):
        plane = stack.control_plane
        instances = launch_workers(stack, api)
        stack.wait("five workers", lambda: open_nodes(stack) == set(WORKERS))
        for name in DATABASES:
            main = container("sleep infinity", cpu="300m")
            stack.apply(workload(name, 1, main, "StatefulSet", terminationGracePeriodSeconds=1), service(name))
        stack.wait("a database on each worker", lambda: places(stack) == set(WORKERS))
        stack.apply(node_class(), node_pool(["t3.medium"]))
        stack.wait("a ready pool", lambda: is_condition_true(stack.listed("nodepools.karpenter.sh")[0], "Ready"))
        old = {pod["metadata"]["uid"] for pod in stack.listed("pods")}
        since = version_of(json.loads(api.get(api_paths.pods())))

        # The proxy passes on a token, but no client certificate.
        plane.kubectl("create", "serviceaccount", "person")
        plane.kubectl(
            "create", "clusterrolebinding", "person", "--clusterrole=cluster-admin", "--serviceaccount=default:person"
        )
        config = yaml.safe_load(plane.kubeconfig.read_text())
        config["users"][0]["user"] = {"token": plane.kubectl("create", "token", "person").strip()}
        (tmp_path / "person.conf").write_text(yaml.safe_dump(config))
        with SlowWrites(stack, tmp_path / "person.conf") as proxy:
            settings = str(stack.folder / "agent.yaml")
            said = stack.joinery("replace", *WORKERS, "--settings", settings, kubeconfig=proxy.kubeconfig)

        assert proxy.writes >= len(WORKERS)
        ready_at, evicted_at, went_to = {}, {}, defaultdict(dict)
        for node in changes(api, api_paths.nodes(), since):
            if is_condition_true(node, "Ready"):
                ready_at.setdefault(node["metadata"]["name"], version_of(node))
        for pod in changes(api, api_paths.pods("default"), since):
            about = pod["metadata"]
            if about["uid"] not in old:
                went_to[about["labels"]["app"]][about["uid"]] = pod["spec"].get("nodeName")
            elif "deletionTimestamp" in about:
                evicted_at.setdefault(about["labels"]["app"], version_of(pod))

        [new] = (node["metadata"]["name"] for node in stack.our_nodes())
        assert {name: list(went_to[name].values()) for name in DATABASES} == {name: [new] for name in DATABASES}
        assert [name for name in DATABASES if evicted_at[name] < ready_at[new]] == []
        assert places(stack) == {new}
        assert said.splitlines()[-1].endswith(f"--instance-ids {' '.join(instances[name] for name in WORKERS)}"), said
        assert "\nThis destroys the instances" in said
